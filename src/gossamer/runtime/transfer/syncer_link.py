"""A learner that joins or resumes should not wait for a donor, so it starts from the syncers.

It fetches what it lacks of their weights. These alone are not enough to start from: the *remainder*
is the rest of a worker's state. It has the buffers, counters, schedule and data position, but no
inner optimizer. Learners send it to the syncers at boundaries, which keep the newest for joiners
and save it with their merges.

This module has both sides of that, and a learner's other messages outside the method.
"""

import asyncio
import json
import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

import safetensors.torch
import torch
from torch import Tensor

from gossamer.comm.context import MethodState
from gossamer.comm.state import (
    ema_names,
    kept_from,
    kept_of,
    progress_of,
    set_progress,
    shared_tensors,
    state_scalars,
    tensors_by_name,
    with_tensors,
)
from gossamer.comm.transfers import QUIET_S, announced
from gossamer.decoupled.learner import LearnerState
from gossamer.decoupled.letters import LOST, Mail
from gossamer.decoupled.messages import Message, Metadata, Remainder, read_all, send
from gossamer.decoupled.shards import in_charge
from gossamer.decoupled.storage.share import SyncerShare
from gossamer.decoupled.syncer import SyncerState
from gossamer.decoupled.updates.recovery import GlobalWeights
from gossamer.errors import PeerLost, TimedOut
from gossamer.methods.base import Method, state_of
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.identity.description import check_model
from gossamer.runtime.membership.protocol import Entry, View
from gossamer.runtime.transfer.fetch import REPEAT_S, Fetcher, serve_global, step_at
from gossamer.training.replica import Replica
from gossamer.training.sharding import gathered

_WEIGHTS = ("parameters", "state.anchor")
_SMALL_BYTES = 1 << 20  # a larger remainder is sent by one learner, to be saved or for a joiner
_LOOK_EVERY_S = 0.5
_DEADLINES_AWAITED = 5  # after the last round no remainder comes any more
_TAKING = "taking the syncers' state"


class Loan(NamedTuple):
    """The origin of a state that was fetched from the syncers, from which a replay builds it again.

    Args:
        remainder: its learner, that one's generation and incarnation, and the round.
        fragments: likewise of each fragment's syncer, and the version.
    """

    remainder: Sequence[int]
    fragments: Sequence[Sequence[int]]


def remainder_of(replica: Replica, state: MethodState, *, has_ema: bool = True) -> Tensor:
    """Return a learner's state without its weights and its inner optimizer, as bytes."""
    named = tensors_by_name(replica, shared_tensors(state)) | kept_of(replica)
    left_out = {*_WEIGHTS} if has_ema else {*_WEIGHTS, *ema_names(replica)}
    tensors = {
        name: gathered(tensor).to("cpu", copy=True).contiguous()
        for name, tensor in named.items()
        if name not in left_out and not tensor.is_meta
    }
    document = {"state": state_scalars(state), "model": replica.model, "schedule": replica.schedule}
    tensors["document"] = _as_tensor(json.dumps(document | progress_of(replica)).encode())
    return _as_tensor(safetensors.torch.save(tensors))


def _read_remainder(content: Tensor, replica: Replica) -> tuple[dict[str, Tensor], dict[str, Any]]:
    """Return a remainder's tensors and plain values. Raises `ConfigError` for another model."""
    tensors = safetensors.torch.load(gathered(content).cpu().numpy().tobytes())
    document = json.loads(tensors["document"].numpy().tobytes())
    check_model(document["model"], replica.model, "the syncer", [*tensors, *_WEIGHTS])
    return tensors, document


