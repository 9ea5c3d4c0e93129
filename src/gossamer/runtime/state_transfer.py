"""The transfer of a running worker's state to a joiner, by ordinary messages.

The donor sends a header (what follows, counters), then the tensors in parts, and at last a digest.
The joiner checks the header against its own model before it takes anything, and the digest before
it continues. Nothing is sent twice: state that equals the parameters at every boundary is copied
from them. `comm.manifest` says what is rounded. A site's parts are sharded, and each rank makes,
checks and decodes its own ranges of them.
"""

from __future__ import annotations

import asyncio
import hashlib
import json
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, fields
from functools import partial
from itertools import compress
from types import MappingProxyType
from typing import Any

import safetensors.torch
import torch
from torch import Tensor

from gossamer.comm.checks import checksum
from gossamer.comm.context import Context, MethodState
from gossamer.comm.delivery import recv_until_delivered, send_until_delivered
from gossamer.comm.manifest import PART_VALUES, Item, Part, Writing, parts_of
from gossamer.comm.state import (
    below,
    kept_from,
    kept_of,
    moments_of,
    shared_tensors,
    state_scalars,
    state_tensors,
    tensors_by_name,
    with_tensors,
)
from gossamer.comm.tags import Tag
from gossamer.comm.traffic import CONTROL
from gossamer.errors import ConfigError, EncodingError, OutOfSync, PayloadCorrupt
from gossamer.membership.spec import Moments
from gossamer.runtime.identity.description import check_model
from gossamer.runtime.identity.small_frozen import likely_to_differ, small_differences
from gossamer.sharding import gathered
from gossamer.sharding.crc import crc32
from gossamer.training.replica import Replica
from gossamer.utils.pieces import host_pieces

_START = Tag("start", 0)
_HEADER = ("tensors", "state", "steps_completed", "learning_rate")
_AHEAD = 1  # parts that are sent before the previous one has arrived
_LARGEST_OTHER = 1 << 24  # values of a tensor that is larger than the model


@dataclass(frozen=True)
class Donation:
    """A donor's state at a round boundary: a header, and each part with its reader."""

    header: dict[str, Any]
    parts: Sequence[tuple[Part, Callable[[], Tensor]]]


Keep = Callable[[Sequence[Callable[[], Tensor]]], Sequence[Callable[[], Tensor]]]


def in_memory(parts: Sequence[Callable[[], Tensor]]) -> list[Callable[[], Tensor]]:
    """Make all parts in memory now, and return a reader for each."""
    made = [make() for make in parts]
    return [partial(_same, part) for part in made]


def _same(part: Tensor) -> Tensor:
    return part


def pack(
    replica: Replica,
    state: MethodState,
    moments: Moments,
    *,
    rounded: Mapping[str, Writing] = MappingProxyType({}),
    keep: Keep = in_memory,
) -> Donation:
    """Return a copy of a worker's current state, for a joiner.

    Args:
        rounded: see `gossamer.methods.base.Method.rounded_for_joiners`.
        keep: makes the parts, one after the other, and returns a reader for each.
    """
    named = _sent_of(replica, state) | kept_of(replica)
    if moments == "donor":
        named |= moments_of(replica)
    items = [Item.of(name, tensor, rounded) for name, tensor in named.items()]
    users = {"model": replica.model, "schedule": replica.schedule}
    header = {
        **{name: value for name, value in users.items() if value},
        "tensors": [item.to_json() for item in items],
        "state": state_scalars(state),
        "steps_completed": replica.steps_completed,
        "learning_rate": replica.learning_rate,
    }
    parts = parts_of(items, replica.layout.numel)
    reads = keep([partial(part.of, named) for part in parts])
    return Donation(header, list(zip(parts, reads, strict=True)))


def _sent_of(replica: Replica, state: MethodState) -> dict[str, Tensor]:
    """Return the tensors of replica and method state that are sent, by their names; not copies."""
    own = shared_tensors(state)
    return tensors_by_name(
        replica, {n: t for n, t in own.items() if n not in state.equals_parameters}
    )


