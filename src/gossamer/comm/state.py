"""A method's state as named tensors and plain values: for checkpoints and for joiners."""

import dataclasses
from collections.abc import Iterable, Mapping
from typing import Any

import torch
from torch import Tensor

from gossamer.comm.context import MethodState
from gossamer.core.files.run_files import EMA_STEPS
from gossamer.core.files.stored_tensors import DTYPE_NAMES
from gossamer.core.tensors.host_memory import has_loop, private
from gossamer.errors import ConfigError
from gossamer.stored.states import open_progress
from gossamer.training.devices import to_device
from gossamer.training.replica import Replica
from gossamer.training.sharding import LocalShard, ShardedTensor, ShardGroup, on_ranks, posted
from gossamer.training.sharding.group import uses_device

PROGRESS = (
    "steps_completed",
    "samples_completed",
    "learning_rate",
    "update_history",
    "recent_steps",
)
_OWN = "residuals"  # of each worker alone: no donor gives them


def state_tensors(state: MethodState) -> dict[str, Tensor]:
    """Return all tensors of a state by name, those of the worker alone last; not copies."""
    own = {f"{_OWN}.{name}": residual for name, residual in state.residuals.items()}
    return shared_tensors(state) | own


def keep_private(state: MethodState) -> None:
    """Keep a state's tensors out of forks, however they were allocated; see `private`."""
    for tensor in state_tensors(state).values() if has_loop() else ():
        private(tensor)


def shared_tensors(state: MethodState) -> dict[str, Tensor]:
    """Return the tensors that a donor hands to a joiner: the fields, in order; not copies."""
    return {name: value for name, value in _fields(state).items() if isinstance(value, Tensor)}


def state_scalars(state: MethodState) -> dict[str, Any]:
    """Return the plain values in copies, as the worker continues before they are written.

    Raises `ConfigError` for a value that a checkpoint would not give back as it was.
    """
    plain = {name: v for name, v in _fields(state).items() if not isinstance(v, Tensor)}
    for name, value in plain.items():
        try:
            plain[name] = _plain_copy(value)
        except TypeError:
            raise ConfigError(
                f"{type(state).__name__}.{name}: a state has tensors, numbers and texts, and lists "
                f"and dicts (with texts as keys) of numbers and texts; got {value!r:.80}"
            ) from None
    return plain


def _plain_copy(value: object) -> object:
    """Return a deep copy. Raises `TypeError` unless JSON gives back the value as it was."""
    if value is None or isinstance(value, (int, float, str)):
        return value
    if isinstance(value, list):
        return [_plain_copy(item) for item in value]
    if isinstance(value, dict) and all(isinstance(key, str) for key in value):
        return {key: _plain_copy(item) for key, item in value.items()}
    raise TypeError


def check_state(state: object, replica: Replica) -> MethodState:
    """Return a method's state at a boundary.

    Raises `ConfigError` where it is none, cannot be saved, or changes with the replica.
    """
    if not isinstance(state, MethodState):
        raise ConfigError(f"the method's `init`: a MethodState has to be returned; got {state!r}")
    state_scalars(state)
    own = {_memory_of(tensor) for tensor in tensors_by_name(replica, {}).values()}
    for name, tensor in state_tensors(state).items():
        if tensor.dtype not in DTYPE_NAMES or tensor.layout is not torch.strided:
            raise ConfigError(
                f"{type(state).__name__}.{name}: a tensor of {tensor.dtype} ({tensor.layout}) can "
                f"be neither saved nor sent to a joiner; keep a dense one of a usual type"
            )
        if _memory_of(tensor) in own:
            raise ConfigError(
                f"{type(state).__name__}.{name} is the replica's own memory, and would change "
                f"whenever the worker trains; give the state a copy, with .clone()"
            )
    return state


def _memory_of(tensor: Tensor) -> int:
    """Return a number that is the same for all views of a tensor."""
    if isinstance(tensor, ShardedTensor):
        return tensor.reference[0]
    return int(tensor.untyped_storage()._cdata)


def _fields(state: MethodState) -> dict[str, Any]:
    shared = (f for f in dataclasses.fields(state) if f.name != _OWN)
    values = ((f, getattr(state, f.name)) for f in shared)
    return {
        f.name: v for f, v in values if "optional" not in f.metadata or isinstance(v, Tensor) or v
    }


