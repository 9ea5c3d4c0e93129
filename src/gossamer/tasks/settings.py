"""The recipe's `[task]` section: one class for each kind of task, chosen by its `name`."""

from abc import abstractmethod
from pathlib import Path
from typing import ClassVar, Literal, Self

from pydantic import Field

from gossamer.core.checks import prefixed
from gossamer.core.files.text_files import find_file
from gossamer.core.introspection import signature_of
from gossamer.core.settings import Settings
from gossamer.errors import ConfigError
from gossamer.tasks.text import TextTask
from gossamer.training.settings import Training
from gossamer.training.task import Task

SHIPPED_TEXTS = ("shakespeare",)
SIZES = {"batch_size": 1, "sequence_length": 2}
"""Settings of [train] that some tasks have of their own, and their least values."""


class TaskSettings(Settings):
    """Base of all tasks' settings; a subclass adds `name` and the settings of its kind."""

    name: str = Field(description="kind of task")

    data_keys: ClassVar[tuple[str, ...]] = ("data",)  # may differ between sites with own data
    needs_data_to_build: ClassVar[bool] = False

    def site_data(self) -> str | None:
        """Return the setting `data` if a site can read all of it as its own; see `SiteTasks`."""
        return None

    def without_data(self) -> Self:
        """Return the settings that sites with their own data have in common."""
        fields = type(self).model_fields
        return self.model_copy(update={key: fields[key].default for key in self.data_keys})

    def common_files(self) -> dict[str, list[Path]]:
        """Return the `files` that such sites have in common."""
        return self.without_data().files()

    def located(self, base: Path) -> Self:
        """Return a copy with absolute data paths, searched in `base`, then in the cwd.

        Raises `ConfigError` where there is no such file.
        """
        return self

    def files(self) -> dict[str, list[Path]]:
        """The user's own files by the setting that names them; shipped data is not among them."""
        return {}

    @property
    def tuning_rate(self) -> float | None:
        """Return the default learning rate for pretrained weights; None for new ones."""
        return None

    @property
    def checkpoints_have_model(self) -> bool:
        """Return whether a run continues without the files of the setting `model`."""
        return True

    @property
    def architecture(self) -> str:
        """Return a description of the model, for a run's files."""
        return self.name

    @abstractmethod
    def build(self, train: Training) -> Task:
        """Return the task. Raises `ConfigError` for invalid settings."""


class ProgramSettings(TaskSettings):
    """`[task]` in the folder of a run whose task is an object that a program has made."""

    name: Literal["program"] = Field("program", description="kind of task")
    kind: str = Field(description="class of the task object")
    settings: dict[str, bool | int | float | str] = Field(
        default_factory=dict, description="numbers and texts that it was made with"
    )

    @classmethod
    def of(cls, task: Task) -> Self:
        """Return what is known of a task: its class, and arguments that are its attributes, too."""
        names = signature_of(type(task).__init__).parameters
        values = {name: getattr(task, name, None) for name in names if name not in SIZES}
        plain = {n: v for n, v in values.items() if type(v) in (bool, int, float, str)}
        return cls(kind=type(task).__name__, settings=plain)

    @property
    def architecture(self) -> str:
        """The class of the task."""
        return self.kind

    def build(self, train: Training) -> Task:
        """Raise `ConfigError`: only the user's program can build this task."""
        raise ConfigError(
            f"task: this run trained a {self.kind} that a program had made; continue it in that "
            f"program, with gossamer.simulate(..., resume=RUN/checkpoints, out=NEW_FOLDER)"
        )


class TextSettings(TaskSettings):
    """`[task]` with name = "text": language modelling on bytes."""

    name: Literal["text"] = Field("text", description="kind of task")
    model: str = Field("llama-tiny", description="size of the decoder model, such as llama-tiny")
    data: str = Field(
        "shakespeare", description='the text: "shakespeare" (included), or the path of a text file'
    )
    eval_sequences: int = Field(
        64, ge=1, description="number of held-out sequences for the evaluation loss"
    )
    probe_sequences: int = Field(
        2,
        ge=1,
        description="number of held-out sequences for the JS distance between the workers' "
        "predictions",
    )

    def site_data(self) -> str | None:
        """Return `data`, unless it is a shipped text."""
        return None if self.data in SHIPPED_TEXTS else self.data

    def located(self, base: Path) -> Self:
        """Return a copy with `data` as an absolute path, searched in `base`, then in the cwd."""
        if self.data in SHIPPED_TEXTS:
            return self
        path = find_file(self.data, base)
        if path is not None and path.is_file():
            return self.model_copy(update={"data": str(path)})
        raise ConfigError(
            f"task.data: no file {self.data!r} in {base} or {Path.cwd()}; give the path of a text "
            f"file, or a shipped text ({', '.join(SHIPPED_TEXTS)})"
        )

    def files(self) -> dict[str, list[Path]]:
        """Return the text file, unless it is a shipped one."""
        return {} if self.data in SHIPPED_TEXTS else {"data": [Path(self.data)]}

    @property
    def architecture(self) -> str:
        """The decoder's name."""
        return self.model

    def build(self, train: Training) -> Task:
        """Return the task. Raises `ConfigError` for an unknown model or unusable data."""
        with prefixed("task"):
            return TextTask(
                model=self.model,
                data=self.data,
                batch_size=train.batch_size,
                sequence_length=train.sequence_length,
                eval_sequences=self.eval_sequences,
                probe_sequences=self.probe_sequences,
            )
