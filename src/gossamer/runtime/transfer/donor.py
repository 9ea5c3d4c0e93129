"""The transfer of a running worker's state to a joiner, by ordinary messages.

The coordinator names a donor and a round. If the donor learns of that after it has passed the
round's boundary, it declines at once: otherwise the round waits for the joiner, and the joiner for
its donor.

The donor sends a header (what follows, counters), then the tensors in parts, and at last a digest.
The joiner checks the header against its own model before it takes anything, and the digest before
it continues. Nothing is sent twice: state that equals the parameters at every boundary is copied
from them. `comm.manifest` says what is rounded. A site's parts are sharded, and each rank makes,
checks and decodes its own ranges of them.
"""

import asyncio
import hashlib
import json
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, fields
from functools import partial
from types import MappingProxyType
from typing import Any

import torch
from torch import Tensor

from gossamer.comm.checks import checksum
from gossamer.comm.context import Context, MethodState
from gossamer.comm.delivery import recv_until_delivered, send_until_delivered
from gossamer.comm.manifest import Item, Part, Writing, parts_of
from gossamer.comm.state import (
    below,
    kept_of,
    moments_of,
    shared_tensors,
    state_scalars,
    state_tensors,
    tensors_by_name,
    with_tensors,
)
from gossamer.comm.traffic import CONTROL, Tag
from gossamer.comm.transfers import announced
from gossamer.errors import ConfigError, EncodingError, OutOfSync, PayloadCorrupt, RunFailed
from gossamer.notices import notify
from gossamer.runtime.identity.description import check_model
from gossamer.runtime.membership.protocol import Entry, View
from gossamer.runtime.membership.spec import Moments
from gossamer.runtime.transfer.fetch import digest_of
from gossamer.training.replica import Replica

_HEADER = ("tensors", "state", "steps_completed", "learning_rate")
_AHEAD = 1  # parts that are sent before the previous one has arrived
_LARGEST_OTHER = 1 << 24  # values of a tensor that is larger than the model

PACKING_ERRORS = (
    ArithmeticError,
    AssertionError,
    AttributeError,
    ConfigError,
    EncodingError,
    LookupError,
    MemoryError,
    OSError,
    RuntimeError,
    TypeError,
    ValueError,
)
"""Errors of a state that cannot be copied. They fail the donation, and the donor trains on."""

_log = logging.getLogger(__name__)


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
    if not await _take_parts(ctx, donor, tag, parts, into=targets | others, hasher=hasher):
        return None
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


async def _take_parts(
    ctx: Context,
    donor: int,
    tag: Tag,
    parts: Sequence[Part],
    *,
    into: Mapping[str, Tensor],
    hasher: _Hasher,
) -> bool:
    """Receive a donation's parts into their tensors, and return whether all have come."""
    purpose = f"fetching the state of worker {donor}"
    with announced(ctx, purpose, sum(part.num_bytes for part in parts)) as transfer:
        for number, part in enumerate(parts, start=1):
            payload = await recv_until_delivered(ctx, donor, tag._replace(part=number))
            if payload is None:
                transfer.abandon()
                return False
            if not part.is_like(payload):
                raise PayloadCorrupt(
                    f"worker {donor} sent another {part.slices[0][0]} than it said"
                )
            await ctx.compute(hasher.add, payload)
            try:
                await ctx.compute(part.put, payload, into)
            except EncodingError as error:
                raise PayloadCorrupt(f"worker {donor}: {error}") from None
            transfer.advance(part.num_bytes)
    return True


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


def digest(tensors: Sequence[Tensor]) -> str | None:
    """Return 32 hex digits that change with the tensors' bits; None for tensors without storage.

    It hashes their checksums, which are taken where the values are, as fast as memory is read.
    """
    if any(tensor.is_meta for tensor in tensors):
        return None
    checksums = [checksum(tensor.detach().reshape(-1)) for tensor in tensors]
    return hashlib.blake2b(repr(checksums).encode(), digest_size=16).hexdigest()


class _Hasher:
    """Computes a digest of tensors that are added one by one, to compare with another worker's.

    Unlike `digest` it includes their CRCs, which also show values that have changed places.
    """

    def __init__(self) -> None:
        self._hasher = hashlib.blake2b(digest_size=16)
        self._known = True

    def add(self, tensor: Tensor) -> None:
        """Add a tensor to the digest."""
        if tensor.is_meta:
            self._known = False
            return
        self._hasher.update(digest_of(tensor).encode())

    def digest(self) -> str | None:
        """Return the digest of the tensors added so far; None if one had no storage."""
        return self._hasher.hexdigest() if self._known else None