async def donate(ctx: Context, joiner: int, tag: Tag, donation: Donation) -> bool:
    """Send a donation, and return whether the joiner has received all of it."""
    head = _as_bytes(json.dumps(donation.header))
    if not await send_until_delivered(ctx, joiner, tag, head, CONTROL):
        return False
    hasher = _Hasher()
    leaving = deque[asyncio.Task[bool]]()
    async with ctx.task_group() as tasks:
        for number, (part, read) in enumerate(donation.parts, start=1):
            payload = await ctx.compute(read)
            await ctx.compute(hasher.add, payload)
            part_tag = tag._replace(part=number)
            sending = send_until_delivered(ctx, joiner, part_tag, payload, part.traffic)
            leaving.append(tasks.start(sending))
            if len(leaving) > _AHEAD and not await leaving.popleft():
                return False
        if not all([await sending for sending in leaving]):
            return False
    end = tag._replace(part=len(donation.parts) + 1)
    return await send_until_delivered(ctx, joiner, end, _as_bytes(hasher.digest() or ""), CONTROL)


async def accept(
    ctx: Context,
    donor: int,
    tag: Tag,
    blank: MethodState,
    moments: Moments,
    *,
    patience_s: float | None = None,
) -> MethodState | None:
    """Receive a donation into `ctx.replica`; return the method's state, or None if it is lost.

    Each part is written to its tensors when it arrives, so after an incomplete donation the replica
    must receive another.

    Args:
        blank: a state of the method's own type, as it is before the first round; its tensors say
            what is expected, and are used.
        patience_s: how long the donor may take to begin, by default the deadline.

    Raises `ConfigError` or `PayloadCorrupt` where the donor's model is another, before anything is
    written, and `PayloadCorrupt` where its tensors do not have the digest that it gives.
    """
    head = await recv_until_delivered(ctx, donor, tag, timeout=patience_s)
    if head is None:
        return None
    replica = ctx.replica
    targets = _sent_of(replica, blank)
    header, items = _read_header(head, donor)
    check_model(header.get("model"), replica.model, f"worker {donor}", [i.name for i in items])
    _check_counters(header, blank, donor, tag.round_index)
    largest = max(replica.layout.numel, replica.kept_numel_max, _LARGEST_OTHER)
    _check_items(items, targets, donor, largest=largest)
    others = {
        item.name: replica.parameters.new_empty(item.shape, dtype=item.dtype)
        for item in items
        if item.name not in targets
    }
    for item in items:
        if item.writing == "zero":
            await ctx.compute(others[item.name].zero_)
    hasher = _Hasher()
    parts = parts_of(items, replica.layout.numel)
    for number, part in enumerate(parts, start=1):
        payload = await recv_until_delivered(ctx, donor, tag._replace(part=number))
        if payload is None:
            return None
        if not part.is_like(payload):
            raise PayloadCorrupt(f"worker {donor} sent another {part.slices[0][0]} than it said")
        await ctx.compute(hasher.add, payload)
        try:
            await ctx.compute(part.put, payload, targets | others)
        except EncodingError as error:
            raise PayloadCorrupt(f"worker {donor}: {error}") from None
    end = await recv_until_delivered(ctx, donor, tag._replace(part=len(parts) + 1))
    if end is None:
        return None
    if bytes(end.tolist()) != (hasher.digest() or "").encode():
        raise PayloadCorrupt(f"the state of worker {donor} arrived with a wrong checksum")
    for name in blank.equals_parameters:
        await ctx.compute(getattr(blank, name).copy_, replica.parameters)
    replica.steps_completed = header["steps_completed"]
    replica.learning_rate = header["learning_rate"]
    replica.schedule = header.get("schedule", replica.schedule)
    replica.kept = below("kept.", others)
    if replica.optimizer is not None and moments != "keep":
        load = replica.optimizer.load_state_tensors
        await ctx.compute(load, below("moments.", others), copy=False)
    tensors = state_tensors(blank) | below("state.", others)
    state = with_tensors(type(blank), tensors, header["state"])
    if any(item.name in targets and item.writing != "exact" for item in items):
        state.note_rounded()
    return state


def _as_bytes(text: str) -> Tensor:
    """Return a text as a payload [bytes]."""
    return torch.tensor(list(text.encode()), dtype=torch.uint8, device="cpu")


def _read_header(head: Tensor, donor: int) -> tuple[dict[str, Any], list[Item]]:
    """Return the donor's header and the tensors in it.

    Raises `PayloadCorrupt` if the payload is not such a header.
    """
    try:
        given = json.loads(bytes(head.tolist()))
        header = {**given, **{name: given[name] for name in _HEADER}}
        return header, [Item.from_json(item) for item in header["tensors"]]
    except (KeyError, TypeError, ValueError) as error:
        raise PayloadCorrupt(f"worker {donor} has sent no header of a state: {error!r}") from None