def with_tensors[S: MethodState](
    kind: type[S], tensors: dict[str, Tensor], scalars: dict[str, Any]
) -> S:
    """Return a state of `kind` from what `state_tensors` and `state_scalars` gave."""
    fields: dict[str, Any] = {n: t for n, t in tensors.items() if not n.startswith(f"{_OWN}.")}
    own = {n.removeprefix(f"{_OWN}."): t for n, t in tensors.items() if n not in fields}
    return kind(**fields, **scalars, residuals=own)


def make_room(state: MethodState, learners: Iterable[int]) -> None:
    """Give a syncer's state a column for each of these learners."""
    num_columns = max(learners, default=-1) + 1
    for name in state.by_learner:
        columns: Tensor = getattr(state, name)
        if (missing := num_columns - columns.shape[-1]) > 0:
            more = columns.new_zeros(*columns.shape[:-1], missing)
            setattr(state, name, torch.cat([columns, more], dim=-1))


def settle(state: MethodState, replica: Replica) -> None:
    """Move a state's tensors to the replica's device: after a resume, a join or the replica's move.

    Integers are a method's counters, which it reads one by one, and stay in host memory.
    """
    for name, value in _fields(state).items():
        if isinstance(value, Tensor) and value.is_floating_point():
            setattr(state, name, beside_parameters(value, replica))
    for name, residual in state.residuals.items():
        state.residuals[name] = beside_parameters(residual, replica)


def beside_parameters(tensor: Tensor, replica: Replica) -> Tensor:
    """Return a tensor on the device of the replica's parameters; not copied if it is there."""
    if not isinstance(tensor, ShardedTensor):
        return to_device(tensor, replica.parameters.device)
    if tensor.is_in_host_memory and tensor.group.device.type != "cpu":
        return posted(tensor.group, shard_to_device, tensor).view(tensor.shape)
    return tensor


@on_ranks
@uses_device
def shard_to_device(group: ShardGroup, shard: LocalShard) -> LocalShard:
    """Return a rank's part of a tensor on that rank's device."""
    return LocalShard(shard.placement, to_device(shard.local, group.device))


def tensors_by_name(replica: Replica, tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return a replica's tensors, and those of a method's state, by their names; not copies."""
    return {
        "parameters": replica.parameters,
        "buffers": replica.buffers,
        "counters": replica.counters,
        **{f"state.{name}": tensor for name, tensor in tensors.items()},
    }


def moments_of(replica: Replica) -> dict[str, Tensor]:
    """Return the inner optimizer's tensors in the order of their names; not copies.

    One that was loaded from a file holds them in another order than one that has made them itself.
    """
    if replica.optimizer is None:
        return {}
    own = replica.optimizer.state_tensors()
    return {f"moments.{name}": own[name] for name in sorted(own)}


def kept_from(tensors: Mapping[str, Tensor], replica: Replica) -> dict[str, Tensor]:
    """Return copies of the `kept_of` among a state's tensors, held as the replica's vector is."""
    return {
        name: replica.parameters.new_empty(tensor.shape, dtype=tensor.dtype).copy_(tensor)
        for name, tensor in below("kept.", tensors).items()
    }


def kept_of(replica: Replica) -> dict[str, Tensor]:
    """Return the tensors of `Replica.kept` by their names in a state; not copies."""
    return {f"kept.{name}": tensor for name, tensor in replica.kept.items()}


def ema_names(replica: Replica) -> list[str]:
    """Return the names in a state of a program's EMAs, and of their count of updates."""
    return [f"kept.{name}" for name in (*replica.ema_shapes, EMA_STEPS)]


def below(prefix: str, named: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return the tensors whose names begin with a prefix, without it."""
    return {n.removeprefix(prefix): named[n] for n in named if n.startswith(prefix)}


def progress_of(replica: Replica) -> dict[str, Any]:
    """Return a replica's steps, samples, learning rate and histories, as plain values."""
    return {name: getattr(replica, name) for name in PROGRESS}


def set_progress(replica: Replica, saved: Mapping[str, Any]) -> None:
    """Restore a replica's progress from the result of `progress_of`."""
    saved = open_progress(saved)
    for name in PROGRESS:
        setattr(replica, name, saved[name])


def put_back(replica: Replica, tensors: Mapping[str, Tensor], progress: Mapping[str, Any]) -> None:
    """Give a replica copies of its tensors and optimizer state, by name, and its progress."""
    for name, tensor in tensors_by_name(replica, {}).items():
        tensor.copy_(tensors[name])
    set_progress(replica, progress)
    if replica.optimizer is not None:
        replica.optimizer.load_state_tensors(below("moments.", tensors))