def with_remainder(content: Tensor, replica: Replica, blank: MethodState) -> MethodState:
    """Complete a replica that has its weights, and return the state of which `blank` has them."""
    tensors, document = _read_remainder(content, replica)
    for name, target in tensors_by_name(replica, shared_tensors(blank)).items():
        if name not in _WEIGHTS and target.numel() and not target.is_meta:
            target.copy_(tensors[name])
    set_progress(replica, document)
    replica.schedule = document["schedule"] or replica.schedule
    replica.kept = kept_from(tensors, replica)
    state = with_tensors(type(blank), shared_tensors(blank), document["state"])
    if isinstance(state, LearnerState) and state.held_steps:
        state.owner = -1  # those steps were in the sender's own weights
    return state


def as_joiner(content: Tensor, replica: Replica, blank: MethodState, loan: Loan) -> MethodState:
    """Do as `with_remainder` does, for a learner that has no part in its sender's work."""
    samples = replica.samples_completed
    state = state_of(LearnerState, with_remainder(content, replica, blank))
    replica.samples_completed, replica.update_history = samples, {}
    state.owner = -1  # even if the sender was an earlier process of this learner
    state.versions = state.versions.new_tensor([version for *_, version in loan.fragments])
    return state


def _as_tensor(content: bytes) -> Tensor:
    return torch.frombuffer(bytearray(content), dtype=torch.uint8)


class NewestRemainder:
    """A syncer's copy of the furthest learner's remainder.

    Args:
        saved: the remainder in the syncer's checkpoint.
        is_lost: the syncer has lost its weights, and takes two rounds to restore them.
    """

    def __init__(self, mail: Mail, saved: Metadata | None = None, *, is_lost: bool = False) -> None:
        self._mail = mail
        self._newest = saved
        self._furthest: tuple[int, ...] = ()  # generation and round
        self._rounds_to_skip = 2 * is_lost

    def __call__(self) -> Metadata | None:
        """Read the learners' messages, and return the remainder."""
        for sent in read_all(self._mail, Remainder):
            if (position := (*sent.origin[1:2], sent.version)) > self._furthest:
                self._furthest = position
                self._rounds_to_skip -= 1
                if self._rounds_to_skip < 0:
                    self._newest = Metadata(**vars(sent))
        return self._newest


class _NotReady(Exception):
    """The syncers answer, but have not got the run's state in time."""


def syncers_of(ctx: WorkerContext, method: Method, nearest: int | None = None) -> list[int]:
    """Return the syncer from which a learner fetches each fragment; of copies, the `nearest`."""
    syncers = (nearest or in_charge(ctx, ctx.worker),) if ctx.spec.beside else ctx.owners()
    return [syncers[f.index % len(syncers)] for f in method.lent_fragments(ctx.replica.layout)]


def _ema_bytes(replica: Replica) -> int:
    return sum(map(math.prod, replica.ema_shapes.values())) * replica.parameters.dtype.itemsize


async def serve_learners(
    ctx: WorkerContext,
    method: Method,
    state: MethodState,
    remainder: NewestRemainder,
    share: SyncerShare | None = None,
) -> None:
    """Let learners fetch from a syncer, whose state may hold only a `share` of the model."""
    if isinstance(state, SyncerState):
        parts = method.lent_fragments(ctx.replica.layout)
        outside = ctx.outside_method()
        await serve_global(
            outside,
            GlobalWeights(outside, state.point, state.versions),
            [share.placed(part) if share else part for part in parts],
            remainder,
        )


