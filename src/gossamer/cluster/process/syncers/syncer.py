"""Asynchronous methods need a server that holds the global weights and merges workers' updates.

That server is the *syncer*, and its workers are *learners*. Its process runs until they have ended.
It is not a member of rounds. It saves a checkpoint for each round that its learners save, and when
it exits; after a restart it continues from there (`syncer_saving`). A syncer that has lost its
files restores its weights from a learner (`MethodState.note_lost`). One that was killed before it
had saved anything starts from the seed.

A syncer holds only its share of the model (`Method.syncer_share`). With a recipe it builds the
whole model to get its initial weights, and frees the model before it merges. Unless all processes
have built bit-identical models, it takes a learner's weights instead.

Where fragments move, its vectors span the model, and take memory only for those that it has.
"""

import asyncio
import gc
import math
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from itertools import compress
from pathlib import Path
from typing import Any

from torch import nn

from gossamer.cluster.bucket.home import Home
from gossamer.cluster.bucket.remote import SyncerCopies
from gossamer.cluster.checkpoints.checkpoint import REMAINDER_STEM, SMALL_BYTES, Snapshot
from gossamer.cluster.checkpoints.syncer import Remainder, SyncerCheckpoints, SyncerRounds
from gossamer.cluster.coordinator import client
from gossamer.cluster.job import StepEngine, SyncerWork
from gossamer.cluster.model.results import write_summary
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.net.keepalive import grown
from gossamer.cluster.process.base import Events, Process, silent
from gossamer.cluster.process.saving.shutdown import MERGE_SHARE
from gossamer.cluster.process.syncers.syncer_model import (
    NoModel,
    blank_replica,
    check_room,
    copy_share,
    room_for_fragments,
)
from gossamer.cluster.process.syncers.syncer_saving import MergeSaver
from gossamer.cluster.progress_lines import ProgressPoint, position_of
from gossamer.comm.context import MethodState
from gossamer.comm.state import settle, state_tensors
from gossamer.comm.tasks import in_background, uninterrupted
from gossamer.core.files.checkpoint_folders import Damaged
from gossamer.core.files.run_files import syncer_folder
from gossamer.core.process.cgroups import usable_cores
from gossamer.core.process.cores import granted_cores, use_share_of_cores
from gossamer.core.process.signals import grace_period_s
from gossamer.decoupled.messages import Metadata, RoundPassed, Stopping, read, read_all
from gossamer.decoupled.storage.pending_weights import PendingWeights
from gossamer.decoupled.storage.share import SyncerShare
from gossamer.decoupled.syncer import SyncerState
from gossamer.errors import ConfigError, OutOfSync, RunFailed, TooLate
from gossamer.events import Back, Merged, ProcessTotals
from gossamer.methods.base import state_of
from gossamer.notices import notify
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.host_budget import Needs, log_bytes
from gossamer.runtime.identity.description import (
    check_model,
    describe_layout,
    describe_task,
    start_digest,
)
from gossamer.runtime.membership.ownership import repeated
from gossamer.runtime.membership.protocol import ProgressReport, Status
from gossamer.runtime.membership.records import Offer
from gossamer.runtime.memory import free_host_bytes
from gossamer.runtime.transfer.donor import digest
from gossamer.runtime.transfer.syncer_link import NewestRemainder, serve_learners
from gossamer.runtime.transfer.syncer_start import SyncerStart
from gossamer.training.layout import ParameterLayout, length_of
from gossamer.training.replica import Replica

EVENT_EVERY_S = 1.0  # the shortest time between two events with its totals
_NOTICE_S = 1.5  # the time for learners that got the same signal to say so, on idle links
_POLL_S = 0.01
_MEMORY_EVERY_S = 60.0
_HELD = "held"  # in a checkpoint's document; see `Saving`


