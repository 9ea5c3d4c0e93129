"""Lets a worker that joins or restarts continue with the run's optimizer and scheduler state.

Nothing may be pickled, and workers may group and shard their parameters differently. So optimizer
state becomes tensors that are named after their parameters, and scheduler state becomes JSON.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Protocol

import torch
from torch import Tensor, nn

from gossamer.core.files.stored_tensors import DTYPE_NAMES
from gossamer.core.tensors.host_memory import inherited
from gossamer.errors import ConfigError
from gossamer.notices import notify
from gossamer.program.ranks.commands import Form
from gossamer.program.ranks.site import (
    ALONE,
    Site,
    local_part,
    named_parameters,
    notify_of_site,
    whole_of,
)
from gossamer.program.state import rank_states
from gossamer.program.state.rank_states import is_dtensor
from gossamer.stored.programs import open_owner
from gossamer.training.optimizers.plain_values import (
    is_plain,
    with_plain_values,
    without_plain_values,
)
from gossamer.training.optimizers.state import (
    OWN,
    SCHEDULED,
    Entries,
    OptimizerState,
    is_in_group,
    layers_of,
    parameters_of,
)
from gossamer.training.optimizers.weight_points import is_ordinary, sample_of
from gossamer.training.tensor_kinds import overlapping, unusual_kind

ALIKE = 1e-3  # relative difference that rounding explains, between the states of a site's processes
# Suffixes of the keys in a scheduler's state whose lists have one value for each parameter group.
_BY_GROUP = ("groups", "_lrs", "_lr", "_lambdas", "_moms", "_momentums", "_values")


class KeepsSchedule(Protocol):
    """A learning-rate scheduler of PyTorch, or a library's wrapper of one."""

    def state_dict(self) -> dict[str, Any]:
        """Return the scheduler's state."""

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Load a state that `state_dict` has returned."""


class UserOptimizer:
    """Reads and loads the state of a user's optimizers as named tensors.

    Numbers, strings and lists of them are sent as JSON, in a tensor of their own. Each rank of a
    site has a `UserOptimizer`, and calls the same methods.

    Args:
        model: gives the names of the parameters. Optimizers number them by groups, which may differ
            between workers; only parameters that are not in the model are named by their number.
        master_weights: returns copies of the weights that other code updates, not this object.

    Raises `ConfigError` for unsupported optimizers.
    """

    steps_on_overflow = False
    """True if the optimizers' step hooks also run for a step skipped after a gradient overflow."""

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
        self._is_unsendable = False  # the state cannot be sent
        self._packages = set().union(*(state.packages for state in self._states))

    @property
    def learning_rate(self) -> Tensor | float:
        """Return the first parameter group's learning rate; 0 if the optimizer chooses its own."""
        rate = self.optimizers[0].param_groups[0].get("lr")
        return 0.0 if rate is None else rate

    def has_trained(self) -> bool:
        """Return whether any optimizer has state from earlier steps.

        State with a step count of 0, which Adagrad creates at construction, does not count.
        """
        return any(
            isinstance(state, Mapping) and state and state.get("step", 1)
            for optimizer in self.optimizers
            for state in getattr(optimizer, "state", {}).values()
        )

    def schedule_of(self, schedulers: Sequence[KeepsSchedule]) -> UserSchedule:
        """Return an object that saves and loads the state of these optimizers' LR schedulers."""
        return UserSchedule(schedulers, self)

    def stepping(self) -> Sequence[torch.optim.Optimizer]:
        """Return the optimizers to hook: their hooks run once per step and see all groups."""
        return self.optimizers

    def stepped(self) -> None:
        """Count a step, and after steps 1, 2, 4, ... search the optimizers for weight copies.

        Copies such as Lookahead's slow weights are recognised by lying near the weights, and may be
        too far from them later.
        """
        self._num_steps += 1
        if self._num_steps.bit_count() == 1:
            for points in self._points:
                points.observe()

    def mark_points(self, *, looks: bool = True) -> None:
        """Snapshot the weights before a synchronization changes them, for `move_points`.

        This concerns only optimizers that hold copies of the weights; see `WeightPoints`.

        Args:
            looks: also search for further copies, which waits for the device.
        """
        for points in self._points:
            if looks:
                points.observe()
            found = {"kinds": sorted(points.kinds)}
            points.kinds = set(self._site.broadcast(found.copy)["kinds"])
            points.mark()

    def move_points(self) -> None:
        """Shift the optimizers' copies of the weights by the weights' change since `mark_points`.

        Otherwise an optimizer such as Lookahead would pull the weights back, and undo the change.
        """
        for points in self._points:
            points.follow()

    def _values(self) -> Iterator[tuple[str, str, Any]]:
        """Yield the optimizer's class name, the name and the value of each optimizer state entry.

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
        """Return each optimizer's parameters by name, in the order in which it numbers them."""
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
        """Warn once of optimizer state that cannot be saved or sent."""
        if self._is_unsendable:
            return
        faults = [
            f"{optimizer_name} keeps {name.rpartition('.')[2]!r} as {kind}"
            for optimizer_name, name, value in self._values()
            for part in self._parts_of(value)
            if (kind := _unsendable_kind(part)) is not None
        ]
        self._is_unsendable = self._site.sum([len(faults)])[0] > 0
        if faults:
            notify(
                "optimizer_state_not_kept",
                f"{faults[0]}, which is neither an ordinary tensor nor a plain value, and cannot "
                f"be saved or sent: a worker that joins or returns begins with a fresh optimizer",
            )

    def _parts_of(self, value: Any) -> Iterable[Any]:
        """Return what is stored of a value: itself, or the contents of an unusual shard."""
        if self._site.size > 1 and is_dtensor(value) and not is_ordinary(value):
            return rank_states.shard_entries(value, self._packages).values()
        return [value]

    def state_tensors(self) -> dict[str, Tensor]:
        """Return the optimizer state as named tensors, not copied; rank 0 gets all ranks' shards.

        The result is empty if `check` has warned that the state cannot be sent.
        """
        if self._site.size > 1:
            self.check()
        if self._is_unsendable:
            return {}
        values = sorted(self._values(), key=lambda entry: entry[1])
        if self._site.size > 1 and _is_by_rank(self._site, values):
            named = {name: value for _, name, value in values}
            return rank_states.collected(self._site, named, self._packages)
        kept = {
            name: whole_of(self._site, value) if isinstance(value, Tensor) else value
            for _, name, value in values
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
        """Load optimizer state that `state_tensors` has returned; an empty mapping resets it.

        Values are written into the optimizer's existing tensors where they fit: a CUDA graph has
        their addresses, and a device may lack the room for a second state.

        Raises `ConfigError` if the state belongs to other optimizers or other parameters.

        Args:
            copy: False lets the optimizer keep the given tensors.
            forms: the name, shape and dtype of each tensor, if only rank 0 has the tensors.
        """
        trained = self._trained()
        forms = forms_of(tensors) if forms is None else forms
        if num_ranks := rank_states.num_ranks_in(name for name, _, _ in forms):
            named = self._receive_by_rank(tensors, num_ranks)
        else:
            own_forms = forms if self._site.is_leader else ()
            wholes = [(tensors[name], (tuple(shape),)) for name, shape, _ in own_forms]
            shares = zip(forms, self._site.divide(wholes), strict=True)
            named = without_plain_values(self._receive(shares, copy=copy))
        states: list[Entries] = [{} for _ in self.optimizers]
        known = set(self._named()).union(*trained)
        for name, value in named.items():
            number, owner, key = _split_name(name)
            if number >= len(states):
                raise ConfigError(
                    f"the state to restore is of {number + 1} optimizers, and `optimizer=` has "
                    f"{len(states)}; pass the same on all workers"
                )
            if owner in known and owner not in trained[number]:
                raise ConfigError(
                    f"the state to restore has {owner!r} in optimizer {number}, which does not "
                    f"train it here; pass the same to `optimizer=` on all workers, in the same "
                    f"order. {_ADD_EARLY}"
                )
            owner = open_owner(owner, known, trained[number])
            if owner in trained[number] or owner == OWN or not is_in_group(key):
                states[number].setdefault(trained[number].get(owner, owner), {})[key] = value
        self._load(states)

    def _receive(self, shares: Iterator[tuple[Form, Tensor]], *, copy: bool) -> dict[str, Tensor]:
        """Return optimizer state tensors by name, built from this rank's shard of each.

        They are sharded like their parameters, and reuse existing state tensors where these fit.
        """
        named = {}
        trained = self._trained()
        present = self._writable()
        for (name, shape, _), share in shares:
            value = share.clone() if copy else inherited(share)
            number, owner, _ = _split_name(name)
            parameter = trained[number].get(owner) if number < len(trained) else None
            sharded = self._site.hold(value, torch.Size(shape), parameter)
            named[name] = _written_to(present.get(name), sharded)
        return named

    def _receive_by_rank(self, tensors: Mapping[str, Tensor], num_ranks: int) -> dict[str, Any]:
        """Return this rank's entries of a state that each rank has saved for itself."""
        if num_ranks != self._site.size:
            notify_of_site(
                self._site,
                "optimizer_state_not_kept",
                f"the optimizer's state is divided over {num_ranks} ranks in a way of its own, "
                f"and this site has {self._site.size}, so it begins with a fresh optimizer",
            )
            return {}
        trained = self._trained()

        def parameter_of(name: str) -> Tensor | None:
            number, owner, _ = _split_name(name)
            return trained[number].get(owner) if number < len(trained) else None

        others, shards = rank_states.handed_out(self._site, tensors)
        named = {n: rank_states.like_parameter(own, parameter_of(n)) for n, own in others.items()}
        for name, shard in shards.items():
            if not is_dtensor(parameter_of(name)):
                raise ConfigError(
                    f"the state to restore has a shard of {name!r}, and its parameter is not "
                    f"sharded here; with this optimizer, shard the model alike at all sites"
                )
            named[name] = rank_states.rebuilt(shard, parameter_of(name), self._packages)
        for name, present in self._writable().items():
            if is_ordinary(named.get(name)):
                named[name] = _written_to(present, named[name])
        return named

    def _load(self, states: Sequence[Entries]) -> None:
        for state, given in zip(self._states, states, strict=True):
            with state.keeping_tensors():
                state.load(given)

    def _writable(self) -> dict[str, Tensor]:
        """Return the optimizer state tensors that are safe to overwrite in place, by name.

        These share no memory with each other, or with parameters and gradients.
        """
        found = {name: tensor for _, name, tensor in self._values() if is_ordinary(tensor)}
        weights = [weight for state in self._states for weight in state.parameters()]
        others = filter(is_ordinary, (*weights, *(weight.grad for weight in weights)))
        all_tensors = found | {str(index): tensor for index, tensor in enumerate(others)}
        local = {name: local_part(tensor) for name, tensor in all_tensors.items()}
        shared = {name for pair in overlapping(local) for name in pair}
        return {
            n: tensor for n, tensor in found.items() if not (n in shared or unusual_kind(local[n]))
        }


def _written_to(target: Tensor | None, value: Tensor) -> Tensor:
    """Copy `value` into `target` and return `target`, if shape, dtype and sharding match.

    Otherwise return `value` itself.
    """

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
    """Raise `ConfigError` for a non-optimizer, or one that shards its own state as ZeRO does."""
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


def _is_by_rank(site: Site, values: Sequence[tuple[str, str, Any]]) -> bool:
    """Return whether any rank's optimizer state differs from rank 0's, or has unusual shards.

    The ranks compare names, shapes and dtypes, and the L1 norm of samples of unsharded tensors.
    """
    tensors = {name: value for _, name, value in values if is_ordinary(value)}
    wholes = [sample_of(tensor) for tensor in tensors.values() if not hasattr(tensor, "to_local")]
    forms = repr(sorted(forms_of(tensors)))
    norm = sum(float(tensor.abs().sum()) for tensor in wholes)
    first = site.broadcast(lambda: {"forms": forms, "norm": norm})
    is_apart = math.isfinite(first["norm"]) and not math.isclose(first["norm"], norm, rel_tol=ALIKE)
    is_unusual = any(is_dtensor(value) and not is_ordinary(value) for _, _, value in values)
    return site.sum([forms != first["forms"] or is_apart or is_unusual])[0] > 0


def _contained(optimizer: torch.optim.Optimizer) -> list[torch.optim.Optimizer]:
    """Return the optimizers in a container such as torchtitan's, or else the optimizer itself.

    A container's state has its own format, and schedulers do not set its groups' learning rates.
    """
    inner = list(optimizer) if isinstance(optimizer, Iterable) else []
    is_container = inner and all(isinstance(member, torch.optim.Optimizer) for member in inner)
    return inner if is_container else [optimizer]


def groups_of(optimizers: Iterable[torch.optim.Optimizer]) -> list[dict[str, Any]]:
    """Return the parameter groups of all these optimizers, in order."""
    return [group for optimizer in optimizers for group in optimizer.param_groups]


def parameters_by_optimizer(given: Any) -> list[list[Tensor]]:
    """Return a list of parameters for each optimizer in the `optimizer=` argument.

    Objects that are not optimizers are skipped here; `UserOptimizer` rejects them.
    """
    listed = given if isinstance(given, Sequence) else [given]
    optimizers = (inner for outer in listed for inner in _contained(outer))
    return [parameters_of(inner) for inner in optimizers if hasattr(inner, "param_groups")]


def forms_of(tensors: Mapping[str, Tensor]) -> list[Form]:
    """Return the name, shape and dtype of each tensor, which all ranks need to load the tensors."""
    return [(n, list(t.shape), str(t.dtype).partition(".")[2]) for n, t in tensors.items()]


def _split_name(name: str) -> tuple[int, str, str]:
    """Split the name of an optimizer state entry into optimizer index, parameter name and key."""
    prefix, _, key = name.rpartition(".")
    number, colon, parameter = prefix.partition(":")
    if colon and number.isdecimal():
        return int(number), parameter, key
    return 0, prefix, key


class UserMoments:
    """The network thread's proxy for the state of the user's optimizers; see `KeepsMoments`.

    Only the training thread may touch the optimizers, so reads are forwarded to it, and state to
    load is held here until it takes it.

    Args:
        ask: has the training thread call `UserOptimizer.state_tensors`, and returns the result.
    """

    def __init__(self, ask: Callable[[], dict[str, Tensor]]) -> None:
        self._ask = ask
        self._given: dict[str, Tensor] | None = None  # received, and not loaded yet

    def step(self, learning_rate: float) -> None:
        """Raise `ConfigError`, as only the user's training loop may step the optimizer."""
        raise ConfigError(
            "this method steps the optimizer itself, which it cannot do in your own training loop; "
            "choose another method, or train with a recipe"
        )

    def state_tensors(self) -> dict[str, Tensor]:
        return self._ask() if self._given is None else self._given

    def load_state_tensors(self, tensors: dict[str, Tensor], *, copy: bool = True) -> None:
        """Hold optimizer state for the training thread, which loads it before its next step."""
        self._given = {n: t.clone() if copy else t for n, t in tensors.items()}

    def forms(self) -> list[Form] | None:
        """Return name, shape and dtype of each optimizer tensor waiting to be loaded, or None."""
        return None if self._given is None else forms_of(self._given)

    def taken(self) -> dict[str, Tensor]:
        """Remove and return the optimizer state that is waiting to be loaded; {} if none."""
        given = self._given
        self._given = None
        return given or {}


class UserSchedule:
    """Reads and loads the state of a user's learning-rate schedulers, and the values they set."""

    def __init__(self, schedulers: Sequence[KeepsSchedule], optimizer: UserOptimizer) -> None:
        self.schedulers = schedulers
        self._optimizers = optimizer.optimizers
        self._first_groups = set(map(id, groups_of(self._optimizers)))

    def state(self) -> dict[str, Any]:
        """Return the schedulers' states and the parameter groups' scheduled values, as JSON data.

        Values that JSON cannot hold, such as functions, are left out.
        """
        return self._state(Tensor.item)

    def has_groups_of(self, state: Mapping[str, Any]) -> bool:
        """Return whether the optimizers have got no groups since this process's own `state`."""
        return len(state["groups"]) == len(groups_of(self._optimizers))

    def snapshot(self) -> dict[str, Any]:
        """Return a `state` for this process's own `load`, without waiting to read a GPU's rates."""
        return self._state(lambda scalar: scalar.detach().reshape(()).clone())

    def _state(self, of_scalar: Callable[[Tensor], Any]) -> dict[str, Any]:
        groups = groups_of(self._optimizers)
        scheduled = [{name: group[name] for name in SCHEDULED if name in group} for group in groups]
        states = [plain_part(scheduler.state_dict(), of_scalar) for scheduler in self.schedulers]
        return {"schedulers": states, "groups": plain_part(scheduled, of_scalar)}

    def _without_newest(self, count: int) -> list[dict[str, Any]]:
        """Return `count` groups, without those that the loop has added since a state was saved."""
        groups = groups_of(self._optimizers)
        added = [group for group in groups if id(group) not in self._first_groups]
        newest = set(map(id, added[count - len(groups) :]))
        return [group for group in groups if id(group) not in newest]

    def load(self, given: Mapping[str, Any]) -> None:
        """Load scheduler states and parameter group values that another worker's `state` returned.

        Raises `ConfigError` if that worker has other schedulers or groups of parameters.
        """
        groups = groups_of(self._optimizers)
        if len(self._first_groups) <= len(given["groups"]) < len(groups):
            groups = self._without_newest(len(given["groups"]))
        peaks = {group.get("initial_lr", id(group)) for group in groups}
        if len(given["groups"]) != len(groups) and len(peaks) == 1:
            with suppress(ValueError):  # refused below
                given = _regrouped(given, len(groups))
        states = given["schedulers"]
        if len(states) != len(self.schedulers) or len(given["groups"]) != len(groups):
            raise ConfigError(
                f"the schedule to restore has {len(states)} schedulers and {len(given['groups'])} "
                f"parameter groups, and this program has {len(self.schedulers)} and "
                f"{len(groups)}; pass the same `scheduler=` and `optimizer=` on all workers"
            )
        for scheduler, state in zip(self.schedulers, states, strict=True):
            scheduler.load_state_dict(_merged(scheduler.state_dict(), state))
        for group, values in zip(groups, given["groups"], strict=True):
            for name, value in values.items():
                current = group.get(name)
                if isinstance(current, Tensor):
                    current.fill_(value)
                else:
                    group[name] = _merged(current, value)


def _regrouped(state: Any, count: int, key: str = "") -> Any:
    """Return scheduler state with its per-group lists resized to `count` parameter groups.

    Libraries group one model differently: they drop empty groups, or make one for all parameters.
    Raises `ValueError` if the groups' values are not all equal.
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


def plain_part(value: Any, of_scalar: Callable[[Tensor], Any] = Tensor.item) -> Any:
    """Return a nested value reduced to what JSON can hold, with `of_scalar` of each such tensor.

    Other values are dropped from dicts, and become None in lists.
    """
    if value is None or type(value) in (int, bool, float, str):  # fast path: runs in each step
        return value
    if isinstance(value, Tensor) and value.numel() == 1:
        return of_scalar(value)
    if isinstance(value, list | tuple):
        return [plain_part(part, of_scalar) for part in value]
    if isinstance(value, Mapping):
        named = {k: plain_part(part, of_scalar) for k, part in value.items() if isinstance(k, str)}
        return {key: part for key, part in named.items() if part is not None}
    return value if is_plain(value) else None


def _merged(current: Any, given: Any) -> Any:
    """Return the nested value `current`, updated with `given`, its JSON form on another worker.

    Values that `plain_part` dropped from `given` stay as they are in `current`.
    """
    if isinstance(current, Mapping) and isinstance(given, Mapping):
        if not given:  # its keys were no strings, as in the milestones of `MultiStepLR`
            return current
        known = {key: part for key, part in given.items() if key in current}
        return {**current, **{key: _merged(current[key], part) for key, part in known.items()}}
    if isinstance(current, list | tuple) and isinstance(given, list) and len(current) == len(given):
        return type(current)(_merged(*pair) for pair in zip(current, given, strict=True))
    return current if given is None else given
