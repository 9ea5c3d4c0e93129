"""The state of a user's optimizers and learning-rate schedulers, which is sent to joiners."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from gossamer.cluster.join.ranks.commands import Form
from gossamer.cluster.join.ranks.site import ALONE, Site, local_part, named_parameters, whole_of
from gossamer.errors import ConfigError
from gossamer.notices import notify
from gossamer.training.optimizer_state import (
    OWN,
    SCHEDULED,
    Entries,
    OptimizerState,
    is_in_group,
    layers_of,
    parameters_of,
)
from gossamer.training.plain_values import is_plain, with_plain_values, without_plain_values
from gossamer.training.tensor_kinds import overlapping, unusual_kind
from gossamer.training.weight_points import is_ordinary, sample_of
from gossamer.utils.forks import inherited
from gossamer.utils.stored_tensors import DTYPE_NAMES

ALIKE = 1e-3  # relative difference that rounding explains, between the states of a site's processes
# Ends of the names of a schedule's lists that have a value for each group.
_BY_GROUP = ("groups", "_lrs", "_lr", "_lambdas", "_moms", "_momentums", "_values")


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
        master_weights: returns copies of the weights that are updated without this object.

    Raises `ConfigError` for optimizers that cannot take part.
    """

    steps_on_overflow = False
    """The hooks of `stepping` are called also for a step that is skipped."""

    def __init__(
        self,
        *optimizers: torch.optim.Optimizer,
        model: nn.Module | None = None,
        site: Site = ALONE,
        master_weights: Callable[[], Mapping[str, Tensor]] | None = None,
    ) -> None:
        self.optimizers = tuple(inner for given in optimizers for inner in _contained(given))
        self._model = model
        self._site = site
        for optimizer in self.optimizers:
            _check_optimizer(optimizer, site)
        self._states = [OptimizerState(optimizer) for optimizer in self.optimizers]
        self._points = [state.points for state in self._states if state.points.is_watched]
        if master_weights is not None:
            for points in self._points:
                points.moved_by_others = lambda: master_weights().values()
        self._num_steps = 0
        self._num_groups = [len(optimizer.param_groups) for optimizer in self.optimizers]
        self._is_unsendable = False  # the state cannot be sent
        self._has_compared = False  # the ranks' states, which waits for the device

    @property
    def learning_rate(self) -> float:
        """Return the learning rate of the first group; 0 if the optimizer chooses it itself."""
        return float(self.optimizers[0].param_groups[0].get("lr") or 0.0)

    def has_trained(self) -> bool:
        """Return whether there is a state of earlier steps; Adagrad has one from step 0."""
        states = (s for each in self.optimizers for s in getattr(each, "state", {}).values())
        return any(isinstance(s, Mapping) and s and s.get("step", 1) for s in states)

    def schedule_of(self, schedulers: Sequence[KeepsSchedule]) -> UserSchedule:
        """Return the schedule of these optimizers."""
        return UserSchedule(schedulers, self)

    def stepping(self) -> Sequence[torch.optim.Optimizer]:
        """Return the optimizers whose hooks are called once in a step, and see all groups."""
        return self.optimizers

    def stepped(self) -> None:
        """Look for copies of the weights after steps 1, 2, 4, ...: later they may be far away."""
        self._num_steps += 1
        if self._num_steps.bit_count() == 1:
            for points in self._points:
                points.observe()

    def mark_points(self, *, looks: bool = True) -> None:
        """Remember the weights before the method gets them; see `WeightPoints`.

        Args:
            looks: for further points, which waits for the device.
        """
        for points in self._points:
            if looks:
                points.observe()
            found = {"kinds": sorted(points.kinds)}
            points.kinds = set(self._site.broadcast(found.copy)["kinds"])
            points.mark()

    def move_points(self) -> None:
        """Move the points by as much as the method has moved the weights."""
        for points in self._points:
            points.follow()

    def _values(self) -> Iterator[tuple[str, str, Any]]:
        """Yield optimizer, name and value of each entry in their states.

        A name is "parameter.key", with the prefix "1:" for the second optimizer, and so on. See
        `OptimizerState` for the keys.
        """
        for number, (state, trained) in enumerate(zip(self._states, self._trained(), strict=True)):
            prefix = f"{number}:" if number else ""
            names: dict[Tensor | str, str] = {
                parameter: name for name, parameter in trained.items()
            }
            for owner, entries in state.read().items():
                for key, value in entries.items():
                    name = f"{prefix}{names.get(owner, OWN)}.{key}"
                    yield type(state.optimizer).__name__, name, value

    def _named(self) -> dict[str, nn.Parameter]:
        return {} if self._model is None else named_parameters(self._model)

    def _trained(self) -> list[dict[str, Tensor]]:
        """Return the parameters of each optimizer by name, in the order of its own numbers."""
        names = {id(parameter): name for name, parameter in reversed(self._named().items())}
        return [
            {names.get(id(p), str(index)): p for index, p in enumerate(state.parameters())}
            for state in self._states
        ]

    def unknown(self) -> list[str]:
        """Return the names of the model's trained parameters that no optimizer has."""
        known = {id(parameter) for trained in self._trained() for parameter in trained.values()}
        return [
            n
            for n, parameter in self._named().items()
            if parameter.requires_grad and id(parameter) not in known
        ]

    def check(self) -> None:
        """Warn once of a state that cannot be sent, or that a new process could not load."""
        for index, optimizer in enumerate(self.optimizers):
            if len(optimizer.param_groups) > self._num_groups[index]:
                self._num_groups[index] = len(optimizer.param_groups)
                warnings.warn(
                    f"{type(optimizer).__name__} has got another group of parameters since "
                    f"`gm.join`, and a worker that joins or returns without it is refused. "
                    f"{_ADD_EARLY}",
                    stacklevel=6,  # the caller of `Run.step`
                )
        if self._is_unsendable:
            return
        values = list(self._values())
        faults = [
            f"{optimizer} keeps {name.rpartition('.')[2]!r} as {kind}, which is neither an "
            f"ordinary tensor nor a plain value, and"
            for optimizer, name, value in values
            if (kind := _unsendable_kind(value)) is not None
        ]
        compares, self._has_compared = not self._has_compared, self._num_steps > 0
        if compares and self._site.size > 1 and _differs(self._site, _summary(values)):
            faults.append(
                f"{type(self.optimizers[0]).__name__} has another state on each process of this "
                f"site, though not by `fully_shard`, so that it"
            )
        self._is_unsendable = self._site.sum([len(faults)])[0] > 0
        if faults:
            notify(
                "optimizer_state_not_kept",
                f"{faults[0]} cannot be saved or sent: a worker that joins or returns begins with "
                f"a fresh optimizer",
            )

    def state_tensors(self) -> dict[str, Tensor]:
        """Return the optimizer state, not copied; of a site on its rank 0 (`whole_of`).

        The result is empty if `check` has warned that they cannot be sent.
        """
        if self._site.size > 1:  # its processes must have the same tensors to combine
            self._has_compared = False
            self.check()
        if self._is_unsendable:
            return {}
        kept = {
            name: whole_of(self._site, value) if isinstance(value, Tensor) else value
            for _, name, value in sorted(self._values(), key=lambda entry: entry[1])
        }
        self._site.barrier()
        return with_plain_values(kept)

    def load_state_tensors(
        self,
        tensors: Mapping[str, Tensor],
        *,
        copy: bool = True,
        forms: Sequence[Form] | None = None,
    ) -> None:
        """See `KeepsMoments.load_state_tensors`.

        Values go into the optimizer's present tensors where they fit. A CUDA graph has their
        addresses, and a device may lack the room for a second state.

        Raises `ConfigError` if they belong to other optimizers, or to these for other parameters.

        Args:
            forms: descriptions of all tensors, if only another process of the site has them.
        """
        trained = self._trained()
        forms = forms_of(tensors) if forms is None else forms
        wholes = [
            (tensors[name], (tuple(shape),)) for name, shape, _ in forms if self._site.is_leader
        ]
        shares = zip(forms, self._site.divide(wholes), strict=True)
        named = without_plain_values(self._receive(shares, copy=copy))
        states: list[Entries] = [{} for _ in self.optimizers]
        known = set(self._named()).union(*trained)
        for name, value in named.items():
            number, of, key = _parts(name)
            if number >= len(states):
                raise ConfigError(
                    f"the state that this worker copies is of {number + 1} optimizers, "
                    f"and `optimizer=` has {len(states)}; pass the same on all workers"
                )
            if of in known and of not in trained[number]:
                raise ConfigError(
                    f"the state that this worker copies has {of!r} in optimizer {number}, "
                    f"which does not train it here; pass the same to `optimizer=` on all workers, "
                    f"in the same order. {_ADD_EARLY}"
                )
            if of not in known and of.isdecimal():  # the first release saved by position
                of = next(islice(trained[number], int(of), None), of)
            if of in trained[number] or of == OWN or not is_in_group(key):
                states[number].setdefault(trained[number].get(of, of), {})[key] = value
        self._load(states)

    def _receive(self, shares: Iterator[tuple[Form, Tensor]], *, copy: bool) -> dict[str, Tensor]:
        """Return the site's tensors by name, given this process's share of each."""
        named = {}
        trained, present = self._trained(), self._writable()
        for (name, shape, _), share in shares:
            value = share.clone() if copy else inherited(share)
            number, of, _ = _parts(name)
            like = trained[number].get(of) if number < len(trained) else None
            held = self._site.hold(value, torch.Size(shape), like)
            named[name] = _written_to(present.get(name), held)
        return named

    def _load(self, states: Sequence[Entries]) -> None:
        for state, given in zip(self._states, states, strict=True):
            with state.keeping_tensors():
                state.load(given)

    def _writable(self) -> dict[str, Tensor]:
        """Return the state's tensors that share no memory with each other or with the model."""
        found = {name: tensor for _, name, tensor in self._values() if is_ordinary(tensor)}
        weights = [weight for state in self._states for weight in state.parameters()]
        others = filter(is_ordinary, (*weights, *(weight.grad for weight in weights)))
        every = found | {str(index): tensor for index, tensor in enumerate(others)}
        local = {name: local_part(tensor) for name, tensor in every.items()}
        shared = {name for pair in overlapping(local) for name in pair}
        return {
            n: tensor for n, tensor in found.items() if not (n in shared or unusual_kind(local[n]))
        }