Pack = Callable[[MethodState], Awaitable[Donation]]


def join_tag(entry: Entry) -> Tag:
    """Return the tag of one donation, from which those of its messages are made."""
    return Tag("join", entry.round, step=entry.attempt)


class Donor:
    """One worker in its role as donor.

    Args:
        worker: its index.
        pack: copies the worker's current state.
        reassign: asks the coordinator for another donor, with an entry and the reason.
    """

    def __init__(
        self, worker: int, pack: Pack, reassign: Callable[[Entry, str], Awaitable[None]]
    ) -> None:
        self._worker = worker
        self._pack = pack
        self._reassign = reassign
        self._passed = -1  # the newest boundary at which joiners were served
        self._served: set[Entry] = set()  # membership tests only
        self._tasks: dict[asyncio.Task[None], Entry] = {}

    def begin(self) -> None:
        """Start over, as the worker enters the run, perhaps at an earlier round than before."""
        self._passed = -1

    async def at_boundary(
        self, ctx: Context, state: MethodState, newest: Callable[[], View]
    ) -> None:
        """Send a copy of the state at this boundary to each joiner that is to have it.

        Args:
            newest: returns the newest view; more joiners may be assigned while the state is copied.
        """
        donation: Donation | None = None
        while due := [e for e in self._asked(newest()) if e.round == state.rounds_completed]:
            if donation is None:
                try:
                    donation = await self._pack(state)
                except PACKING_ERRORS as error:
                    reason = f"worker {self._worker} cannot copy its state: {error!r:.200}"
                    notify("donor_failed", f"{reason}; it trains on, and the joining worker waits")
                    for entry in due:
                        self._start(entry, self._decline(entry, reason))
                continue  # look again for joiners assigned meanwhile
            for entry in due:
                _log.info("sending the state of round %d to worker %d", entry.round, entry.worker)
                self._start(entry, self._donate(ctx, entry, donation))
        self._passed = state.rounds_completed
        self.on_view(newest())

    def on_view(self, view: View) -> None:
        """End the donations that a newer view has withdrawn, and decline those that are late."""
        for task, entry in self._tasks.items():
            if entry not in view.entries:
                task.cancel()
        for entry in self._asked(view):
            if entry.round <= self._passed:
                reason = f"worker {self._worker} had passed round {entry.round} already"
                self._start(entry, self._decline(entry, reason))
        self._served &= set(view.entries)

    async def finish(self) -> None:
        """Wait until all donations under way have ended."""
        if self._tasks:
            await asyncio.wait(self._tasks)

    def cancel(self) -> None:
        """Cancel all donations under way."""
        for task in self._tasks:
            task.cancel()

    def _asked(self, view: View) -> list[Entry]:
        """Return the entries of joiners that wait for this worker's state, and are not served."""
        mine = [e for e in view.entries if e.start == "donor" and e.donor == self._worker]
        joining = {peer.worker for peer in view.peers if peer.phase == "joining"} if mine else set()
        return [entry for entry in mine if entry.worker in joining and entry not in self._served]

    def _start(self, entry: Entry, work: Coroutine[Any, Any, None]) -> None:
        """Start work in the background, as the coordinator or the joiner may be out of reach."""
        self._served.add(entry)
        task = asyncio.create_task(work, name=f"donor of worker {entry.worker}")
        self._tasks = {other: served for other, served in self._tasks.items() if not other.done()}
        self._tasks[task] = entry

    async def _donate(self, ctx: Context, entry: Entry, donation: Donation) -> None:
        try:
            given = await donate(ctx, entry.worker, join_tag(entry), donation)
            reason = "cannot reach the joiner"
        except PACKING_ERRORS as error:  # in reading the temporary copy, or sending a part
            given, reason = False, f"has lost the state: {error}"
        if not given:
            await self._decline(entry, f"worker {self._worker} {reason}")

    async def _decline(self, entry: Entry, reason: str) -> None:
        with suppress(OutOfSync, RunFailed):  # the coordinator has evicted this worker, or is gone
            await self._reassign(entry, reason)
