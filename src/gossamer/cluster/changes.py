"""The rule for which settings may change when a stopped or finished run continues.

It compares two configurations (`Job.configuration`), for the coordinator and for the launchers.
"""

from collections.abc import Mapping
from typing import Any

from gossamer.core.settings import Scope, Settings, keys_with
from gossamer.errors import ConfigError
from gossamer.methods import METHODS
from gossamer.methods.auto_outer import OuterMethod
from gossamer.training.settings import Training

Changes = dict[str, list[Any]]
"""The old and the new value, by dotted key."""

PER_SITE = {name: Training.model_fields[name].default for name in keys_with(Scope.SITE, Training)}
"""Settings of `[train]` in which sites may differ, with the defaults that a configuration omits.

Each process records its own, as a replay needs them.
"""

_OWN_TASK = {"name": "own"}  # of a run of programs
_RECIPE_KEYS = {"deadline_s": "network.deadline", "keepalive_s": "network.keepalive"}
_KINDS: tuple[type[Settings], ...] = (OuterMethod, *METHODS.values())
_OF_METHODS = (key for kind in _KINDS for key in keys_with(Scope.CHANGEABLE, kind, "method."))
# By name, so that a method that redeclares a setting, or a user's own, has the same rule.
MAY_CHANGE = (
    *dict.fromkeys(_OF_METHODS),
    *keys_with(Scope.CHANGEABLE, Training, "train."),
    *_RECIPE_KEYS.values(),
)

ANY_INNER_STEPS = (
    "diloco",
    "local_sgd",
    "factored_gossip",
    "gasloc",
    "decoupled_diloco",
    "local_mixvr",
)
"""Methods that count H steps in each round, and derive nothing from round times H."""


def shared_part(configuration: Any) -> Any:
    """Return a configuration without the settings `PER_SITE`; any other JSON as it is."""
    train = configuration.get("train") if isinstance(configuration, Mapping) else None
    if not isinstance(train, Mapping):
        return configuration
    return {**configuration, "train": {k: v for k, v in train.items() if k not in PER_SITE}}


def changes_between(old: Mapping[str, Any], new: Mapping[str, Any], prefix: str = "") -> Changes:
    """Return the settings in which two configurations differ; another name comes first."""
    changes: Changes = {}
    for key in sorted({*old, *new}, key=lambda key: (key != "name", key)):
        default = PER_SITE.get(key) if prefix == "train." else None
        before = old.get(key, default)
        after = new.get(key, default)
        if isinstance(before, Mapping) and isinstance(after, Mapping):
            changes |= changes_between(before, after, f"{prefix}{key}.")
        elif before != after:
            changes[_RECIPE_KEYS.get(prefix + key, prefix + key)] = [before, after]
    return changes


def check_changes(
    old: Mapping[str, Any], new: Mapping[str, Any], *, has_syncers: bool, is_finished: bool
) -> None:
    """Raise `ConfigError`, with the setting's name, unless a run can continue with `new`."""
    changes = changes_between(old, new)
    _check_data_weights(changes, has_recipe=old.get("task") != _OWN_TASK)
    for key, (before, after) in changes.items():
        if reason := _obstacle(key, old, new, has_syncers=has_syncers):
            raise ConfigError(f"{key} was {before!r} and is now {after!r}, and {reason}")
    if is_finished and "train.rounds" not in changes:
        for key, (before, after) in changes.items():
            if not key.startswith("network.") and key != "train.workers":
                raise ConfigError(
                    f"{key} was {before!r} and is now {after!r}, which has no effect without more "
                    f"rounds, as the run has finished"
                )


def _check_data_weights(changes: Changes, *, has_recipe: bool) -> None:
    """Raise `ConfigError` if the setting is dropped, or would change what a recipe's sites read."""
    match changes.get("train.data_weights"):
        case [before, None]:
            raise ConfigError(
                f"train.data_weights was {before!r} and is now unset, and the sites keep their own "
                f"data: give that value again, or another"
            )
        case [None, after] if has_recipe:
            raise ConfigError(
                f"train.data_weights was unset and is now {after!r}, and a recipe's run that began "
                f"without it keeps dividing one dataset: give the setting to a new run"
            )


def _obstacle(
    key: str, old: Mapping[str, Any], new: Mapping[str, Any], *, has_syncers: bool
) -> str | None:
    """Return why a setting cannot change; None if it can."""
    if key == "method.fragments" and old["method"]["name"] == "decoupled_diloco":
        # The paper's rule takes it from H. Workers check that it is the number that the run has.
        return None
    if key not in MAY_CHANGE:
        return f"only these may change: {', '.join(MAY_CHANGE)}"
    if key == "train.workers" and has_syncers and not _takes_any_workers(old.get("method", {})):
        return (
            "of the runs with syncers only decoupled_diloco resumes with other workers, and not "
            'with `quorum`, `waits` or syncers_divide = "learners": leave out --workers'
        )
    if key == "train.global_batch" and old.get("task") != _OWN_TASK:
        return "a recipe's position in its data depends on that: give the setting to a new run"
    if key == "train.tokens" and None in (old["train"].get("tokens"), new["train"].get("tokens")):
        return "a run ends either by tokens or by rounds, as it began"
    if key == "method.inner_steps" and old["method"].get("name") not in ANY_INNER_STEPS:
        return f"that can only change with {', '.join(ANY_INNER_STEPS)}"
    if key == "method.inner_steps" and old["method"].get("schedule") == "theory":
        return 'schedule = "theory" derives its weights from rounds of equal length'
    return None


def _takes_any_workers(method: Mapping[str, Any]) -> bool:
    """Return whether neither the rule nor the syncers' state depends on the number of workers."""
    waits = method.get("waits") or method.get("quorum", 1) > 1
    has_copies = method.get("syncers_divide") == "learners"
    return method.get("name") == "decoupled_diloco" and not (waits or has_copies)


def step_offset(configuration: Mapping[str, Any], rounds: int, steps: int) -> int:
    """Return by how many steps a worker is ahead of rounds times H, as H was once another."""
    method = configuration["method"]
    if method["name"] not in ANY_INNER_STEPS or configuration["train"].get("tokens"):
        return 0
    return steps - rounds * int(method["inner_steps"])