def _written_to(target: Tensor | None, value: Tensor) -> Tensor:
    """Return `target` with the values of `value`; `value` itself if the two differ in form."""

    def form(tensor: Tensor) -> tuple[object, ...]:
        return tensor.shape, tensor.dtype, getattr(tensor, "placements", None)

    if target is None or form(target) != form(value):
        return value
    local_part(target).copy_(local_part(value))
    return target


_ADD_EARLY = "Call `add_param_group` before `gm.join`, with a rate of 0 until the group is trained"


def _check_not_deepspeed(given: object) -> None:
    """Raise `ConfigError` for DeepSpeed's wrapper of an optimizer, given without its engine."""
    if any(kind.__module__.startswith("deepspeed.runtime.") for kind in type(given).__mro__):
        raise ConfigError(
            f"optimizer: {type(given).__name__} belongs to a DeepSpeed engine; pass "
            f"`model=engine`, the first result of `deepspeed.initialize`"
        )


def _check_optimizer(optimizer: torch.optim.Optimizer, site: Site) -> None:
    """Raise `ConfigError` for what is no optimizer, or divides the parameters over the site."""
    name = type(optimizer).__name__
    _check_not_deepspeed(optimizer)
    if not hasattr(optimizer, "param_groups"):
        raise ConfigError(
            f"optimizer: {name} has no `param_groups`; give a `torch.optim.Optimizer`, or a list "
            f"of them"
        )
    layers = layers_of(optimizer)
    for layer in layers:
        _check_not_deepspeed(layer)
    if site.size == 1:
        return
    for layer in reversed(layers):
        if hasattr(layer, "consolidate_state_dict"):  # as ZeRO of PyTorch and of FairScale
            raise ConfigError(
                f"{type(layer).__name__} divides its state over the processes of this site, so "
                f"that it can be neither saved nor sent to a worker that joins; use the optimizer "
                f"that it wraps, and to save memory `torch.distributed.fsdp.fully_shard` (FSDP2)"
            )


