"""The kinds of task that a recipe can have, by the name that its `[task]` gives."""

from gossamer.core.class_loading import load_class
from gossamer.errors import ConfigError, nearest
from gossamer.tasks.causal_lm import CausalLMSettings
from gossamer.tasks.convex_settings import (
    HardConvexSettings,
    LeastSquaresSettings,
    LogisticRegressionSettings,
)
from gossamer.tasks.images import ImageSettings
from gossamer.tasks.settings import ProgramSettings, TaskSettings, TextSettings

TASKS: dict[str, type[TaskSettings]] = {
    "text": TextSettings,
    "causal_lm": CausalLMSettings,
    "images": ImageSettings,
    "least_squares": LeastSquaresSettings,
    "logistic_regression": LogisticRegressionSettings,
    "hard_convex": HardConvexSettings,
}


def find_task(name: str) -> type[TaskSettings]:
    """Return the settings that a recipe's `task.name` stands for.

    One's own are named "package.module:Class" or "file.py:Class". Raises `ConfigError` naming the
    nearest known name.
    """
    if name in TASKS:
        return TASKS[name]
    if name == "program":  # in the folders of runs alone: no recipe can ask for it
        return ProgramSettings
    if ":" in name:
        return load_class(name, TaskSettings)  # type: ignore[type-abstract]  # only its subclasses
    raise ConfigError(f"unknown task {name!r}; {nearest(name, TASKS)}")
