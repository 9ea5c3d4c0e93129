"""Resolves conflicts between a program's hyperparameters and those in a state that it loads.

The program may have been edited since the state was saved. Against the worker's own checkpoint the
program wins: that is how a user changes a run. Against the state of another worker (a *donor*) the
run wins, so that a site with an outdated program does not undo a change.
"""

import json
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from torch import Tensor

from gossamer.cluster.changes import Changes
from gossamer.core.introspection import signature_of
from gossamer.notices import notify
from gossamer.program.schedule.schedule_pacing import PacedSchedule
from gossamer.program.schedule.scheduler_kinds import LAST_BATCH, schedulers_in
from gossamer.program.state.optimizer import UserOptimizer, groups_of, plain_part

_OF_GROUPS = ("lr", "weight_decay", "betas", "momentum", "eps", "max_lr", "min_lr", "max_momentum")
# Arguments that PyTorch's schedulers keep under other names.
_RENAMED = ("_milestones", "_schedule_phases", "max_lrs", "min_lrs", "total_size", "step_ratio")


class _Place(NamedTuple):
    """A reference to one hyperparameter: a key in a parameter group or a scheduler's dict."""

    holder: dict[str, Any]
    name: str
    is_constant: bool = True  # it is known that training does not change it

    def read(self) -> Any:
        value = self.holder[self.name]
        plain = sorted(value.elements()) if isinstance(value, Counter) else plain_part(value)
        return json.loads(json.dumps(plain))

    def write(self, value: Any) -> None:
        current = self.holder[self.name]
        if isinstance(current, Tensor):
            current.fill_(value)
        else:
            self.holder[self.name] = (
                type(current)(value) if isinstance(current, tuple | Counter) else value
            )


class Hyperparameters:
    """Reconciles the hyperparameters in the user's code with those of a loaded state.

    It records the values with which the program built its optimizers and schedulers, and those in
    use.
    """

    def __init__(self, optimizer: UserOptimizer, schedule: PacedSchedule | None) -> None:
        self._optimizer = optimizer
        self._schedule = schedule
        self._of_program = self._read()
        has_stepped = any(
            getattr(scheduler, "last_epoch", 0) for _, scheduler in self._schedulers()
        )
        if has_stepped or optimizer.has_trained():  # the program has loaded a decayed rate itself
            self._of_program = self._constants()
        self._used = dict(self._of_program)
        self._former: dict[str, list[Any]] = {}  # values that changes of the run have replaced
        self._outdated: dict[str, Any] = {}  # such values that the program had when it joined

    def state(self) -> dict[str, Any]:
        """Return the hyperparameters in use and their history as JSON data, for checkpoints.

        Joining workers receive it too.
        """
        return {"used": self._used, "former": self._former, "outdated": self._outdated}

    def resume(self, saved: Mapping[str, Any] | None) -> Changes:
        """Apply the hyperparameters that the user has edited since the checkpoint `saved`.

        Call it after the worker's own schedule was loaded. Returns `[old, new]` by name. If the
        program only has values that the run has overruled before, the stored ones stay.
        """
        differences = self._compare(saved)
        outdated = (saved or {}).get("outdated", {})
        if all(outdated.get(key) == value for key, (_, value) in differences.items()):
            self._outdated = {key: value for key, (_, value) in differences.items()}
            self._keep(differences)
            return {}
        self._outdated = {}
        for key, (old, _) in differences.items():
            self._former[key] = [*self._former.get(key, ()), old]
        is_replayed = self._schedule is not None and self._schedule.replay()
        places = self._places()
        for key, (old, new) in differences.items():
            group = places[key].holder
            if not _is_rate(key):
                places[key].write(new)
            elif self._schedule is not None and not is_replayed:  # keep the decay so far
                _Place(group, "lr").write(float(group["lr"]) * new / old if old else new)
                for rates, index in self._base_rates(group):
                    rates[index] = new
        return differences

    def follow(self, saved: Mapping[str, Any] | None) -> Changes:
        """Adopt the run's hyperparameters, after loading the schedule of another worker.

        Returns `[the run's value, the program's]` by name, for the values that were overruled.
        """
        differences, loaded = self._compare(saved), self._read()
        self._outdated = {
            key: value
            for key, (_, value) in differences.items()
            if value in self._former.get(key, ())
        }
        # Other differences stay: sites may differ on purpose in values that no schedule carries.
        overruled = {
            key: pair
            for key, pair in differences.items()
            if key in self._outdated
            or (self._schedule and loaded.get(key) != self._of_program[key])
        }
        self._keep(overruled)
        return overruled

    def _keep(self, differences: Changes) -> None:
        """Use the stored value of each of these hyperparameters in place of the program's."""
        self._used |= {key: stored for key, (stored, _) in differences.items()}
        places = self._places()
        for key, (stored, _) in differences.items():
            if self._schedule is None or not _is_rate(key):  # a schedule brings its own rates
                places[key].write(stored)

    def _compare(self, saved: Mapping[str, Any] | None) -> Changes:
        """Return `[stored, program's]` for each hyperparameter that differs; load the history."""
        if saved is None:  # only what loading the schedule has overwritten is known
            saved = {"used": self._constants()}
        self._former = dict(saved.get("former", {}))
        used = saved["used"]
        self._used = used | self._of_program
        return {key: [used[key], v] for key, v in self._of_program.items() if used.get(key, v) != v}

    def _constants(self) -> dict[str, Any]:
        places = self._places()
        return {key: value for key, value in self._read().items() if places[key].is_constant}

    def _read(self) -> dict[str, Any]:
        values = {}
        for key, place in self._places().items():
            values[key] = place.read()
            for rates, index in self._base_rates(place.holder) if _is_rate(key) else ():
                values[key] = float(rates[index])
        return {key: value for key, value in values.items() if value is not None}

    def _base_rates(self, group: dict[str, Any]) -> Iterator[tuple[list[Any], int]]:
        """Yield `(list, index)` for each scheduler's entry of a group's base learning rate."""
        for _, scheduler in self._schedulers():
            groups = getattr(getattr(scheduler, "optimizer", None), "param_groups", ())
            rates = getattr(scheduler, "base_lrs", getattr(scheduler, "base_values", []))  # timm
            yield from (
                (rates, i) for i, candidate in enumerate(groups[: len(rates)]) if candidate is group
            )

    def _schedulers(self) -> list[tuple[str, Any]]:
        return _by_name(self._schedule.schedulers if self._schedule else [])

    def _places(self) -> dict[str, _Place]:
        return _places_in(self._optimizer.optimizers, self._schedulers())