def _unsendable_kind(value: Any) -> str | None:
    """Return the name of a value's type if no checkpoint can hold it."""
    if is_ordinary(value):
        return None if value.dtype in DTYPE_NAMES else str(value.dtype)
    return None if is_plain(value) else type(value).__name__


def _summary(values: Sequence[tuple[str, str, Any]]) -> tuple[str, float]:
    """Return the forms of a state's tensors, and the size of those that each process has whole."""
    tensors = {name: value for _, name, value in values if is_ordinary(value)}
    wholes = [sample_of(tensor) for tensor in tensors.values() if not hasattr(tensor, "to_local")]
    return repr(sorted(forms_of(tensors))), sum(float(tensor.abs().sum()) for tensor in wholes)


def _differs(site: Site, summary: tuple[str, float]) -> bool:
    """Return whether a `_summary` is another one on any process of the site."""
    forms, size = site.broadcast(lambda: {"summary": summary})["summary"]
    is_apart = math.isfinite(size) and not math.isclose(size, summary[1], rel_tol=ALIKE)
    return site.sum([forms != summary[0] or is_apart])[0] > 0


def _contained(optimizer: torch.optim.Optimizer) -> list[torch.optim.Optimizer]:
    """Return the optimizers in a container such as torchtitan's, or else the optimizer itself.

    A container's state has a form of its own, and schedulers do not set the rates of its groups.
    """
    inner = list(optimizer) if isinstance(optimizer, Iterable) else []
    is_container = inner and all(isinstance(member, torch.optim.Optimizer) for member in inner)
    return inner if is_container else [optimizer]