class SyncerProcess(Process):
    """The process of a syncer: a server that merges the workers' updates into the global weights.

    Args:
        job: the training job; must equal the coordinator's.
        folder: a path or URL for checkpoints; "{run}" in it stands for the start of the run's id.
        index: which of the syncers, from 0.
        events: called with each event, as (kind, fields).

    Raises `ConfigError` if the method has no such syncer, or if its share of the model does not fit
    in memory.
    """

    role = "syncer"
    finished = "the workers have ended"

    _checkpoints: SyncerCheckpoints
    _remainder: NewestRemainder
    _at_url: SyncerCopies | None = None
    _has_entered = False
    _saves_next_merge = False  # so that a restart finds a checkpoint
    _merges = 0  # the number of its last merge
    _is_unsaved = False  # its last merge was sent without being saved
    _is_ending = False  # its method is to end after the merge under way
    _share: SyncerShare | None = None  # its part of the model; None: it holds a whole replica
    _budgeted: tuple[bool, ...] = ()  # the fragments for which its host's budget has room
    _room: int | None = None  # see `Saving`
    _model: nn.Module | None = None  # a recipe's model, until its initial weights are copied

    _run_position: ProgressPoint | None = None
    _outliving: asyncio.Task[None] | None = None  # waits for its learners after a signal

    def __init__(
        self,
        job: SyncerWork,
        link: ProcessLink,
        *,
        folder: Path | str,
        index: int = 0,
        events: Events = silent,
    ) -> None:
        count = job.method.num_syncers
        if not 0 <= index < count:
            raise ConfigError(
                f"{job.method.name} has {count} syncers (from 0), there is no syncer {index}"
            )
        self.index = index
        job = job.on_host()
        self._build_evaluator = job.build_evaluator
        super().__init__(job, link, events)
        self._arithmetic.submit(use_share_of_cores, granted_cores())
        self._intervals: dict[int, int] = {}  # by learner: its own `checkpoint_every`, or 0
        self._home = Home.of(folder)
        self.peer_id = job.training.workers + index
        self._last_event_s = -math.inf
        self._pending = PendingWeights()

    def _build(self) -> tuple[StepEngine, Replica]:
        free = free_host_bytes()
        evaluator = self._build_evaluator()
        if evaluator is not None:
            replica = self._take_share(evaluator.layout, free)
            if replica is not None:
                self._model = evaluator.model
                self._start_digest = start_digest(evaluator, describe_task(evaluator))
                return NoModel(), replica
            del evaluator
        return super()._build()

    def _take_share(self, layout: ParameterLayout, free: int | None) -> Replica | None:
        """Determine this syncer's share of the model, and return a placeholder replica of its size.

        Returns None if the method does not divide the model among syncers. Raises `ConfigError` if
        the share does not fit into `free` bytes.
        """
        method = self.job.method
        num_workers = self.job.training.workers
        if method.moves_fragments:
            self._share = SyncerShare.whole(layout.numel)
            if self._room is None:
                self._room = room_for_fragments(method, layout, num_workers, free)
        else:
            check_room(method, layout, self.index, num_workers, free)
            self._share = method.syncer_share(layout, self.index)
        if self._share is None:
            return None
        return blank_replica(layout, self._share.numel)

    def stop(self) -> None:
        """Stop the syncer soon, and emit an event with its totals, which a resumed run adds to."""
        is_first = not self.stopped
        super().stop()
        if is_first and self._in_method:
            self._events("stopped", dict(self.totals()))

    def end_within(self, grace_s: float, stop: Callable[[], None]) -> None:
        # Learners count on it from its admission, while it still fetches or loads its weights.
        is_admitted = self._view is not None and self.peer_id in self._view.running_syncers()
        if not (self._in_method or is_admitted):
            stop()
        elif self._outliving is None:
            self._outliving = asyncio.create_task(self._outlive_learners(grace_s, stop))

    async def _outlive_learners(self, grace_s: float, stop: Callable[[], None]) -> None:
        """After a signal, keep merging until workers that are also stopping have had a last merge.

        Then, or when most of the grace period has passed, call `stop`.
        """
        began_s = time.monotonic()
        stopping = dict[int, int | None]()
        while (waited_s := time.monotonic() - began_s) < MERGE_SHARE * grace_s:
            learners = [
                p for p in self._newest_view().peers if (p.role, p.phase) == ("worker", "running")
            ]
            stopping |= {m.sender: m.incarnation for m in read_all(self._transport, Stopping)}
            is_needed = any(stopping.get(p.worker) == p.incarnation for p in learners)
            unheard = [p.worker for p in learners if p.worker not in stopping]
            may_be_needed = bool(unheard) and waited_s < grown(_NOTICE_S)
            is_blind = not self._client.connected and waited_s > grace_period_s()
            if is_blind or not (is_needed or may_be_needed):
                break
            await asyncio.sleep(_POLL_S)
        stop()

    def _take_peer_id(self, status: Status) -> None:
        name = syncer_folder(Path(), self.index).name
        root = self._use_folder(self._home, name, stem=SyncerRounds.stem)
        self._checkpoints = SyncerCheckpoints(root, self.run_id)
        fetch = None if self._folder.copies is None else self._folder.copies.fetch
        self._rounds = SyncerRounds(self._checkpoints, fetch)
        self._saver = MergeSaver(
            self._rounds,
            self._snapshot,
            self._write,
            in_thread=self._in_thread,
            on_kept=self._on_kept,
        )
        self._others_train = status.phase == "running"
        if self._folder.copies is not None:
            syncer_home = self._home.below(name, run_id=self.run_id)
            self._at_url = SyncerCopies(syncer_home, self._rounds, self._folder.copies)
        self._folder.checkpoints = self._checkpoints
        self._folder.retain(self._rounds, self._client, self._emit)
        self._saver.disk = self._folder.disk
        self._folder.journal = self._new_journal(root)

    def _offer(self) -> Offer:
        self._checkpoints.sweep()
        if self._at_url is not None:
            self._at_url.bring_back(others_train=self._others_train)
        self._rounds.numbers()  # reads them, for the reports
        self._load_remainder()
        labels = self._checkpoints.labels()
        self._tell(held=tuple(labels[max(labels)].get(_HELD, ())) if labels else (), room=None)
        return self._checkpoints.offer()

    def _tell(self, **fields: object) -> None:
        """Change fields of the `Saving` that the coordinator gets with each report."""
        self._client.saving = self._client.saving.model_copy(update=fields)

    def _held(self, state: MethodState) -> tuple[bool, ...]:
        """Return `Saving.held`."""
        return state_of(SyncerState, state).held() if self.job.method.moves_fragments else ()

    def _held_slices(self, state: MethodState) -> list[slice]:
        fragments = self.job.method.lent_fragments(self._replica.layout)
        return [piece for part in compress(fragments, self._held(state)) for piece in part.slices]

    async def _watch_memory(self, state: MethodState) -> None:
        """Keep `_room` up to date, as the worker beside this syncer takes more memory later."""
        layout = self._replica.layout
        while True:
            await asyncio.sleep(_MEMORY_EVERY_S)
            if self._room is not None and (free := free_host_bytes()) is not None:
                free += length_of(self._held_slices(state)) * layout.dtype.itemsize
                room = room_for_fragments(self.job.method, layout, self.job.training.workers, free)
                self._room = max(room, min(self._room, sum(self._held(state))))

    def _load_remainder(self) -> None:
        """Load the saved non-weight state of a worker, and tell the coordinator its round."""
        self._checkpoints.load_remainder()
        remainder = self._checkpoints.remainder
        self._tell(learner_round=0 if remainder is None else remainder.round)

    def _note_remainder(self) -> None:
        """Stage the latest non-weight state from a worker for this syncer's next checkpoint.

        That *remainder* has the buffers, counters, schedule and data position. The coordinator is
        told its round.
        """
        newest = self._remainder()
        if newest is not None and newest.origin and not self._pending:
            file = f"{REMAINDER_STEM}{newest.step}.safetensors"
            if self._checkpoints.remainder is None or self._checkpoints.remainder.file != file:
                self._checkpoints.remainder = Remainder(newest.version, file, newest.payload)
                self._tell(learner_round=newest.version)

    async def _watch_mail(self, state: MethodState) -> None:
        seen = 0
        while True:
            held = self._held(state)
            saving = self._client.saving
            if held and (held, self._room) != (saving.held, saving.room):
                self._tell(held=held, room=self._room)
            if held and not any(held):  # a later merge must not be kept for these rounds
                self._note_rounds()
                self._rounds.take_due()
            seen = await self._transport.mail(seen)
            self._note_remainder()

    async def _leave_folder(self) -> None:
        if self._at_url is not None and self._has_entered:  # a refused one leaves the URL alone
            await self._at_url.finish(
                self._newest_view().rollbacks_until(self._checkpoints.generation)
            )
            self._folder.copies = None
        await super()._leave_folder()

    def _works_without_coordinator(self) -> bool:
        """Return whether the syncer can go on without the coordinator: while messages arrive.

        If none do, the workers may have ended.
        """
        quiet_s = time.monotonic() - self._transport.letter_inbox.arrived_at_s
        return super()._works_without_coordinator() and quiet_s < client.AWAY_PATIENCE_S

    async def _report(self) -> None:
        """Report periodically to the coordinator; waiting for workers counts as progress."""
        progress = self.progress
        cores = usable_cores()
        while True:
            await asyncio.sleep(self._report_every_s)
            if progress.is_waiting:
                progress.counter += 1
            report = ProgressReport(
                round_started=-1,
                rounds_completed=progress.rounds_completed,
                progress=progress.counter,
                busy=progress.busy_with(),
                bytes_sent=progress.ledger.total(),
                ages=progress.ages(),
                transfer=progress.transfer(),
                effort=self._effort(),
                arithmetic=progress.arithmetic(cores=cores),
                saves_at_signal=self._is_unsaved or self._is_large,
                platform=self._platform,
                gpus=self._gpus,
                **self._rates.for_report(),
            )
            if self._folder.copies is not None:
                self._tell(upload_s=self._folder.copies.upload_s)
            await self._send(report)
            if self.show_progress is not None and self._client.connected:
                with suppress(TimeoutError):  # the next report must not wait for it
                    async with asyncio.timeout(self._report_every_s):
                        self._run_position = position_of(await self._client.status())

    def _position(self) -> ProgressPoint | None:
        """Return the whole run's progress for the console; a syncer has no steps or loss."""
        return self._run_position if self.summary is None else None

    async def _idle(self) -> None:
        # Done before rejoining, as messages that come later are for the method's next run.
        self._transport.begin_letters()
        await super()._idle()

    async def _new_state(self) -> MethodState:
        init = partial(self.job.method.init_syncer, self._replica, self.job.training.workers)
        return await self._in_thread("making its first state", init)

    async def _first_state(self, *, needs_values: bool) -> MethodState:
        """Return the syncer's initial state, before any merge.

        Raises `TooLate` if the run ends first.

        Args:
            needs_values: fill in the initial weights; False if a checkpoint will overwrite them.
        """
        if not self._newest_view().has_one_start and self._entered.start == "seed":
            return await self._state_of_learners()
        if not needs_values:
            await self._in_thread("freeing the model", self._free_model)
        state = await self._new_state()
        if needs_values and self._share is not None:
            await self._in_thread("taking its first values", self._take_first_values, state)
        return state

    async def _state_of_learners(self) -> MethodState:
        """Return an initial syncer state with weights fetched from a worker.

        Raises `ConfigError` if that worker's model differs from the one built here.
        """
        await self._in_thread("freeing the model", self._free_model)
        layout, learner = await self._from_learners().fetch_layout()
        learner_model, local_model = map(describe_layout, (layout, self._replica.layout))
        check_model(learner_model, local_model, f"worker {learner}")
        return await self._fetched_state()

    async def _fetched_state(self) -> MethodState:
        if self.job.method.moves_fragments:  # each gets its weights at its first merge
            state = await self._new_state()
            state.note_lost()
            return state
        fetch_into = partial(self._from_learners().fetch_weights, self.job.method)
        if self._share is None:
            await fetch_into(self._replica.parameters)
            return await self._new_state()
        state = await self._new_state()
        await fetch_into(state_tensors(state)["point"])
        return state

    def _from_learners(self) -> SyncerStart:
        def learners() -> tuple[int, ...]:
            if self._out_of_sync is not None:
                raise self._out_of_sync
            if self._newest_view().phase == "ended":
                raise TooLate("the run has ended before this syncer had its model")
            return self._local_learners() or self._newest_view().running_workers()

        return SyncerStart(self._new_context(), learners)

    def _local_learners(self) -> tuple[int, ...]:
        view = self._newest_view()
        local = view.on_machine_of(self.peer_id)
        return tuple(learner for learner in view.running_workers() if learner in local)

    def _end_method(self) -> None:
        self._transport.notify()  # a wait for learners has to see the eviction

    def _take_first_values(self, state: MethodState) -> None:
        """Copy this syncer's share of the initial model weights into `state`; free the model."""
        assert self._share is not None
        if self._model is None:  # it was evicted, and starts over
            evaluator = self._build_evaluator()
            assert evaluator is not None
            self._model = evaluator.model
            del evaluator
        layout = self._replica.layout
        point = state_tensors(state)["point"]
        if self.job.method.moves_fragments:
            self._release_others(state)
            for piece in self._held_slices(state):
                copy_share(self._model, layout, SyncerShare([piece], layout.numel), point[piece])
        else:
            copy_share(self._model, layout, self._share, point)
        self._free_model()

    def _release_others(self, state: MethodState) -> None:
        """Leave a first state only the fragments that this syncer begins with."""
        own = state_of(SyncerState, state)
        fragments = self.job.method.lent_fragments(self._replica.layout)
        owners = repeated(self._new_context().owners(), len(fragments))
        for part, owner, is_held in zip(fragments, owners, own.held(), strict=True):
            is_own = part.index in self._pending if self._pending else owner == self.peer_id
            if is_held and not is_own:
                own.release(part)

    def _free_model(self) -> None:
        if self._model is not None:
            self._model = None
            gc.collect()  # modules with hooks refer to themselves

    async def _enter(self) -> MethodState | None:
        """Wait for admission, and load or build the syncer's state; None if the run is over."""
        entry = await self._entry()
        if entry.start == "over":
            return None
        if entry.start == "checkpoint" and not self._checkpoints.labels():
            raise OutOfSync("it has no merge of the round that the run went back to")
        self.progress.start_clock()
        self._pending = PendingWeights()
        is_takeover = entry.start == "learners" and self.job.method.moves_fragments
        needs_values = entry.start != "checkpoint" and not is_takeover
        try:
            state = await self._first_state(needs_values=needs_values)
        except TooLate:
            return None
        if entry.start == "checkpoint":
            state = await self._in_thread("loading a merge", self._load, state)
            self._events("back", dict(Back(merge=max(self._checkpoints.labels()))))
        else:
            if entry.start == "learners":
                state.note_lost()
            if self.job.method.moves_fragments:
                await self._in_thread("freeing the model", self._release_others, state)
            elif entry.start == "learners":
                notify(
                    "syncer_without_checkpoint",
                    f"{self.root} has no checkpoint of the run: this syncer starts again from the "
                    f"other processes' weights",
                )
            self._checkpoints.forget()
            self._checkpoints.remainder = None
        self._note_needs(state)
        saves_at_once = self._saves_first_weights(state)
        if saves_at_once and entry.start != "checkpoint" and not self._pending:
            await self._saver.save(state, 0)  # so that a restart finds a checkpoint
        await self._in_thread("loading a merge", self._load_remainder)  # after a rollback
        kept = self._checkpoints.remainder
        saved = None
        if kept:
            saved = Metadata(step=0, payload=kept.content, version=kept.round)
        self._remainder = NewestRemainder(self._transport, saved, is_lost=entry.start == "learners")
        self._merges = max(self._checkpoints.labels(), default=0)
        self._saves_next_merge = saves_at_once and bool(self._pending)
        self._is_unsaved = not (self._pending or self._checkpoints.labels())
        self._is_ending = False
        self._last_event_round = -1
        self._has_entered = True
        self.progress.expect("exchange")
        if self._newest_view().checkpoints.every:
            self._expect_checkpoints()
        self.progress.rounds_completed = 1  # see `gossamer.runtime.membership.records.MemberRecord`
        return state

    def _load(self, blank: MethodState) -> MethodState:
        """Return the newest checkpoint's state, without fragments that others have taken over.

        Raises `OutOfSync` if it is damaged: the syncer then joins again without it.
        """
        needed = None
        if self.job.method.moves_fragments:
            fragments = self.job.method.lent_fragments(self._replica.layout)
            owners = repeated(self._new_context().owners(), len(fragments))
            own = compress(fragments, (owner == self.peer_id for owner in owners))
            held = self._checkpoints.newest_share(self._replica.layout.numel)
            slices = [piece for part in own if held.holds(part.slices) for piece in part.slices]
            needed = SyncerShare(slices, self._replica.layout.numel)
        try:
            state = self._checkpoints.load(blank, self._share, needed)
        except Damaged:
            raise OutOfSync("its newest checkpoint is damaged") from None
        if needed is not None:
            for part in fragments:
                if not needed.holds(part.slices):
                    state_of(SyncerState, state).release(part)
        return state

    async def _run_method(self, state: MethodState) -> None:
        """Merge the workers' updates until all have ended. Raises `OutOfSync` after an eviction."""
        settle(state, self._replica)
        ctx = self._new_context()
        ctx.encoding = self.job.method.encoding(state)
        ctx.pending_weights = self._pending
        start = SyncerStart(ctx.outside_method(), lambda: self._newest_view().running_workers())
        work = self.job.method.run_syncer(ctx, state)
        serving = serve_learners(ctx, self.job.method, state, self._remainder, self._share)
        with (
            in_background(serving),
            in_background(start.fetch_pending(self.job.method, state)),
            in_background(self._watch_mail(state)),
            in_background(self._watch_memory(state)),
            self._taped(ctx, merge=self._merges),
        ):
            await self._follow(asyncio.create_task(work, name="method"), state)

    async def _follow(self, method: asyncio.Task[None], state: MethodState) -> None:
        """Wait for the run's end, an eviction or an error of the task `method`; then cancel it."""
        try:
            while not method.done():
                self._changed.clear()
                if self._out_of_sync is not None:
                    raise self._out_of_sync
                if self._newest_view().phase == "ended":
                    return
                await self._done_or_changed(method)
            method.result()
            raise RunFailed(
                f"the syncer code of the method {self.job.method.name} returned before the run's "
                f"end; it must keep running until it is cancelled, so this is a bug in the method"
            )
        finally:
            await uninterrupted(asyncio.create_task(self._end(method, state), name="ending"))

    async def _end(self, method: asyncio.Task[None], state: MethodState) -> None:
        """Cancel the merging task `method`, and save any unsaved state unless the task failed."""
        self._is_ending = True
        # The state is consistent only while the method waits for messages, and at `_boundary`.
        while self._is_unsaved and not (method.done() or self.progress.is_waiting):
            await asyncio.wait([method], timeout=_POLL_S)
        method.cancel()
        await asyncio.wait([method])
        await self._saver.finish()
        assert self._folder.disk is not None
        # Only a stop may exceed the budget: at the run's end the programs need that room.
        may_save = self._folder.disk.allowed or self._newest_view().phase != "ended"
        if self._is_unsaved and may_save and method.cancelled() and not self._pending:
            self._note_rounds()
            due = await self._saver.keep_overtaken(self._rounds.take_due())
            await self._saver.try_to_save(self._snapshot(state, self._merges + 1), due)

    def _snapshot(self, state: MethodState, number: int) -> Snapshot:
        # For a small model one file is faster than a link for each part.
        parts = {}
        if self._is_large:
            parts = self.job.method.syncer_parts(state, self._replica.layout)
        snapshot = self._checkpoints.snapshot(state, parts, self._share, number)
        if held := self._held(state):
            snapshot.document[_HELD] = list(held)
        return snapshot

    def _write(self, snapshot: Snapshot) -> None:
        self._checkpoints.write(snapshot)
        self.progress.mark("checkpoint")

    def _saves_each_merge(self, state: MethodState) -> bool:
        """Return whether every merge is checkpointed before its result is sent to the workers.

        Otherwise the syncer saves only for the rounds that the workers save.
        """
        intervals = (self.job.checkpoint_every, *self._intervals.values())
        is_asked = 1 in (self._newest_view().checkpoints.given, *intervals)
        return not state.recovers_merges or (is_asked and not self._merges_often)

    def _saves_first_weights(self, state: MethodState) -> bool:
        """Return whether a new syncer saves at once, which holds up its merges.

        A large one waits for a round that the workers save. Until then they have its weights.
        """
        layout = self._replica.layout
        is_small = layout.numel * layout.dtype.itemsize < SMALL_BYTES
        return is_small or self._saves_each_merge(state)

    @property
    def _merges_often(self) -> bool:
        return self.job.method.merges_often(self.job.training.workers)

    async def _boundary(self, ctx: WorkerContext, state: MethodState) -> None:
        """Count a completed merge, and checkpoint it if due, before workers get its result."""
        if self._is_ending:
            raise asyncio.CancelledError
        self._note_rounds()
        if self._held(state) != self._budgeted:
            self._note_needs(state)
        view = self._newest_view()
        assert self._folder.disk is not None
        self._folder.disk.plan(view, self.job.training.rounds, view.checkpoints.every)
        number = self._merges + 1
        self._merges = number
        if self._pending:
            self._rounds.take_due()  # these rounds get no checkpoint
            self._is_unsaved = True
        elif self._saves_each_merge(state) or self._saves_next_merge:
            self._saves_next_merge = False
            if not self._is_unsaved:  # keep the previous merge: it has less of the next round
                await self._saver.keep(self._rounds.take_due())
            self._is_unsaved = not await self._saver.save(state, number)
        else:
            self._is_unsaved = True
            await self._saver.save_if_due(state, number, self._newest_view().running_workers())
        self.progress.mark("exchange", number)
        self.progress.counter += 1
        # Frequent merges get one event in a round, counted in the global steps of the state.
        round_index = getattr(state, "step", 0) // self.job.method.inner_steps
        is_due = round_index > self._last_event_round or not self._merges_often
        if is_due and time.monotonic() - self._last_event_s >= EVENT_EVERY_S:
            self._last_event_s = time.monotonic()
            self._last_event_round = round_index
            self._events("merged", dict(Merged(merge=number, **self.totals())))

    def _note_rounds(self) -> None:
        """Read which rounds the workers have completed, to know which need a syncer checkpoint."""
        self._note_remainder()
        view = self._newest_view()
        last = self.job.training.rounds
        messages = (read(self._transport, RoundPassed, m) for m in view.running_workers())
        passed = {m.sender: (m.step, m.checkpoint_every) for m in messages if m and m.step <= last}
        self._intervals |= {learner: every for learner, (_, every) in passed.items()}
        if passed or self._is_ending:
            # The last message of a learner that has finished is not read above.
            done = (p.worker for p in view.peers if (p.role, p.phase) == ("worker", "finished"))
            passed |= dict.fromkeys(done, (last, 0))
            self._rounds.note(passed, lambda n: n == last or view.checkpoints.is_due(n))

    def _on_kept(self) -> None:
        if self._folder.copies is not None:
            every = self._newest_view().checkpoints.upload_every
            self._folder.copies.note_saved(max(self._rounds.labels()), every)

    def _note_needs(self, state: MethodState) -> None:
        """Enter the checkpoints and the log of the fragments that it holds in its host's budget."""
        method = self.job.method
        self._budgeted = self._held(state)
        size = self._snapshot(state, 0).num_bytes
        values = self._replica.parameters.numel()
        if self._budgeted:
            values = length_of(self._held_slices(state))
        weights = values * self._replica.layout.dtype.itemsize
        workers = self._folders_beside(self._rounds.root.parent)
        log = log_bytes(weights, has_snapshots=not any(map(Path.is_dir, workers)))
        disk = self._folder.disk
        assert disk is not None
        needs = Needs(
            checkpoints=disk.room.needs.checkpoints,
            syncer_checkpoint=size,
            syncer_log=log if method.logs_updates(self.job.training.workers) else 0,
            memory_copy=size if self._is_large else 0,
        )
        disk.room.revise(needs)
        disk.refit()

    def totals(self) -> ProcessTotals:
        """Return the cumulative figures for the summary; times are 0: a syncer does not train."""
        return {
            **self.progress.totals(),
            "time_s": 0.0,
            "train_time_s": 0.0,
            "blocked_time_s": 0.0,
        }

    async def _finish(self, state: MethodState) -> dict[str, Any]:
        self._commit()
        return await self._in_thread("writing its results", self._write_summary, state)

    def _write_summary(self, state: MethodState) -> dict[str, Any]:
        """Write the syncer's summary to its folder, and return it."""
        summary = {
            "schema_version": 1,
            "syncer": self.index,
            "run_id": self.run_id,
            "method": self.job.method.name,
            "generation": self._entered.generation,
            "merges": self._merges,
            "digest": None if self._pending or self._held(state) else _digest(state),
            "rates": self._rates.newest,
            **self.totals(),
        }
        assert self.root is not None
        try:
            write_summary(self.root, summary)
        except OSError as error:  # the workers have the result
            notify("summary_not_written", f"{error}; the run's summary lacks this syncer's figures")
        return summary


def _digest(state: MethodState) -> str | None:
    return digest(list(state_tensors(state).values()))