@dataclass
class SyncerLink:
    """A worker's link to the syncers of its run, which may have none.

    Args:
        in_thread: runs a function with its arguments, after a text that names the work.
        remainder_bytes: the size of the remainder that the worker has last sent.
        load_anchor: writes the global weights in the worker's newest checkpoint to a replica's
            parameters, and returns their versions; None if it has no checkpoint.
        former_state: the state that this process had until it was evicted.
    """

    method: Method
    mail: Mail
    view: Callable[[], View]
    in_thread: Callable[..., Awaitable[Any]]
    remainder_bytes: int = 0
    load_anchor: Callable[[Replica], Tensor | None] = lambda replica: None
    former_state: LearnerState | None = None
    _versions: Tensor | None = None  # of the weights in the replica, between attempts to join
    _served: set[Entry] = field(default_factory=set)  # joiners; membership tests only

    def tell(self, ctx: WorkerContext, message: Message) -> None:
        """Send a message to all syncers."""
        for syncer in ctx.syncers:
            if not ctx.is_vacant(syncer):
                send(self.mail, syncer, message)

    async def send_remainder(
        self, ctx: WorkerContext, state: MethodState, entry: Entry, *, is_saved: bool
    ) -> None:
        """Give the syncers what they lack of a learner's state at a boundary."""
        syncers = self._take_recipients(ctx, is_saved=is_saved)
        if not syncers or not self.method.lent_fragments(ctx.replica.layout):
            return
        build = partial(remainder_of, has_ema=self._sends_ema(ctx))
        content = await self.in_thread("copying buffers", build, ctx.replica, state)
        self.remainder_bytes = content.numel()
        remainder = Remainder(
            step=step_at(ctx.now()),
            payload=content,
            version=state.rounds_completed,
            origin=(ctx.worker, entry.generation, entry.incarnation),
        )
        for syncer in syncers:
            if not ctx.is_vacant(syncer):
                send(self.mail, syncer, remainder)

    def _take_recipients(self, ctx: WorkerContext, *, is_saved: bool) -> Sequence[int]:
        """Return the syncers that need this learner's remainder now."""
        view = self.view()
        is_first = view.running_workers()[:1] == (ctx.worker,)
        if self._has_small_remainder(ctx):
            may_send = is_first or self.method.starts_from_syncers(ctx.num_workers)
            return ctx.syncers if may_send else ()
        if not is_first:
            return ()
        joining = {peer.worker for peer in view.peers if peer.phase == "joining"}
        joiners = {entry for entry in view.entries if entry.worker in joining}
        # Once for each joiner, as a newer remainder would replace the one that is under way.
        lenders = {entry.donor for entry in joiners - self._served}
        self._served = joiners
        return [syncer for syncer in ctx.syncers if is_saved or syncer in lenders]

    def _sends_ema(self, ctx: WorkerContext) -> bool:
        """Return whether remainders have the EMA; a large one would cost what the log saves."""
        if not self._has_log(ctx):
            return True
        return _ema_bytes(ctx.replica) <= _SMALL_BYTES / 2

    def _remainder_size(self, ctx: WorkerContext) -> int:
        buffers = ctx.replica.buffers
        ema_bytes = _ema_bytes(ctx.replica) if self._sends_ema(ctx) else 0
        return max(self.remainder_bytes, buffers.numel() * buffers.dtype.itemsize + ema_bytes)

    def _has_small_remainder(self, ctx: WorkerContext) -> bool:
        return self._remainder_size(ctx) <= _SMALL_BYTES

    async def _fetch_remainder(
        self,
        ctx: WorkerContext,
        fetcher: Fetcher,
        syncer: int,
        min_round: int = 0,
        generation: int | None = None,
    ) -> Metadata:
        with announced(ctx, "fetching the run's buffers", self._remainder_size(ctx)) as transfer:
            remainder = await fetcher.metadata(syncer, min_round, generation)
            if remainder.version != LOST:  # without its text, whose length depends on the numerics
                transfer.advance(ctx.replica.buffers.nbytes + ctx.replica.counters.nbytes)
        return remainder

    async def fetch_saved(self, ctx: WorkerContext, fetcher: Fetcher, syncer: int) -> MethodState:
        """Return the state with which the syncers resume. Raises `PeerLost`."""
        remainder = await self._fetch_remainder(ctx, fetcher, syncer)
        if remainder.version == LOST:
            raise PeerLost("the syncer no longer has a worker's state")
        origins = await self._fetch_weights(ctx, fetcher, syncer)
        state = await self._state_from(ctx, with_remainder, remainder.payload)
        if isinstance(state, LearnerState) and self._has_log(ctx):
            state.versions = state.versions.new_tensor([version for *_, version in origins])
        return state

    def _has_log(self, ctx: WorkerContext) -> bool:
        return self.method.logs_updates(ctx.num_workers)

    async def fetch_current(
        self, ctx: WorkerContext, entry: Entry, syncer: int
    ) -> tuple[MethodState, Loan] | None:
        """Return a joiner's state from running syncers, and its origin; None if they have none."""
        may_wait = self._has_log(ctx)
        may_repeat = may_wait  # after one silence, which may have been this site's own link
        while True:
            try:
                first = await self._await_syncers(ctx, entry, syncer) if may_wait else None
                if first is None or first.version < entry.round:
                    first = await self._remainder_of_round(ctx, entry, syncer)
                return await self._fetch_current(ctx, entry, syncer, first)
            except _NotReady:
                return None
            except TimedOut:
                if not may_repeat:
                    return None
                may_repeat = False
            except PeerLost:
                if not may_wait:
                    return None
                await asyncio.sleep(_LOOK_EVERY_S)

    async def _remainder_of_round(self, ctx: WorkerContext, entry: Entry, syncer: int) -> Metadata:
        """Return a remainder from the joiner's round on; of version `LOST` if none comes soon."""
        # A syncer that stays behind has not heard the learners, so its weights are old too.
        patience_s = 2 * ctx.spec.keepalive_s
        until_s = ctx.now() + patience_s
        silence_s = ctx.deadline if self._has_log(ctx) else patience_s
        fetcher = Fetcher(ctx, ctx.present_syncers, silence_s)
        # A syncer that has just resumed has only its checkpoint's remainder, of no generation.
        fetch = partial(self._fetch_remainder, ctx, fetcher, syncer, entry.round, entry.generation)
        while (remainder := await fetch()).version == LOST and ctx.now() < until_s:
            await asyncio.sleep(REPEAT_S)
        return remainder

    async def _fetch_current(
        self, ctx: WorkerContext, entry: Entry, syncer: int, first: Metadata
    ) -> tuple[MethodState, Loan] | None:
        def is_current(remainder: Metadata) -> bool:
            return LOST < remainder.version < ctx.num_rounds and self.view().early_end is None

        if not is_current(first):
            return None
        await self.in_thread(_TAKING, _read_remainder, first.payload, ctx.replica)
        fetcher = Fetcher(ctx, ctx.present_syncers, ctx.deadline)
        fragments = await self._fetch_weights(ctx, fetcher, syncer)
        next_round = first.version + 1  # the weights may have taken rounds
        newer = await self._fetch_remainder(ctx, fetcher, syncer, next_round, entry.generation)
        remainder = newer if is_current(newer) else first
        loan = Loan((*remainder.origin, remainder.version), fragments)
        return await self._state_from(ctx, as_joiner, remainder.payload, loan), loan

    async def _await_syncers(
        self, ctx: WorkerContext, entry: Entry, syncer: int
    ) -> Metadata | None:
        """Wait until the syncers are ready, as the alternative is a donor's whole state.

        They are when they have a learner's remainder, and weights as new as that learner's.
        Meanwhile this worker replays its own log.

        Return that remainder; None if no learner is left.
        """
        fetcher = Fetcher(ctx, ctx.present_syncers, ctx.deadline)
        min_round = 0 if self._has_small_remainder(ctx) else entry.round  # it comes for this joiner
        fetch = partial(self._fetch_remainder, ctx, fetcher, syncer, min_round, entry.generation)
        remainder = Metadata(step=0, version=LOST)
        began_s = ctx.now()
        unprepared = list(self.method.lent_fragments(ctx.replica.layout))
        while self.view().running_workers():
            if {syncer, *ctx.owners()}.issubset(ctx.present_syncers()):
                if remainder.version == LOST:
                    remainder = await fetch()
                if await self._have_weights_of(ctx, fetcher, remainder):
                    return remainder
            if ctx.now() > began_s + _DEADLINES_AWAITED * ctx.deadline:
                raise _NotReady
            if ctx.now() > began_s + QUIET_S:
                text = f"worker {ctx.worker} waits until the syncer has the run's state"
                ctx.warn_once("awaits syncer", f"{text}, at the end of this round")
            ctx.progress.count()  # waiting for others must not look like a hang
            if unprepared:
                weights = await self.own_weights(ctx)
                await weights.roll_forward(unprepared.pop())
            else:
                await asyncio.sleep(_LOOK_EVERY_S)
        return None

    async def _have_weights_of(
        self, ctx: WorkerContext, fetcher: Fetcher, remainder: Metadata
    ) -> bool:
        """Return whether the syncers' weights are as new as those of a remainder's learner."""
        if remainder.version == LOST:
            return False
        if remainder.version >= ctx.num_rounds:
            return True
        tensors, _ = await self.in_thread(_TAKING, _read_remainder, remainder.payload, ctx.replica)
        async with ctx.task_group() as tasks:
            owners = enumerate(syncers_of(ctx, self.method))
            versions = [tasks.start(fetcher.version(owner, p)) for p, owner in owners]
        needed = tensors["state.versions"].tolist()
        return all(v.result() >= least for v, least in zip(versions, needed, strict=True))

    async def own_weights(self, ctx: WorkerContext) -> GlobalWeights:
        """Return the global weights that this site holds, in the parameters of its replica.

        They are those in its memory, or else in its checkpoint, or else the run's first ones. Its
        update log leads on from there.
        """
        replica = ctx.replica
        count = len(self.method.lent_fragments(replica.layout))
        if self._versions is None:
            log = ctx.update_log
            has_snapshots = log is not None and all(map(log.snapshot, range(count)))
            if self.former_state is not None:
                await ctx.compute(replica.parameters.copy_, self.former_state.anchor)
                versions = list(map(self.former_state.anchor_version, range(count)))
                self._versions = self.former_state.versions.new_tensor(versions)
            elif self._has_log(ctx) and not has_snapshots:
                self._versions = await self.in_thread(_TAKING, self.load_anchor, replica)
        if self._versions is None or len(self._versions) != count:
            self._versions = torch.zeros(count, dtype=torch.int64, device="cpu")
        encoding = self.method.encoding(MethodState())
        return GlobalWeights(ctx, replica.parameters, self._versions, encoding)

    def note_start(self, state: MethodState) -> None:
        """Note the state with which the method runs, from which the worker can join again."""
        self.former_state = state if isinstance(state, LearnerState) else None
        self._versions = None

    async def _state_from(
        self, ctx: WorkerContext, build: Callable[..., MethodState], remainder: Tensor, *more: Loan
    ) -> MethodState:
        blank = await ctx.compute(self.method.init, ctx.replica)
        state: MethodState = await self.in_thread(
            _TAKING, build, remainder, ctx.replica, blank, *more
        )
        return state

    async def _fetch_weights(
        self, ctx: WorkerContext, fetcher: Fetcher, nearest: int
    ) -> list[tuple[int, ...]]:
        """Write the syncers' weights to the replica; return `Loan.fragments`."""
        weights = await self.own_weights(ctx)
        syncers = syncers_of(ctx, self.method, nearest)
        entries = list(map(self.view().entry, syncers))
        await fetcher.catch_up(weights, self.method.lent_fragments(ctx.replica.layout), syncers)
        origins = list[tuple[int, ...]]()
        for syncer, entry, version in zip(syncers, entries, weights.versions.tolist(), strict=True):
            if entry is None or entry != self.view().entry(syncer):
                raise PeerLost("a syncer has restarted")
            origins.append((syncer, entry.generation, entry.incarnation, version))
        return origins
