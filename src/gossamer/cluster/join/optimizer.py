"""The state of a user's optimizers and learning-rate schedulers, which is sent to joiners."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from threading import get_ident
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.optim.optimizer import register_optimizer_step_post_hook

from gossamer.cluster.join.site import ALONE, Site, named_parameters, whole_of
from gossamer.errors import ConfigError
from gossamer.training.plain_values import (
    SCHEDULED,
    GroupNumbers,
    is_in_group,
    is_plain,
    with_plain_values,
    without_plain_values,
)


class KeepsSchedule(Protocol):
    """A learning-rate scheduler of PyTorch, or a library's wrapper of one."""

    def state_dict(self) -> dict[str, Any]:
        """Return the scheduler's state."""

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state that `state_dict` has returned."""


class UserOptimizer:
    """Reads and loads the state of a user's optimizers as named tensors.

    Numbers, texts and lists of them are sent as JSON, in a tensor of their own. Each process of a
    site has a `UserOptimizer`, and calls the same methods.

    Args:
        model: gives the names of the parameters. Optimizers number them by groups, which may differ
            between workers; only parameters that are not in the model are named by their number.
    """

    def __init__(
        self,
        *optimizers: torch.optim.Optimizer,
        model: nn.Module | None = None,
        site: Site = ALONE,
    ) -> None:
        self.optimizers = tuple(inner for given in optimizers for inner in _contained(given))
        self._model = model
        self._site = site
        self._numbers = [GroupNumbers(optimizer) for optimizer in self.optimizers]
        self._is_unsendable = False  # the state cannot be sent

    @property
    def learning_rate(self) -> float:
        """Return the learning rate of the first group; 0 if the optimizer chooses it itself."""
        return float(self.optimizers[0].param_groups[0].get("lr") or 0.0)

    def _values(self) -> Iterator[tuple[str, str, Any]]:
        """Yield optimizer, name and value of each entry in their states.

        A name is "parameter.key", with the prefix "1:" for the second optimizer, and so on. See
        `_entries` for mappings.
        """
        trained = self._trained()
        for number, optimizer in enumerate(self.optimizers):
            prefix = f"{number}:" if number else ""
            names = dict(enumerate(trained[number]))
            counted = self._numbers[number].by_parameter()
            states = [
                *((names.get(i, i), kept) for i, kept in optimizer.state_dict()["state"].items()),
                *((name, counted[parameter]) for name, parameter in trained[number].items()),
            ]
            for name, state in states:
                for key, value in _entries(state):
                    yield type(optimizer).__name__, f"{prefix}{name}.{key}", value

    def _named(self) -> dict[str, nn.Parameter]:
        return {} if self._model is None else named_parameters(self._model)

    def _trained(self) -> list[dict[str, Tensor]]:
        """Return the parameters of each optimizer by name, in the order of its own numbers."""
        names = {id(parameter): name for name, parameter in reversed(self._named().items())}
        trained = []
        for optimizer in self.optimizers:
            own = [parameter for group in optimizer.param_groups for parameter in group["params"]]
            trained.append({names.get(id(p), str(index)): p for index, p in enumerate(own)})
        return trained

    def unknown(self) -> list[str]:
        """Return the names of the model's trained parameters that no optimizer has."""
        known = {id(parameter) for own in self._trained() for parameter in own.values()}
        return [n for n, own in self._named().items() if own.requires_grad and id(own) not in known]

    def check(self) -> None:
        """Warn once if the state is more than tensors and plain values, and cannot be sent."""
        if self._is_unsendable:
            return
        unsendable = [
            f"{optimizer} keeps {name.rpartition('.')[2]!r} as {type(value).__name__}"
            for optimizer, name, value in self._values()
            if not _is_ordinary(value) and not is_plain(value)
        ]
        self._is_unsendable = self._site.sum([len(unsendable)])[0] > 0
        if unsendable:
            warnings.warn(
                f"{unsendable[0]}, which is neither an ordinary tensor nor a plain value, and "
                f"cannot be saved or sent: a worker that joins or returns begins with a fresh "
                f"optimizer",
                stacklevel=5,  # the caller of `Run.step`
            )

    def state_tensors(self) -> dict[str, Tensor]:
        """Return moments and counters, not copied; of a site on its first process (`whole_of`).

        The result is empty if `check` has warned.
        """
        if self._is_unsendable:
            return {}
        kept = {name: value for _, name, value in self._values()}
        tensors = {name: value for name, value in kept.items() if isinstance(value, Tensor)}
        own_forms = repr(forms_of(tensors))
        differs = own_forms != self._site.broadcast(lambda: {"forms": own_forms})["forms"]
        is_alike = not self._site.sum([differs])[0]  # otherwise the first process's state counts
        for name, value in tensors.items():
            if is_alike or hasattr(value, "to_local"):
                kept[name] = whole_of(self._site, value)
        self._site.meet()
        return with_plain_values(kept)

    def load_state_tensors(
        self,
        tensors: Mapping[str, Tensor],
        *,
        copy: bool = True,
        forms: Sequence[Form] | None = None,
    ) -> None:
        """See `KeepsMoments.load_state_tensors`.

        Raises `ConfigError` if they belong to other optimizers, or to these for other parameters.

        Args:
            forms: of all tensors, if only another process of the site has them.
        """
        named: dict[str, Any] = {}
        trained = self._trained()
        forms = forms_of(tensors) if forms is None else forms
        wholes = [(tensors[name], (tuple(shape),)) for name, shape, _ in forms if self._site.speaks]
        for (name, shape, _), share in zip(forms, self._site.divide(wholes), strict=True):
            value = share.clone() if copy else share
            number, of, _ = _parts(name)
            like = trained[number].get(of) if number < len(trained) else None
            named[name] = self._site.hold(value, torch.Size(shape), like)
        named = without_plain_values(named)
        states: list[dict[int | str, dict[str, Any]]] = [{} for _ in self.optimizers]
        counted: dict[Tensor, dict[str, float]] = {}
        indices = [{name: index for index, name in enumerate(own)} for own in trained]
        known = set(self._named()).union(*indices)
        for name, value in named.items():
            number, of, key = _parts(name)
            if number >= len(states):
                raise ConfigError(
                    f"the state that this worker copies is of {number + 1} optimizers, "
                    f"and `optimizer=` has {len(states)}; pass the same on all workers"
                )
            if of in known and of not in indices[number]:
                raise ConfigError(
                    f"the state that this worker copies has {of!r} in optimizer {number}, "
                    f"which does not train it here; pass the same to `optimizer=` on all workers, "
                    f"in the same order"
                )
            if is_in_group(key):
                if of in trained[number]:
                    counted.setdefault(trained[number][of], {})[key] = value
                continue
            index = indices[number].get(of, int(of) if of.isdecimal() else of)
            state = states[number].setdefault(index, {})
            *outer, key = key.split(_INSIDE)
            for part in outer:
                state = state.setdefault(part, {})
            state[key] = value
        for optimizer, given, numbers in zip(self.optimizers, states, self._numbers, strict=True):
            numbers.load(counted)
            optimizer.load_state_dict({**optimizer.state_dict(), "state": given})


