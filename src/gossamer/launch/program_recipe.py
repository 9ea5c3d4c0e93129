"""Runs without a recipe, whose programs have their own training loops and `gossamer.join`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from gossamer.core.settings import Scope, keys_with
from gossamer.errors import ConfigError
from gossamer.runtime.membership.settings import FoundingSettings

if TYPE_CHECKING:
    from pathlib import Path

    from gossamer.recipe.loading import Recipe


def program_settings() -> tuple[str, ...]:
    """Return the keys that `--set` can change in such a run, with all of the coordinator's."""
    from gossamer.recipe.loading import Recipe

    founding = (f"cluster.{name}" for name in FoundingSettings.model_fields)
    return tuple(sorted({*keys_with(Scope.PROGRAMS, Recipe), *founding}))


def of_user_loops(
    method: str,
    workers: int,
    rounds: int | None,
    changes: Sequence[str],
    *,
    allowed: Sequence[str],
    base: Path,
) -> tuple[Recipe, dict[str, Any]]:
    """Return the run's recipe, and the configuration that all workers must share.

    Args:
        method: NAME or NAME:key=value,...
        rounds: None: the programs give the length. The configuration then has no train.rounds,
            and the recipe's mean nothing.
        changes: KEY=VALUE of settings that are `allowed`.
        base: the folder that paths in them begin at.

    Raises `ConfigError` for others.
    """
    from gossamer.cluster.job import user_configuration
    from gossamer.deployment import settings_of
    from gossamer.methods.base import training_of
    from gossamer.recipe.loading import build_recipe, variant
    from gossamer.recipe.overrides import apply_overrides

    for change in changes:
        key = change.partition("=")[0].strip()
        if key not in allowed and key.startswith("method."):
            raise ConfigError(
                f"--set {key}: would be ignored; without a RECIPE, give all the method's settings "
                f"as in --method NAME:{change.strip().removeprefix('method.')},..."
            )
        if key not in allowed:
            raise ConfigError(
                f"--set {key}: would be ignored, as the programs have training loops of their own; "
                f"without a RECIPE you can set {', '.join(allowed)}"
            )
    tables = {
        "method": {"name": "diloco"},
        "train": {"workers": workers, "rounds": 1 if rounds is None else rounds},
        "run": {"world": "cluster"},
    }
    common = build_recipe(apply_overrides(tables, list(changes)), base=base)
    recipe = variant(common, method, base=base)
    if recipe.train.tokens is not None or recipe.train.data_weights is not None:
        training_of(recipe.method, recipe.train)  # refuses a method that would ignore them
    configuration = user_configuration(recipe.method, recipe.train, settings_of(recipe))
    if rounds is None:
        del configuration["train"]["rounds"]
    return recipe, configuration