def _by_name(each: Iterable[Any]) -> list[tuple[str, Any]]:
    """Return `(name, scheduler)` pairs, including those nested in `SequentialLR` and the like."""
    found = [(_numbered("scheduler", i), scheduler) for i, scheduler in enumerate(each)]
    for name, outer in found:  # the list grows, so this also visits nested schedulers
        inner = getattr(outer, "_schedulers", ())
        found.extend((f"{name}.{i}", child) for i, child in enumerate(inner))
    return found


def _places_in(optimizers: Iterable[Any], schedulers: list[tuple[str, Any]]) -> dict[str, _Place]:
    """Return a reference to each hyperparameter of the optimizers and schedulers, by name."""
    places = {}
    for index, group in enumerate(groups_of(optimizers)):
        cycled = ("betas", "momentum") if "max_momentum" in group else ()
        prefix = _numbered("optimizer", index)
        for name in _OF_GROUPS:
            if name in group and name not in cycled:
                places[f"{prefix}.{name}"] = _Place(group, name, name != "lr")
        if "initial_lr" in group:
            places[f"{prefix}.lr"] = _Place(group, "initial_lr")
    for prefix, scheduler in schedulers:
        attributes = getattr(scheduler, "__dict__", {})
        is_pytorchs = type(scheduler).__module__.startswith("torch.")
        for name in (*signature_of(type(scheduler).__init__).parameters, *_RENAMED):
            if name in attributes and name not in ("last_epoch", LAST_BATCH):
                places[f"{prefix}.{name.lstrip('_')}"] = _Place(attributes, name, is_pytorchs)
        for function in attributes.get("lr_lambdas", ()):  # as Transformers makes them
            keywords = getattr(function, "keywords", {})
            places |= {f"{prefix}.{name}": _Place(keywords, name) for name in keywords}
    return places


def values_in(optimizers: Iterable[Any], schedulers: object) -> dict[str, Any]:
    """Return the hyperparameters of a Trainer's optimizers and schedulers, by name."""
    places = _places_in(optimizers, _by_name(schedulers_in(schedulers)))
    return {
        key: place.read() for key, place in places.items() if place.is_constant or _is_rate(key)
    }


def warn_of_restored(option: str, wanted: Mapping[str, Any], loaded: Mapping[str, Any]) -> None:
    """Warn if a Trainer's checkpoint has overwritten hyperparameters that the program set.

    Args:
        option: the Trainer's option that loads the checkpoint.
        wanted, loaded: the results of `values_in` before and after loading.
    """
    values = [
        f"{key} = {loaded[key]} (not {v})" for key, v in wanted.items() if loaded.get(key, v) != v
    ]
    if values:
        notify(
            "settings_restored",
            f"{option}: the Trainer has restored its checkpoint's {', '.join(values)} in place of "
            f"the program's. To change them, leave out `{option}`: a run continues by itself from "
            f"`folder=`, and a new one needs the weights alone",
        )


def overruled_warning(overruled: Changes) -> str:
    """Return a warning that a joining worker uses the run's hyperparameters, not its own."""
    values = ", ".join(f"{key} = {run} (not {wanted})" for key, (run, wanted) in overruled.items())
    return (
        f"this worker takes the run's {values} in place of its program's values; to change them, "
        f"stop the run, and start all sites with the new values"
    )


def _numbered(name: str, index: int) -> str:
    return f"{name}[{index}]" if index else name


def _is_rate(key: str) -> bool:
    return key.startswith("optimizer") and key.endswith(".lr")