def _check_counters(
    header: Mapping[str, Any], blank: MethodState, donor: int, round_index: int
) -> None:
    """Raise `PayloadCorrupt` unless a header is of this method, and of the round that is due."""
    state = header["state"]
    steps = header["steps_completed"]
    if not isinstance(state, dict) or not state.keys() <= {f.name for f in fields(blank)}:
        raise PayloadCorrupt(f"worker {donor} has a state of another method")
    completed = state.get("rounds_completed")
    if completed != round_index or not isinstance(steps, int) or steps < 0:
        raise PayloadCorrupt(
            f"the state before round {round_index} was due from worker {donor}; it sent that of "
            f"round {completed!r:.20} and step {steps!r:.20}"
        )


def _check_items(
    items: Sequence[Item], targets: Mapping[str, Tensor], donor: int, *, largest: int
) -> None:
    """Raise `PayloadCorrupt` if a header describes another model than `targets`."""
    known = {i.name: i for i in items if i.name not in targets or i.writing != "zero"}
    for name, target in targets.items():
        item = known.get(name)
        if item is None or (item.shape, item.dtype) != (tuple(target.shape), target.dtype):
            raise PayloadCorrupt(f"worker {donor} has another {name}: not of this model")
    if len(known) < len(items) or any(i.numel > largest and i.name not in targets for i in items):
        raise PayloadCorrupt(f"worker {donor} has a state that is larger than its model")


KeepFrozen = Callable[[Sequence[str]], Awaitable[None]]
"""Adds the frozen parameters of these names to `Replica.kept`, now and from now on."""


async def share_start(
    ctx: Context, workers: Sequence[int], keep_frozen: KeepFrozen | None = None
) -> None:
    """Give all `workers` of the first round the first one's parameters and buffers.

    A seed is not enough: other versions of a library draw other weights from it. The first worker
    sends a description of its model and a digest of each vector, and a vector only to workers whose
    own differs. With `keep_frozen` it also sends small frozen parameters that differ; see
    `identity.small_frozen`. Both sides then keep these, for checkpoints and joiners.

    Raises `OutOfSync` where nothing comes, and `ConfigError` where the models differ.
    """
    replica = ctx.replica
    first = workers[0]
    tensors = [t for t in (replica.parameters, replica.buffers, replica.counters) if t.numel()]
    own = []
    for tensor in tensors:
        hasher = _Hasher()
        await ctx.compute(hasher.add, tensor)
        own.append(hasher.digest())
    if ctx.worker != first:
        await _ask_for_start(ctx, first, tensors, own, takes_frozen=keep_frozen is not None)
        return
    is_alone = len(workers) == 1
    if is_alone and keep_frozen is not None:
        await keep_frozen(likely_to_differ(replica.model, replica.layout.numel))
    head = _as_bytes(json.dumps({"model": replica.model, "digest": own}))
    async with ctx.task_group() as tasks:  # nobody trains on them before it ends
        for peer in workers[1:]:
            tasks.start(_give_start(ctx, peer, head, tensors, keep_frozen))


async def _ask_for_start(
    ctx: Context,
    first: int,
    tensors: Sequence[Tensor],
    digests: Sequence[str | None],
    *,
    takes_frozen: bool,
) -> None:
    """Compare this worker's initial values with the first worker's, and fetch those that differ.

    The answer has a flag for each vector, and then the names of the wanted frozen parameters.
    """
    replica = ctx.replica
    received = await recv_until_delivered(ctx, first, _START)
    if received is None:
        raise _no_start(first)
    try:
        given = json.loads(bytes(received.tolist()))
        model = given["model"]
        theirs = list(given["digest"])
    except (KeyError, TypeError, ValueError) as error:
        raise PayloadCorrupt(f"worker {first} has sent no initial weights: {error!r}") from None
    wants = [False] * len(digests)
    frozen: list[str] = []
    try:
        small = []
        if takes_frozen:
            small = small_differences(model, replica.model, replica.layout.numel)
        check_model(model, replica.model, f"worker {first}", small)
        wants = [[each] != theirs[i : i + 1] for i, each in enumerate(digests)]
        frozen = small
    finally:  # the first worker does not wait for one that is refused
        names = "\n".join(frozen).encode()
        answer = torch.tensor([*wants, *names], dtype=torch.uint8, device="cpu")
        await send_until_delivered(ctx, first, _START._replace(phase=1), answer, CONTROL)
    for part, piece in enumerate(_wanted_pieces(tensors, wants)):
        await _take_start(ctx, first, part, piece)
    if frozen:
        await _take_frozen(ctx, first, frozen)


def _wanted_pieces(tensors: Sequence[Tensor], wants: Sequence[int]) -> list[Tensor]:
    return [piece for tensor in compress(tensors, wants) for piece in _pieces(tensor)]