def parameters_by_optimizer(given: Any) -> list[list[Tensor]]:
    """Return the parameters of each optimizer in `optimizer=`; `UserOptimizer` refuses others."""
    listed = given if isinstance(given, Sequence) else [given]
    optimizers = (inner for outer in listed for inner in _contained(outer))
    return [parameters_of(inner) for inner in optimizers if hasattr(inner, "param_groups")]


def forms_of(tensors: Mapping[str, Tensor]) -> list[Form]:
    """Return the forms of `tensors`, which all processes of a site need to load them."""
    return [(n, list(t.shape), str(t.dtype).partition(".")[2]) for n, t in tensors.items()]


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


class UserSchedule:
    """Reads and loads the state of a user's learning-rate schedulers, and the values they set."""

    def __init__(self, schedulers: Sequence[KeepsSchedule], optimizer: UserOptimizer) -> None:
        self.schedulers = schedulers
        self._optimizer = optimizer

    def _groups(self) -> list[dict[str, Any]]:
        return [
            group for optimizer in self._optimizer.optimizers for group in optimizer.param_groups
        ]

    def state(self) -> dict[str, Any]:
        """Return the plain values as JSON; functions and the like are not sent."""
        groups = [{name: g[name] for name in SCHEDULED if name in g} for g in self._groups()]
        states = [plain_part(scheduler.state_dict()) for scheduler in self.schedulers]
        return {"schedulers": states, "groups": plain_part(groups)}

    def load(self, given: Mapping[str, Any]) -> None:
        """Load what `state` has returned on another worker.

        Raises `ConfigError` if that worker has other schedulers or groups of parameters.
        """
        groups = self._groups()
        peaks = {group.get("initial_lr", id(group)) for group in groups}
        if len(given["groups"]) != len(groups) and len(peaks) == 1:
            with suppress(ValueError):  # refused below
                given = _regrouped(given, len(groups))
        states = given["schedulers"]
        if len(states) != len(self.schedulers) or len(given["groups"]) != len(groups):
            raise ConfigError(
                f"the schedule that this worker copies is of {len(states)} schedulers and "
                f"{len(given['groups'])} groups of parameters, and it has {len(self.schedulers)} "
                f"and {len(groups)}; pass the same `scheduler=` and `optimizer=` on all workers"
            )
        for scheduler, state in zip(self.schedulers, states, strict=True):
            scheduler.load_state_dict(_merged(scheduler.state_dict(), state))
        for group, values in zip(groups, given["groups"], strict=True):
            for name, value in values.items():
                if isinstance(current := group.get(name), Tensor):
                    current.fill_(value)
                else:
                    group[name] = _merged(current, value)


def _regrouped(state: Any, count: int, key: str = "") -> Any:
    """Return a schedule's state for another number of groups. Raises `ValueError` if they differ.

    Libraries group one model differently: they drop empty groups, or make one for all parameters.
    """
    if isinstance(state, Mapping):
        return {name: _regrouped(part, count, name) for name, part in state.items()}
    if not isinstance(state, list):
        return state
    if key.endswith(_BY_GROUP):
        if any(part != state[0] for part in state):
            raise ValueError(f"the groups have different {key}")
        return state[:1] * count
    return [_regrouped(part, count) for part in state]


def plain_part(value: Any) -> Any:
    """Return the parts of a nested value that JSON can hold; None replaces others in a list."""
    if value is None or type(value) in (int, bool, float, str):  # it may be asked in each step
        return value
    if isinstance(value, Tensor) and value.numel() == 1:
        return value.item()
    if isinstance(value, list | tuple):
        return [plain_part(part) for part in value]
    if isinstance(value, Mapping):
        named = {key: plain_part(part) for key, part in value.items() if isinstance(key, str)}
        return {key: part for key, part in named.items() if part is not None}
    return value if is_plain(value) else None


def _merged(current: Any, given: Any) -> Any:
    """Return `current` with the values in `given`, a result of `plain_part` on another worker."""
    if isinstance(current, Mapping) and isinstance(given, Mapping):
        if not given:  # of another kind, such as the counts of `MultiStepLR`
            return current
        known = {key: part for key, part in given.items() if key in current}
        return {**current, **{key: _merged(current[key], part) for key, part in known.items()}}
    if isinstance(current, list | tuple) and isinstance(given, list) and len(current) == len(given):
        return type(current)(_merged(*pair) for pair in zip(current, given, strict=True))
    return current if given is None else given