def _contained(optimizer: torch.optim.Optimizer) -> list[torch.optim.Optimizer]:
    """Return the optimizers in a container such as torchtitan's, or else the optimizer itself.

    A container's state has a form of its own, and schedulers do not set the rates of its groups.
    """
    inner = list(optimizer) if isinstance(optimizer, Iterable) else []
    is_container = inner and all(isinstance(own, torch.optim.Optimizer) for own in inner)
    return inner if is_container else [optimizer]


_INSIDE = "/"  # between the keys of nested mappings


def _entries(state: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    """Yield the keys and values of a parameter's state.

    Mappings that contain tensors are yielded entry by entry, with keys such as "outer/inner":
    bitsandbytes has one with all that its quantised moments need.
    """
    for key, value in state.items():
        if isinstance(value, Mapping) and not is_plain(value):
            yield from ((f"{key}{_INSIDE}{inner}", entry) for inner, entry in _entries(value))
        else:
            yield key, value


Form = tuple[str, Sequence[int], str]
"""Name, shape and dtype of a tensor, in JSON's types."""


def forms_of(tensors: Mapping[str, Tensor]) -> list[Form]:
    """Return the forms of `tensors`, which all processes of a site need to load them."""
    return [(n, list(t.shape), str(t.dtype).partition(".")[2]) for n, t in tensors.items()]


def _is_ordinary(value: object) -> bool:
    """Return whether a value is a tensor that its elements describe completely.

    PyTorch asks subclasses that consist of several tensors, such as quantised moments with their
    scales, for `__tensor_flatten__`.
    """
    local = value.to_local() if hasattr(value, "to_local") else value
    return isinstance(local, Tensor) and not hasattr(local, "__tensor_flatten__")


def _parts(name: str) -> tuple[int, str, str]:
    """Return the number of the optimizer, the name of the parameter, and the key."""
    prefix, _, key = name.rpartition(".")
    number, colon, parameter = prefix.partition(":")
    return (int(number), parameter, key) if colon and number.isdecimal() else (0, prefix, key)


class UserMoments:
    """The state of a user's optimizers for the network thread; see `KeepsMoments`.

    Args:
        ask: returns `UserOptimizer.state_tensors`, which the user's thread calls.
    """

    def __init__(self, ask: Callable[[], dict[str, Tensor]]) -> None:
        self._ask = ask
        self._given: dict[str, Tensor] | None = None  # and not loaded yet

    def step(self, learning_rate: float) -> None:
        """Raise `ConfigError`: the user's loop does the steps."""
        raise ConfigError("the steps of the optimizer belong to your own training loop")

    def state_tensors(self) -> dict[str, Tensor]:
        return self._ask() if self._given is None else self._given

    def load_state_tensors(self, tensors: dict[str, Tensor], *, copy: bool = True) -> None:
        """Keep the tensors, which the user's thread loads before its next step."""
        self._given = {n: t.clone() if copy else t for n, t in tensors.items()}

    def forms(self) -> list[Form] | None:
        """Return the forms of the tensors to load; None if there is nothing to load."""
        return None if self._given is None else forms_of(self._given)

    def taken(self) -> dict[str, Tensor]:
        """Return the tensors to load, and forget them."""
        given = self._given
        self._given = None
        return given or {}


class StepCheck:
    """Detects loops that call `run.step` for each batch of gradient accumulation.

    Two optimizer steps in a row then need several calls each. A `GradScaler` leaves out single
    steps. Only steps in the thread that creates this object count.
    """

    def __init__(self) -> None:
        self._thread = get_ident()
        self._num_calls = 0
        self._were_several = False
        self._has_stepped = False
        self._handle = register_optimizer_step_post_hook(self._on_optimizer_step)

    def _on_optimizer_step(self, *_: object) -> None:
        if torch.compiler.is_compiling() or get_ident() == self._thread:
            self._has_stepped = True

    def called(self) -> bool:
        """Count a call of `run.step`; return whether it is the first that shows the mistake."""
        self._num_calls += 1
        if not self._has_stepped:
            return False
        are_several = self._num_calls > 1
        is_wrong = are_several and self._were_several
        self._num_calls = 0
        self._were_several = are_several
        self._has_stepped = False
        if is_wrong:
            self.end()
        return is_wrong

    def end(self) -> None:
        """Remove the hook on optimizer steps."""
        self._handle.remove()


class UserSchedule:
    """Reads and loads the state of a user's learning-rate schedulers, and the values they set."""

    def __init__(self, schedulers: Sequence[KeepsSchedule], optimizer: UserOptimizer) -> None:
        self._schedulers = schedulers
        self._optimizer = optimizer

    def _groups(self) -> list[dict[str, Any]]:
        return [group for own in self._optimizer.optimizers for group in own.param_groups]

    def state(self) -> dict[str, Any]:
        """Return the plain values as JSON; functions and the like are not sent."""
        groups = [{name: g[name] for name in SCHEDULED if name in g} for g in self._groups()]
        states = [_plain_part(scheduler.state_dict()) for scheduler in self._schedulers]
        return {"schedulers": states, "groups": _plain_part(groups)}

    def load(self, given: Mapping[str, Any]) -> None:
        """Load what `state` has returned on another worker.

        Raises `ConfigError` if that worker has other schedulers or groups of parameters.
        """
        groups = self._groups()
        states = given["schedulers"]
        if len(states) != len(self._schedulers) or len(given["groups"]) != len(groups):
            raise ConfigError(
                f"the schedule that this worker copies is of {len(states)} schedulers and "
                f"{len(given['groups'])} groups of parameters, and it has {len(self._schedulers)} "
                f"and {len(groups)}; pass the same `scheduler=` and `optimizer=` on all workers"
            )
        for scheduler, state in zip(self._schedulers, states, strict=True):
            scheduler.load_state_dict(_merged(scheduler.state_dict(), state))
        for group, values in zip(groups, given["groups"], strict=True):
            for name, value in values.items():
                if isinstance(own := group.get(name), Tensor):
                    own.fill_(value)
                else:
                    group[name] = _merged(own, value)


def _plain_part(value: Any) -> Any:
    """Return the parts of a nested value that JSON can hold; None replaces others in a list."""
    if isinstance(value, Tensor) and value.numel() == 1:
        return value.item()
    if isinstance(value, list | tuple):
        return [_plain_part(part) for part in value]
    if isinstance(value, Mapping):
        named = {key: _plain_part(part) for key, part in value.items() if isinstance(key, str)}
        return {key: part for key, part in named.items() if part is not None}
    return value if is_plain(value) else None


def _merged(own: Any, given: Any) -> Any:
    """Return `own` with the values in `given`, a result of `_plain_part` on another worker."""
    if isinstance(own, Mapping) and isinstance(given, Mapping):
        if not given:  # of another kind, such as the counts of `MultiStepLR`
            return own
        known = {key: part for key, part in given.items() if key in own}
        return {**own, **{key: _merged(own[key], part) for key, part in known.items()}}
    if isinstance(own, list | tuple) and isinstance(given, list) and len(own) == len(given):
        return type(own)(_merged(*pair) for pair in zip(own, given, strict=True))
    return own if given is None else given
