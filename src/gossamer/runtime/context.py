"""Implements `gossamer.comm.context.Context` for a worker or syncer, in every runtime.

A runtime supplies an endpoint for messages and letters, and a trainer; these decide how long
everything takes. The rest is here: counting bytes, noting progress, and exchanging nothing with a
worker that has left the round.

Payloads travel in host memory, and methods only see tensors on the replica's device. They are
copied here, unless the endpoint does that in a thread (`gossamer.cluster.transport.copier`).

A method's result depends on the seed, the data, and the answers of its context, in their order.
Every answer must therefore pass through the recorder, or replays differ.
"""

import asyncio
import copy
import itertools
import math
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from functools import partial
from numbers import Integral
from typing import Any, cast

import torch
from torch import Tensor

from gossamer.comm.all_reduce.agreement import digest_of
from gossamer.comm.checks import ShapeCheck, checksum
from gossamer.comm.codec import PLAIN
from gossamer.comm.coding import Encoding
from gossamer.comm.common import prepare_differences
from gossamer.comm.context import MethodState, Outgoing, Outlet, Read, Round, Rules, Transfer
from gossamer.comm.ledger import Ledger
from gossamer.comm.state import beside_parameters, keep_private
from gossamer.comm.tasks import TaskGroup
from gossamer.comm.traffic import CONTROL, DECISION, PRESENCE, RENEWAL, STATE_KINDS, Members, Tag
from gossamer.core.seeding import torch_stream
from gossamer.core.tensors.values import is_finite
from gossamer.decoupled.costs import MergeWork
from gossamer.decoupled.letters import Letter, Mail
from gossamer.decoupled.storage.pending_weights import PendingWeights
from gossamer.decoupled.storage.update_log import UpdateLog
from gossamer.errors import (
    CollectiveFailed,
    CommError,
    ConfigError,
    PayloadCorrupt,
    PayloadInvalid,
    PayloadNotFinite,
    PeerLost,
    TimedOut,
    WorkerFaulty,
)
from gossamer.notices import Notify
from gossamer.runtime.advice import AGREED_PARTNERS, MethodAdvice
from gossamer.runtime.guard.judge import Judge
from gossamer.runtime.guard.updates import UpdateGuard
from gossamer.runtime.interfaces import Endpoint, PartsTrainer, Recorder, Trainer, TurnTrainer
from gossamer.runtime.membership.exchanges import FAILED_EXCHANGES, RETRIES, Exchanges
from gossamer.runtime.membership.member_log import MemberLog
from gossamer.runtime.membership.protocol import PEERS_SHOWN, Blame
from gossamer.runtime.membership.spec import RunSpec
from gossamer.runtime.messaging.letterbox import LetterKey
from gossamer.runtime.messaging.mailbox import LOOKS, Average, Key
from gossamer.runtime.messaging.patience import Patience
from gossamer.runtime.progress import Progress
from gossamer.training.devices import to_host
from gossamer.training.layout import gather
from gossamer.training.replica import Replica, TrainReport
from gossamer.training.settings import Training
from gossamer.training.turn import Turn

InThread = Callable[[Callable[[], Any]], Awaitable[Any]]


class _Unsent:
    """A transfer that is not started, as its receiver has left the round."""

    def __init__(self, dst: int) -> None:
        self._dst = dst

    async def delivered(self) -> None:
        raise PeerLost(f"worker {self._dst} is absent from this round")

    def cancel(self) -> None:
        """Do nothing: no transfer was started."""


class _RecordedTransfer:
    """A transfer whose outcome is reported to the recorder."""

    def __init__(self, transfer: Transfer, recorder: Recorder, message: Outgoing) -> None:
        self._transfer = transfer
        self._recorder = recorder
        self._key = ("sent", message.dst, message.tag)
        self.cancel = transfer.cancel

    async def delivered(self) -> None:
        await self._recorder.record_wait(self._key, self._transfer.delivered())


def in_host_memory(message: Outgoing) -> Outgoing:
    """Return a message or letter with its payload in host memory."""
    payload = to_host(message.payload)
    if payload is message.payload:
        return message
    return replace(message, payload=payload)