async def _give_start(
    ctx: Context, peer: int, head: Tensor, tensors: Sequence[Tensor], keep_frozen: KeepFrozen | None
) -> None:
    """Send a peer the header of the initial values, and those that it asks for."""
    if not await send_until_delivered(ctx, peer, _START, head, CONTROL):
        return
    received = await recv_until_delivered(ctx, peer, _START._replace(phase=1))
    if received is None or not received.any():
        return
    answer = received.reshape(-1).to(torch.uint8).tolist()
    for part, piece in enumerate(_wanted_pieces(tensors, answer)):
        if not await send_until_delivered(ctx, peer, _START._replace(phase=2, part=part), piece):
            return
    frozen = bytes(answer[len(tensors) :]).decode(errors="replace").splitlines()
    if frozen and keep_frozen is not None:
        await keep_frozen(frozen)
        payload = await ctx.compute(_kept_as_bytes, ctx.replica, frozen)
        await send_until_delivered(ctx, peer, _START._replace(phase=3), payload)


def _kept_as_bytes(replica: Replica, names: Sequence[str]) -> Tensor:
    """Return some of a replica's kept tensors as a payload, in the safetensors format."""
    chosen = {
        name: gathered(tensor).to("cpu", copy=True).contiguous()
        for name, tensor in replica.kept.items()
        if name in names
    }
    return torch.frombuffer(bytearray(safetensors.torch.save(chosen)), dtype=torch.uint8)


async def _take_frozen(ctx: Context, first: int, names: Sequence[str]) -> None:
    """Receive the first worker's frozen parameters of these names into `Replica.kept`."""
    replica = ctx.replica
    received = await recv_until_delivered(ctx, first, _START._replace(phase=3))
    if received is None:
        raise _no_start(first)

    def take() -> None:
        try:
            sent = safetensors.torch.load(gathered(received).cpu().numpy().tobytes())
        except safetensors.SafetensorError as error:
            raise PayloadCorrupt(f"worker {first} has sent no frozen weights: {error}") from None
        if missing := [name for name in names if name not in sent]:
            raise ConfigError(
                f"worker {first} has another model: it cannot send its frozen {missing[0]!r}, "
                f"which differs; set the same seed at all sites before building the model"
            )
        replica.kept = kept_from({f"kept.{name}": sent[name] for name in names}, replica)

    await ctx.compute(take)


async def _take_start(ctx: Context, first: int, part: int, tensor: Tensor) -> None:
    received = await recv_until_delivered(ctx, first, _START._replace(phase=2, part=part))
    if received is None:
        raise _no_start(first)
    if received.shape != tensor.shape or received.dtype != tensor.dtype:
        raise ConfigError(
            f"worker {first} has a model with {received.numel()} values of {received.dtype} where "
            f"this one has {tensor.numel()} of {tensor.dtype}; all workers must build the same "
            f"model"
        )
    await ctx.compute(tensor.copy_, received)


def _no_start(first: int) -> OutOfSync:
    return OutOfSync(f"the initial weights did not come from worker {first}")


def digest(tensors: Sequence[Tensor]) -> str | None:
    """Return the tensors' blake2b digest in 32 hex digits; None for tensors without storage."""
    if any(tensor.is_meta for tensor in tensors):
        return None
    hasher = hashlib.blake2b(digest_size=16)
    for tensor in tensors:
        for piece in _pieces(tensor):
            for data in host_pieces(gathered(piece)):
                hasher.update(data)
    return hasher.hexdigest()


def _pieces(tensor: Tensor) -> list[Tensor]:
    """Return flat slices of a tensor, of which any process has room for one."""
    flat = tensor.detach().reshape(-1)
    return [flat[start : start + PART_VALUES] for start in range(0, len(flat), PART_VALUES)]


class _Hasher:
    """Computes a digest of tensors that are added one by one, to compare with another worker's.

    Unlike `digest` it consists of checksums, which the ranks of a site compute on their own ranges.
    """

    def __init__(self) -> None:
        self._hasher = hashlib.blake2b(digest_size=16)
        self._known = True

    def add(self, tensor: Tensor) -> None:
        """Add a tensor to the digest."""
        if tensor.is_meta:
            self._known = False
            return
        self._hasher.update(f"{crc32(tensor):08x}{checksum(tensor):016x}".encode())

    def digest(self) -> str | None:
        """Return the digest of the tensors added so far; None if one had no storage."""
        return self._hasher.hexdigest() if self._known else None