class WorkerContext(Outlet, Mail):
    """One worker's or syncer's `Context`.

    Args:
        worker: its peer id: workers first, then syncers, then workers that were not planned.
        spec: the run's size and settings.
        members: returns the newest membership log that this worker has received.
        boundary: called at every round boundary with this context and the method's state.
        report: reports to the coordinator at once, as after each boundary.
        notify: takes the method's notices; a simulation makes events of them.
        recorded: called with each metric: round, name and value.
        connected: returns the workers that take part, as far as is known.
        joining: returns the workers that are receiving a donor's state.
        present_syncers: returns the syncers that take part.
        norm_ratio_max, cuts_averages, data_weights: see `gossamer.comm.context.Context`.
        training: settings of the workers' training.
        in_thread: runs arithmetic in a thread; None: it runs in the event loop.
        endpoint_copies: the endpoint accepts and returns payloads on the replica's device.

    Attributes:
        recorder: records the answers that the method gets, or replays them; None: neither.
        patience: extends waits for slow peers; None in a replay, whose tape says how each wait
            ended.
        advice: warns of mistakes in a user's method; None for syncers and in a replay.
        continues: see `gossamer.decoupled.letters.LetterContext`.
        rules: see `gossamer.comm.context.Context`.
        needed_ahead: returns the answer of `bytes_ahead`; None: 0, or in a replay the tape's.
        measured_stall_s: likewise, the answer of `stall_s`.
        measured_rate: likewise, the answer of `link_rate`.
        fetching_workers: likewise, the answer of `fetching`.
        peers_here: likewise, the answer of `local_peers`.
        assigned_owners: returns the coordinator's table of `owners`; empty if no fragment moves.
        update_log, pending_weights: see `gossamer.decoupled.letters.LetterContext`.
        modelled_work: takes the time of `spend`; None: the work takes its own time, or none.
        is_replayable: false for a user's loop, whose tape needs no checksums.
        hands_on: returns whether the state at this boundary is saved, donated or the result.
        save_paused: saves the state in the middle of a round; see `Replica.paused_round`.
        leaves_at: returns whether the worker shuts down gracefully at a boundary.
        failure: why the method has called its result spoilt; None if it has not.
    """

    recorder: Recorder | None = None
    patience: Patience | None = None
    advice: MethodAdvice | None = None
    failure: str | None = None
    rules: Rules = Rules()
    needed_ahead: Callable[[], int] | None = None
    measured_stall_s: Callable[[int], float] | None = None
    measured_rate: Callable[[int], float | None] | None = None
    modelled_work: Callable[[MergeWork, int], Awaitable[None]] | None = None
    fetching_workers: Callable[[], tuple[int, ...]] | None = None
    peers_here: Callable[[], tuple[int, ...]] = tuple
    assigned_owners: Callable[[], tuple[int, ...]] = tuple
    update_log: UpdateLog | None = None
    is_replayable = True
    continues = False
    hands_on: Callable[[MethodState], bool] | None = None
    save_paused: Callable[[WorkerContext, MethodState], Awaitable[None]] | None = None
    leaves_at: Callable[[int], bool] | None = None
    round_steps = 0  # of the same time as `round_loss`
    round_samples = 0  # likewise
    _loss_sum = 0.0
    _loss_steps = 0
    _loss_samples = 0
    _guard: UpdateGuard | None = None
    _is_in_parts = False  # the newest training

    def __init__(
        self,
        *,
        worker: int,
        spec: RunSpec,
        training: Training,
        replica: Replica,
        trainer: Trainer,
        endpoint: Endpoint,
        members: Callable[[], MemberLog],
        boundary: Callable[[WorkerContext, MethodState], Awaitable[None]],
        progress: Progress,
        ledger: Ledger,
        report: Callable[[], None] = lambda: None,
        notify: Notify = lambda code, text: None,
        recorded: Callable[[int, str, float], None] = lambda round_index, name, value: None,
        connected: Callable[[], tuple[int, ...]] = tuple,
        present_syncers: Callable[[], tuple[int, ...]] = tuple,
        joining: Callable[[], tuple[int, ...]] = tuple,
        norm_ratio_max: float | None = None,
        cuts_averages: bool = True,
        data_weights: tuple[float, ...] | None = None,
        in_thread: InThread | None = None,
        endpoint_copies: bool = False,
    ) -> None:
        self.worker = worker
        self.spec = spec
        self.num_workers = spec.num_workers
        self.num_rounds = spec.num_rounds
        self.syncers = tuple(range(spec.num_workers, spec.num_planned))
        self._peer_ids = range(spec.num_peers)
        self.seed = spec.settings.seed
        self.deadline = spec.deadline_s
        self.replica = replica
        self.norm_ratio_max = norm_ratio_max
        self.tokens = training.tokens
        self.batch_divisor = training.batch_divisor
        self.data_weights = data_weights
        self.base: Tensor | None = None  # as given to the `train` that is under way
        self.cuts_averages = cuts_averages
        self._settings = training
        self._trainer = trainer
        self._parts = trainer if isinstance(trainer, PartsTrainer) else None
        self._turns: TurnTrainer | None = None
        if isinstance(trainer, TurnTrainer) and trainer.takes_turns:
            self._turns = trainer
        self._endpoint = endpoint
        self._in_thread = in_thread
        self._copies = not endpoint_copies
        self._members = members
        self._boundary = boundary
        self._report = report
        self._notify = notify
        self._warned_of = set[str]()
        self.exchanges = Exchanges()
        self._recv_errors: dict[tuple[str, int], CommError] = {}  # of this round, by kind and peer
        self.progress = progress
        self.transfers = progress.transfers
        self._ledger = ledger
        self._recorded = recorded
        self._connected = connected
        self._joining = joining
        self._present_syncers = present_syncers
        self.encoding = Encoding()
        self.pending_weights = PendingWeights()
        self.round_index = 0
        self.round_loss: float | None = None  # mean training loss since the boundary before
        self.round_activity: dict[str, Any] | None = None  # see `Activity.end_round`
        self.left_out: list[int] = []  # members without which an average of this round was repeated
        progress.forget_round()

    # ------------------------------------------------------------------------------------ questions

    def _untaped(self) -> WorkerContext:
        """Return a copy of this context without a recorder, for work outside the method."""
        other = copy.copy(self)
        other.recorder = None
        return other

    def outside_method(self) -> WorkerContext:
        """Return a context for a task beside the method, whose waits are not the method's."""
        other = self._untaped()
        other.progress = Progress()
        return other

    def guard_updates(self, state: MethodState, judge: Judge | None) -> None:
        """Check all training from now on, before the method sees it; see `UpdateGuard`."""
        self._guard = UpdateGuard(self, self._parts, state, judge)

    def note_moved(self) -> None:
        """Free the vectors that are kept from round to round, as the replica has moved."""
        if self._guard is not None:
            self._guard.drop_copy()

    def end_guard(self) -> None:
        """Free the guard's memory, as the method has ended."""
        self._guard = None

    def end_method(self) -> None:
        """Leave later averages only the data weights: no codec, tape, clipping or batch sizes."""
        self.encoding = Encoding()
        self.recorder = None
        self.advice = None
        self.norm_ratio_max = None
        self._settings = self._settings.model_copy(update={"batch_sizes": None})

    @property
    def computes_in_thread(self) -> bool:
        """Return whether arithmetic runs in a thread, outside the event loop."""
        return self._in_thread is not None

    def connected(self) -> tuple[int, ...]:
        return tuple(self._taped("connected", self._connected()))

    def present_syncers(self) -> tuple[int, ...]:
        return tuple(self._taped("present_syncers", self._present_syncers()))

    def owners(self) -> tuple[int, ...]:
        """See `gossamer.decoupled.letters.LetterContext`."""
        return tuple(self._taped("owners", self.assigned_owners())) or self.syncers

    def local_peers(self) -> tuple[int, ...]:
        """See `gossamer.decoupled.letters.LetterContext`."""
        return tuple(self._taped("local", self.peers_here()))

    def is_vacant(self, peer: int) -> bool:
        """Return whether a peer is an absent syncer that the run can do without."""
        if peer not in self.syncers:
            return False
        owners = self.assigned_owners()
        return bool(owners) and peer not in owners and peer not in self._present_syncers()

    def joining(self) -> tuple[int, ...]:
        return tuple(self._taped("joining", self._joining()))

    def fetching(self) -> tuple[int, ...]:
        """See `gossamer.decoupled.letters.LetterContext`."""
        workers = () if self.fetching_workers is None else self.fetching_workers()
        return tuple(self._taped("fetching", workers))

    def recorded(self, name: str, outcome: bool) -> bool:
        """See `gossamer.decoupled.letters.LetterContext`."""
        return self._taped(name, outcome)

    def _taped[R](self, name: str, value: R) -> R:
        """Pass an answer that depends on timing through the recorder, if there is one."""
        if self.recorder is None:
            return value
        return self.recorder.record_value((name,), value)

    def _taped_wait[R](self, key: tuple[Any, ...], work: Awaitable[R]) -> Awaitable[R]:
        if self.recorder is None:
            return work
        return self.recorder.record_wait(key, work)

    def _taped_work[R](self, name: str, work: Awaitable[R]) -> Awaitable[R]:
        if self.recorder is None:
            return work
        return self.recorder.record_work((name,), work)

    def ends_at(self, boundary: int) -> bool:
        """See `gossamer.decoupled.letters.LetterContext`."""
        ends = boundary >= self.num_rounds or bool(self.leaves_at and self.leaves_at(boundary))
        return self._taped("ends", ends)

    def bytes_ahead(self) -> int:
        num_bytes = 0 if self.needed_ahead is None else self.needed_ahead()
        return self._taped("ahead", num_bytes)

    def stall_s(self, peer: int) -> float:
        """See `gossamer.decoupled.letters.LetterContext`."""
        measured = self.measured_stall_s
        seconds = 0.0 if measured is None else measured(peer)
        return self._taped("stall", seconds)

    def link_rate(self, peer: int) -> int:
        """See `gossamer.decoupled.letters.LetterContext`."""
        measured = self.measured_rate
        rate = None if measured is None else measured(peer)
        return self._taped("rate", round(rate or 0))

    def stopwatch_s(self) -> float:
        """See `gossamer.decoupled.letters.LetterContext`."""
        return self._taped("stopwatch", asyncio.get_running_loop().time())

    def overhead_s(self, handling_s: float = 0.0) -> float:
        """See `gossamer.decoupled.letters.LetterContext`."""
        return self._taped("overhead", self.progress.overhead_s(handling_s))

    async def spend(self, work: MergeWork, num_values: int) -> None:
        """See `gossamer.decoupled.letters.LetterContext`."""
        if self.modelled_work is not None:
            await self.modelled_work(work, num_values)

    def weight(self, worker: int) -> int:
        return self._settings.share_of_batch(worker)[0]

    def scratch(self) -> Tensor:
        return self._trainer.scratch()

    def measured_update(self, start: Tensor) -> Tensor | None:
        return None if self._guard is None else self._guard.measured_update(start)

    async def compute[**P, R](self, work: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
        task: Callable[[], R] = partial(work, *args, **kwargs)
        if self.replica.room is not None:
            task = partial(self.replica.room.run, task)
        if self._in_thread is None:
            out = kwargs.get("out")
            if isinstance(out, Tensor) and out.is_meta:
                return cast(R, out)  # as it is: PyTorch imports its compiler to look at shapes
            result = self.progress.compute(task)
        else:
            done: Awaitable[R] = self._in_thread(task)
            if self.recorder is not None:
                done = self.recorder.compute(done)
            result = await done
        return result

    async def compute_untaped(self, work: Callable[[], float]) -> float:
        """See `gossamer.runtime.guard.updates.GuardedContext`."""
        return await self._untaped().compute(work)

    def now(self) -> float:
        if self.recorder is None:
            return asyncio.get_running_loop().time()
        return self.recorder.now()

    def rng(self, name: str) -> torch.Generator:
        return torch_stream(self.seed, "method", name, self.worker, self.round_index)

    def shared_rng(self, name: str) -> torch.Generator:
        return torch_stream(self.seed, "method", "shared", name, self.round_index)

    def rounds(self, state: MethodState) -> AsyncIterator[Round]:
        return _Rounds(self, state)

    def planned_round(self, round_index: int) -> Round:
        """Return the round with its members as planned in the newest membership log."""
        return Round(
            round_index, self._recorded_members("planned", self._members().planned(round_index))
        )

    def refresh_members(self, round_: Round, *, to_repeat: bool = False) -> Round:
        members = self._recorded_members("present", self._members().present(round_.index))
        if to_repeat:
            self.left_out = sorted({*self.left_out, *round_.members.workers} - {*members.workers})
        return Round(round_.index, members)

    def _recorded_members(self, name: str, members: Members) -> Members:
        if self.recorder is None:
            return members
        epoch, workers = self.recorder.record_value((name,), (members.epoch, members.workers))
        return Members(epoch, tuple(workers))

    def task_group(self) -> TaskGroup:
        return TaskGroup()

    # ------------------------------------------------------------------------------------- messages

    def dispatch(self, message: Outgoing) -> Transfer:
        self._check_peer(message.dst, message.tag)
        if self.advice is not None and self.encoding.codec != PLAIN:
            self.advice.check_encoded(message)
        round_index = message.tag.round_index
        self._charge(round_index, message)
        if self.recorder is not None:
            self.recorder.leave()
        transfer: Transfer = _Unsent(message.dst)
        if self._members().takes_part(message.dst, round_index):
            sent = in_host_memory(message) if self._copies else message
            transfer = self._endpoint.dispatch(sent)
        if self.recorder is None:
            return transfer
        return _RecordedTransfer(transfer, self.recorder, message)

    def _check_peer(self, peer: object, tag: Tag) -> None:
        """Raise `ConfigError` unless a method has named another process of the run."""
        if not isinstance(peer, int | Integral) or peer not in self._peer_ids:
            raise ConfigError(
                f"worker {self.worker} has chosen {peer!r} for an exchange ({tag.kind}); an int "
                f"of `round_.members.workers` is needed"
            )
        if peer == self.worker:
            raise ConfigError(
                f"worker {self.worker} has chosen itself for an exchange ({tag.kind}); two workers "
                f"have to choose each other. {AGREED_PARTNERS}"
            )

    def _charge(self, round_index: int, message: Outgoing) -> None:
        weight = self._endpoint.weight(message)
        self.progress.sent_to[message.dst] += weight
        self._ledger.add(round_index, message.tag.kind, self.worker, message.dst, weight)

    async def recv(
        self, src: int, tag: Tag, *, timeout: float | None = None, read: Read | None = None
    ) -> Tensor:
        self._check_peer(src, tag)
        progress = self.progress
        wait_s = self.deadline if timeout is None else timeout
        if tag.attempt > 0:
            self._note_repeats()
        asks = timeout is None and tag.kind not in STATE_KINDS
        awaited = (src,) if asks else ()
        with progress.during("waits"), self.waiting_for(awaited):
            try:
                work = self._received(src, tag, wait_s)
                payload = await self._taped_wait(("recv", src, tag), work)
            except CommError as error:
                progress.count_failed_transfer()
                self._note_cause(src, tag, error)
                if asks:  # a method may catch the error, and note no exchange
                    self._advise(tag.kind, src, error)
                if isinstance(error, TimedOut) and progress.repeats:
                    progress.note_in_vain(src, tag, wait_s)
                elif isinstance(error, TimedOut):  # the method continues without that message
                    progress.count()
                elif isinstance(error, PayloadNotFinite):
                    self._note_invalid(src, error)
                raise
            progress.counter += 1
            progress.in_vain_s.pop((src, tag.phase), None)
            payload = beside_parameters(payload, self.replica)  # which may have moved since it came
        try:
            if isinstance(read, ShapeCheck):
                payload = read(payload)
            elif read is not None:
                payload = await self.compute(read, payload)
        except PayloadCorrupt as error:
            self._note_invalid(src, error)
            self._note_cause(src, tag, error)
            raise PayloadInvalid(str(error)) from None
        is_of_model = read is not None or payload.numel() >= self.replica.parameters.numel()
        if is_of_model and tag.kind not in STATE_KINDS:
            progress.mark("exchange")
        return payload

    def _note_cause(self, src: int, tag: Tag, error: CommError) -> None:
        # Without the traceback, which would keep the payloads of its frames in memory.
        bare = type(error).__new__(type(error), *error.args)
        self._recv_errors.setdefault((tag.kind, src), bare)

    def waiting_for(self, peers: Sequence[int]) -> AbstractContextManager[None]:
        if self.patience is None or not peers:
            return nullcontext()
        return self.patience.waiting_for(peers, self.round_index)

    def averaging(
        self, tag: Tag, group: Sequence[int], *, needs_all: bool = False
    ) -> AbstractContextManager[None]:
        parts = itertools.count()

        def broadcast(phase: int) -> None:
            self._signal(group, tag._replace(phase=phase, part=next(parts)))

        def notify(number: int, senders: list[int]) -> None:
            broadcast(RENEWAL)
            if number > LOOKS:
                self.warn_once(
                    "slow average",
                    f"an average takes longer than the deadline of {self.deadline:g} s: worker "
                    f"{self.worker} is still receiving from worker {senders[0]}",
                )

        def absent(key: Key, waited_s: float) -> None:
            # Counted twice: a worker whose labels are wrong waits too, but receives from others.
            self.progress.note_in_vain(*key, 2 * waited_s)
            self._note_repeats()
            broadcast(PRESENCE)  # if all else was lost, the peer takes this worker for absent too

        on_absent = absent if needs_all else None
        average = Average(tag, self.deadline, notify, self.progress.count, on_absent)
        return self._endpoint.averaging(average)

    def note_survivors(self, tag: Tag, group: Sequence[int], survivors: Sequence[int]) -> None:
        decision = tag._replace(part=digest_of(survivors, 4))
        untold = list(group)

        def announce() -> None:
            self._signal(untold, decision._replace(phase=DECISION + tag.phase))
            untold.clear()

        if len(survivors) < len(group):
            announce()
        self._endpoint.decide(decision, announce)

    def _signal(self, group: Sequence[int], tag: Tag) -> None:
        """Send the others of a group an empty message."""
        # Not by `dispatch`: these depend on timing, and belong in no ledger or replay.
        for peer in group:
            if peer != self.worker and self._members().takes_part(peer, tag.round_index):
                self._endpoint.dispatch(Outgoing(peer, tag, torch.empty(0, device="cpu"), CONTROL))

    def _note_repeats(self) -> None:
        if not self.progress.repeats:
            self.progress.repeats = True
            self._report()  # the time of a broken link counts from its first report

    def note_exchange(
        self, kind: str, peer: int, *, held: bool, cause: CommError | None = None
    ) -> None:
        if held:
            self.exchanges.note(kind, peer, self.round_index, None)
            return
        # A send is cancelled when nothing arrives, so the error of `recv` is the first cause.
        error = self._recv_errors.pop((kind, peer), cause)
        error = error or CommError(f"messages between worker {peer} and a third were lost")
        self.exchanges.note(kind, peer, self.round_index, str(error))
        self.record(FAILED_EXCHANGES, 1.0)
        if not self._advise(kind, peer, error):
            self.warn_once(
                FAILED_EXCHANGES,
                f"{self._failure(kind, peer, error)}. Training continues without it; further ones "
                f"are only counted, in the status and the summary",
            )

    def _advise(self, kind: str, peer: int, error: CommError) -> bool:
        """Warn if the user's method seems to be why an exchange has failed; return whether so."""
        failure = self._failure(kind, peer, error)
        return self.advice is not None and self.advice.explains_failure(failure, peer, error)

    def _failure(self, kind: str, peer: int, error: CommError) -> str:
        return (
            f"an exchange ({kind}) of worker {self.worker} with worker {peer} has failed in round "
            f"{self.round_index}: {error}"
        )

    def note_retry(self, kind: str, error: CollectiveFailed) -> None:
        self.record(RETRIES, 1.0)
        own = (cause for (k, _), cause in self._recv_errors.items() if k == kind)
        of_messages = next(own, "a message of this attempt has not reached another worker")
        why = error if isinstance(error, WorkerFaulty) else of_messages
        self.warn_once(
            RETRIES,
            f"worker {self.worker} repeats an average ({kind}) in round {self.round_index}: "
            f"{why}. Further repetitions are only counted, in the status and the summary",
        )

    def _note_invalid(self, src: int, error: PayloadCorrupt) -> None:
        self.record("invalid_messages", 1.0)
        self.warn_of(src, error)

    def warn_of(self, src: int, error: PayloadCorrupt) -> None:
        """Warn of a peer's first invalid message or letter, as most methods silently skip it."""
        name = f"syncer {src - self.num_workers}" if src in self.syncers else f"worker {src}"
        self.warn_once(
            f"invalid {src}",
            f"a message of {name} is left out: {error}. If that persists, check that both "
            f"run the same code, and look for faulty memory",
        )

    def warn_once(self, topic: str, message: str) -> None:
        """See `gossamer.decoupled.letters.LetterContext`."""
        if topic not in self._warned_of:
            self._warned_of.add(topic)
            self._notify("_".join(re.findall("[a-z][a-z0-9]*", topic.lower())) or "method", message)

    def spoil(self, cause: str) -> None:
        """See `gossamer.decoupled.letters.LetterContext`."""
        self.failure = cause

    def blame(self, error: WorkerFaulty) -> None:
        self.progress.blame = Blame(workers=error.workers[:PEERS_SHOWN], reason=str(error))
        self._report()

    async def _received(self, src: int, tag: Tag, wait_s: float) -> Tensor:
        if self._members().is_forsaken(src, tag):
            raise PeerLost(f"worker {src} is absent from this round")
        return await self._endpoint.recv(src, tag, wait_s)

    # -------------------------------------------------------------------------------------- letters

    def dispatch_letter(self, letter: Outgoing) -> None:
        if self.recorder is not None:
            self.recorder.leave()
        if self.is_vacant(letter.dst):
            return
        self._charge(self.round_index, letter)
        sent = in_host_memory(letter) if self._copies else letter
        self._endpoint.dispatch_letter(sent)

    def poll(self, src: int, kind: str, part: int = 0) -> Letter | None:
        take = partial(self._endpoint.poll, src, kind, part)
        key = ("poll", src, kind, part)
        letter = take() if self.recorder is None else self.recorder.poll(key, take)
        has_payload = letter is not None and letter.payload.numel() > 0
        if has_payload and self.worker not in self.syncers:
            self.progress.mark("exchange")
        if letter is None or (letter.payload.dtype is torch.uint8 and not self._copies):
            return letter
        payload = beside_parameters(letter.payload, self.replica)
        if payload is letter.payload:
            return letter
        return replace(letter, payload=payload)

    def arrived(self) -> tuple[tuple[int, str, int], ...]:
        return self._recorded_keys("arrived", self._endpoint.arrived())

    def arriving(self) -> tuple[tuple[int, str, int], ...]:
        return self._recorded_keys("arriving", self._endpoint.arriving())

    def newest_step(self, key: LetterKey) -> int:
        return self._taped("step", self._endpoint.newest_step(key))

    def _recorded_keys(self, name: str, keys: tuple[LetterKey, ...]) -> tuple[LetterKey, ...]:
        if self.recorder is None:
            return keys
        return tuple((src, kind, part) for src, kind, part in self._taped(name, keys))

    async def mail(self, seen: int, timeout: float | None = None) -> int:
        # Without a timeout a worker listens in the background, and is not idle; a syncer is.
        waits = timeout is not None or self.worker in self.syncers
        with (
            self.progress.during("waits") if waits else nullcontext(),
            nullcontext() if timeout is None else self.progress.waiting_for_letter(),
        ):
            work = self._endpoint.mail(seen, timeout)
            # Two tasks of a worker may listen, one of them without a timeout.
            key = ("mail",) if timeout is None else ("mail", "timed")
            return await self._taped_wait(key, work)

    # ------------------------------------------------------------------------------------- training

    async def train(
        self, num_steps: int, *, in_parts: bool = False, base: Tensor | None = None
    ) -> TrainReport:
        if in_parts and self._parts:
            train = self._parts.train_in_parts
        else:
            train = self._trainer.train
        self._is_in_parts = in_parts
        if self._guard is not None:
            await self._guard.before_training(base, in_parts=in_parts)
        self.base = base
        report = await self._training("train", train(num_steps))
        self.base = None
        self._count(report)
        if self._guard is not None and not in_parts:
            await self._guard.check_parameters()  # a finite norm proves finite values
        elif self._parts is not None and not in_parts:
            await self._parts.check_finite()
        return report

    async def take_turn(self, turn: Turn) -> None:
        """See `gossamer.decoupled.letters.LetterContext`."""
        if self._turns is None:
            await self._take_turn_by_steps(turn)
            return

        def on_steps(report: TrainReport, seconds: float) -> None:
            self._count_steps(report)
            turn.on_steps(report, seconds)

        has_steps = turn.limit > 0
        self._is_in_parts |= has_steps
        if has_steps and self._guard is not None:
            await self._guard.before_training(None, in_parts=True)
        work = self._turns.take_turn(turn, on_steps, self._count_losses)
        if has_steps:
            await self._training("train", work)
        else:
            await work

    async def _take_turn_by_steps(self, turn: Turn) -> None:
        replica = self.replica
        has_steps = turn.limit > 0
        if self._parts is not None:
            for write in turn.writes:
                await self._parts.refresh(write.slices, to_write=True)
            for slices in turn.reads:
                await self._parts.refresh(slices)
        if turn.writes or turn.reads:
            turn.on_copied(await self.compute(turn.exchange, replica.parameters))
        if turn.buffers is not None:
            await self.compute(turn.buffers.apply, replica.buffers, replica.counters)
        rounds_passed = replica.rounds_passed
        done = 0
        while has_steps:
            began_s = self.now()
            report = await self.train(1, in_parts=True)
            turn.on_steps(report, self.now() - began_s)
            done += 1
            has_steps = done < turn.limit and replica.rounds_passed == rounds_passed

    async def refresh_parameters(self, slices: Sequence[slice], *, to_write: bool = False) -> None:
        if self._parts is not None:
            await self._parts.refresh(slices, to_write=to_write)
        if self._guard is not None:
            await self._guard.check_slices(slices, to_write=to_write)
        elif self._parts is not None and self._is_in_parts:
            await self._parts.check_finite(slices)

    async def copy_parameters(self, slices: Sequence[slice], out: Tensor | None) -> Tensor:
        """See `gossamer.decoupled.letters.LetterContext`."""
        if self._parts is not None:
            await self._parts.refresh(slices)
        return await self.compute(gather, self.replica.parameters, slices, out)

    async def is_suspect(
        self,
        slices: Sequence[slice],
        values: Tensor,
        measure: Callable[[], float | None] | None = None,
    ) -> bool:
        """See `gossamer.decoupled.letters.LetterContext`."""
        if self._guard is None:
            return not await self.compute(is_finite, values)
        return await self._guard.suspects_copy(slices, values, measure)

    async def gradient(self) -> Tensor:
        if self._guard is not None:
            self._guard.before_gradients()
        gradient, report = await self._training("gradient", self._trainer.gradient())
        self._count(report)
        if self._guard is not None:
            return await self._guard.checked_gradient(gradient, self.learning_rate())
        return gradient

    def apply_gradient(self, gradient: Tensor) -> None:
        self._trainer.apply_gradient(gradient)

    def learning_rate(self) -> float:
        return self._trainer.learning_rate()

    async def gradients(self, points: Sequence[Tensor], num_batches: int = 1) -> list[Tensor]:
        if self._guard is not None:
            self._guard.before_gradients()
        work = self._trainer.gradients(points, num_batches)
        gradients, report = await self._training("gradients", work)
        self._count(report)
        if self._guard is not None:
            await self._guard.check_gradients(gradients)
        return gradients

    async def predict(self, positions_max: int | None = None) -> Tensor:
        return await self._taped_work("predict", self._trainer.predict(positions_max))

    async def _training[R](self, name: str, work: Awaitable[R]) -> R:
        with self.progress.during("trainings"):
            return await self._taped_work(name, work)

    def _count(self, report: TrainReport) -> None:
        self._count_steps(report)
        self._count_losses(report.loss * report.num_steps, report.num_steps)

    def _count_losses(self, total: float, num_steps: int) -> None:
        if self._guard is not None:
            self._guard.note_losses(total, num_steps)
        self._loss_sum += total
        self.progress.recent_loss.add(total, num_steps)

    def _count_steps(self, report: TrainReport) -> None:
        if self._guard is not None:
            self._guard.note_steps(report.num_steps)
        self._loss_steps += report.num_steps
        self._loss_samples += report.num_samples
        self.progress.samples += report.num_samples

    # ----------------------------------------------------------------------------------- boundaries

    async def checkpoint(self, state: MethodState) -> None:
        if self.worker in self.syncers:  # a syncer is in no round
            await self._pass_boundary(state)
            return
        await self._end_training(state)
        progress = self.progress
        self.round_index = state.rounds_completed
        self.round_loss = self._loss_sum / self._loss_steps if self._loss_steps else None
        if self.round_loss is not None:
            progress.loss = self.round_loss if math.isfinite(self.round_loss) else None
        self.round_steps = self._loss_steps
        self.round_samples = self._loss_samples
        self._loss_sum = 0.0
        self._loss_steps = 0
        self._loss_samples = 0
        self.round_activity = progress.end_round()
        progress.counter += 1
        progress.rounds_completed = state.rounds_completed
        progress.settle()
        progress.repeats = False
        progress.in_vain_s = {}
        progress.blame = None
        self._recv_errors.clear()
        self._endpoint.begin_round(state.rounds_completed)
        await self._pass_boundary(state)
        keep_private(state)
        if state.rounds_completed < self.num_rounds:
            self.left_out = []
            progress.round_started = state.rounds_completed
        else:
            await self.complete_boundary()
        self._report()

    async def pause(self, state: MethodState) -> bool:
        """Save the state if the round has only paused for that; return whether it goes on."""
        if self.save_paused is None or self.replica.paused_round != state.rounds_completed:
            return False
        await self._end_training(state)
        await self.save_paused(self._untaped(), state)
        self.progress.settle()
        keep_private(state)
        self.replica.paused_round = None
        return True

    async def _end_training(self, state: MethodState) -> None:
        """Take the round's result from the model, and check it.

        The parameters stay in the model if nothing is known to need them; see `complete_boundary`.
        """
        parts = self._parts
        guard = self._guard
        is_handed_on = self.hands_on is None or self.hands_on(state)
        is_needed = is_handed_on or self.is_replayable
        if parts is not None:
            is_spared = not is_needed and guard is not None and guard.estimates_round()
            if is_spared:
                await parts.refresh_rest()
            else:
                await parts.refresh(None)
        if guard is not None:
            await guard.end_round(is_handed_on=is_handed_on)
        elif parts is not None and self._is_in_parts:
            await parts.check_finite()

    async def complete_boundary(self) -> None:
        """Bring the replica's parameters up to date, before they are read at a boundary."""
        if self._parts is not None:
            await self._parts.complete_boundary()

    async def _pass_boundary(self, state: MethodState) -> None:
        if self.recorder is None:
            await self._boundary(self, state)
            return
        self.recorder.leave()  # what is saved, and what a donor gives
        await self.recorder.boundary(state.rounds_completed, self._summed_boundary(state))

    async def _summed_boundary(self, state: MethodState) -> int:
        """Pass the boundary, and return a checksum of the parameters; 0 if no replay needs it."""
        untaped = self._untaped()
        await self._boundary(untaped, state)
        if self.worker in self.syncers or not self.is_replayable:
            return 0
        return await untaped.compute(checksum, self.replica.parameters)

    def record(self, name: str, value: float) -> None:
        self.progress.record(name, value)
        self._recorded(self.round_index, name, value)


class _Rounds:
    """The iterator that `Context.rounds` returns.

    Not a generator, so that a method that is cancelled leaves nothing behind.
    """

    def __init__(self, ctx: WorkerContext, state: MethodState) -> None:
        self._ctx = ctx
        self._state = state
        self._inside = False

    def __aiter__(self) -> _Rounds:
        return self

    async def __anext__(self) -> Round:
        if self._inside and await self._ctx.pause(self._state):
            return self._ctx.planned_round(self._state.rounds_completed)
        if self._inside:
            self._state.rounds_completed += 1
        self._inside = True
        await self._ctx.checkpoint(self._state)
        if self._state.rounds_completed >= self._ctx.num_rounds:
            raise StopAsyncIteration
        ctx = self._ctx
        state = self._state
        round_ = ctx.planned_round(state.rounds_completed)
        await prepare_differences(ctx, round_, state)
        if ctx.encoding.origin is not state.codec_origin:
            ctx.encoding = replace(ctx.encoding, origin=state.codec_origin)
        return round_
