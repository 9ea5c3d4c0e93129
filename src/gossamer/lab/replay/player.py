"""Replaying one part of a process: its method on a new replica, with the answers of the tape."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any

from torch import Tensor

from gossamer.cluster.job import Job, spec_of
from gossamer.cluster.model.averaging import Vectors
from gossamer.cluster.record.tape import FINISHED
from gossamer.comm.context import MethodState
from gossamer.comm.ledger import Ledger
from gossamer.comm.state import below, settle
from gossamer.decoupled.anchored_average import Anchored
from gossamer.decoupled.syncer import SyncerState
from gossamer.errors import GossamerError, RunFailed
from gossamer.lab.replay.replayer import MessageStore, PartId, StoreEndpoint, TapeReplayer
from gossamer.lab.replay.tapes import Reader, TapedPart
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.membership.member_log import MemberLog
from gossamer.runtime.membership.protocol import Entry
from gossamer.runtime.progress import Progress
from gossamer.runtime.transfer.donor import Donation, accept, donate, join_tag, pack
from gossamer.runtime.transfer.syncer_link import Loan, as_joiner, remainder_of
from gossamer.sim.disks import MemoryCheckpoint
from gossamer.training.engine import Engine
from gossamer.training.layout import gather, scatter
from gossamer.training.replica import Replica, TrainReport


class _Everybody(MemberLog):
    """A log in which every worker takes part in all rounds; the tape has the exceptions."""

    def takes_part(self, worker: int, round_index: int) -> bool:
        return True

    def is_forsaken(self, src: int, tag: object) -> bool:
        return False


_EVERYBODY = _Everybody(())


class StartStates:
    """The states from which joiners and restarted processes continue.

    Args:
        parts: all of the run; their starts say which states are needed.

    Attributes:
        given: donor, generation and round of the states that joiners have taken.
        saved: process name and number of the checkpoints that processes have resumed from. A
            syncer's peer id changes with the number of workers.
        borrowed: the keys in `lent` of all that joiners have taken from syncers.
    """

    def __init__(self, parts: Sequence[TapedPart]) -> None:
        self.given = {
            (about["donor"], about["generation"], about["round"])
            for about in (part.about for part in parts)
            if about["start"] == "donor"
        }
        self.saved: set[tuple[str, int | None]] = set()
        for part in parts:
            about = part.about
            resumes = about["start"] == "checkpoint"
            resumed_from = about.get("merge", about["round"]) if resumes else None
            if about.get("reopens"):
                resumed_from = about["round"] + 1
            self.saved.add((part.name, resumed_from))
            self.saved.add((part.name, about.get("moments_of")))
            if resumes and about.get("donor") is not None:
                self.saved.add((part.donor_name, about["round"]))
        self.donations: dict[tuple[int, int, int], tuple[WorkerContext, Donation]] = {}
        self.checkpoints: dict[tuple[str, int], MemoryCheckpoint] = {}
        self.borrowed = {key for part in parts for key in _borrowed_by(part)}
        self.lent: dict[tuple[int, ...], Tensor] = {}


def _borrowed_by(part: TapedPart) -> list[tuple[int, ...]]:
    """Return the origin of a part's remainder, and then of each fragment with its index."""
    if not part.about.get("loan"):
        return []
    loan = Loan(*part.about["loan"])
    return [tuple(loan.remainder), *((*origin, p) for p, origin in enumerate(loan.fragments))]


class _Trainer:
    """Implements `gossamer.runtime.interfaces.Trainer`: trains at once, without waiting."""

    def __init__(self, engine: Engine, replica: Replica) -> None:
        self._engine = engine
        self._replica = replica
        self.scratch = engine.scratch

    def learning_rate(self) -> float:
        return self._engine.learning_rate(self._replica)

    def apply_gradient(self, gradient: Tensor) -> None:
        self._engine.apply_gradient(self._replica, gradient)

    async def train(self, num_steps: int) -> TrainReport:
        return self._engine.train(self._replica, num_steps)

    async def gradient(self) -> tuple[Tensor, TrainReport]:
        return self._engine.gradient(self._replica)

    def gradients(
        self, points: Sequence[Tensor], num_batches: int
    ) -> Coroutine[Any, Any, tuple[list[Tensor], TrainReport]]:
        self._engine.check_points(points, num_batches)
        return self._gradients([point.clone() for point in points], num_batches)

    async def _gradients(
        self, points: Sequence[Tensor], num_batches: int
    ) -> tuple[list[Tensor], TrainReport]:
        return self._engine.gradients(self._replica, points, num_batches)

    async def predict(self, positions_max: int | None = None) -> Tensor:
        replica = self._replica
        return self._engine.predict(
            replica.parameters, replica.buffers, replica.counters, positions_max
        )


def _at_once[R](work: Callable[[], R]) -> Awaitable[R]:
    """Do arithmetic immediately, as a cluster process's compute thread begins it."""
    try:
        return _returned(work())
    except GossamerError as error:
        return _raised(error)


async def _returned[R](result: R) -> R:
    return result


async def _raised(error: GossamerError) -> Any:
    raise error


class Player:
    """Replays one part of a process's tape.

    Args:
        job: the run's, for as many workers as its process had.
        kept: has the state that this part starts from, and receives those that other parts need.
        until: rounds after which a worker's vectors are wanted; None: those of its end.
        passed: called at each boundary with the rounds completed, and whether the parameters equal
            those of the taped run.

    Attributes:
        has_reached: whether it has done `until` rounds; it may continue, as others need its
            messages.
    """

    def __init__(
        self,
        part: TapedPart,
        job: Job,
        store: MessageStore,
        kept: StartStates,
        *,
        until: int | None,
        passed: Callable[[Player, int, bool], None],
    ) -> None:
        self.part = part
        self.peer_id = part.peer_id
        self._job = job
        self._kept = kept
        self._until = until
        self._passed = passed
        self.is_worker = part.is_worker
        self._at_boundary: Vectors | None = None
        self.completed = part.about["round"] if self.is_worker else 0
        self.has_reached = until is not None and self.completed >= until
        self._merge = part.about.get("merge", 0)
        generation = part.about["generation"]
        self._sender = PartId(self.peer_id, generation, part.process["life"])
        self._origin = self.peer_id, generation, part.about.get("incarnation", 0)
        self.reader = Reader(part.events())
        self.recorder = TapeReplayer(
            self.reader,
            store,
            self._sender,
            began_us=part.about["at_us"],
            passed=self._note_passed,
        )
        self._store = store
        placed_job = job if part.is_worker else job.on_host()
        engine = placed_job.build_engine()
        engine.step_offset = part.about.get("step_offset") or 0
        _, (self.replica,) = engine.new_replicas(1)
        if self.is_worker:
            self.replica.worker = self.peer_id
        self._ctx = self._new_context(engine)
        self._ctx.rules = part.rules
        self.state: MethodState | None = None
        self.task: asyncio.Task[None] | None = None

    def _new_context(self, engine: Engine) -> WorkerContext:
        job = self._job
        return WorkerContext(
            worker=self.peer_id,
            spec=spec_of(job),
            replica=self.replica,
            trainer=_Trainer(engine, self.replica),
            endpoint=StoreEndpoint(self._store, self._sender),
            members=lambda: _EVERYBODY,
            boundary=self._boundary,
            progress=Progress(),
            ledger=Ledger(by_round=False),
            norm_ratio_max=job.method.norm_ratio_max,
            training=job.training,
            data_weights=tuple(self.part.about.get("data_weights") or ()) or None,
            in_thread=_at_once if self.part.computes_in_thread else None,
        )

    # ------------------------------------------------------------------------------------- stepping

    @property
    def is_over(self) -> bool:
        """Return whether nothing is left to do."""
        is_read = self.task is not None and self.reader.next() is None
        return is_read and not self.recorder.is_computing

    def is_ready(self, *, in_part: bool = False) -> bool:
        """Return whether the part can advance, or is over; see `TapeReplayer.missing`."""
        if self.task is None:
            about = self.part.about
            key = about["donor"], about["generation"], about["round"]
            has_state = about["start"] != "donor" or key in self._kept.donations
            if borrowed := _borrowed_by(self.part):
                has_state = all(key in self._kept.lent for key in borrowed)
            if about["start"] == "checkpoint" and about["donor"] is not None:
                if about["donor"] in self._ctx.syncers:
                    raise RunFailed(
                        f"{self.part.name} resumed after round {about['round']} from a syncer's "
                        f"weights, which is on no tape, so this run cannot be replayed"
                    )
                has_state = (self.part.donor_name, about["round"]) in self._kept.checkpoints
            return has_state and self.recorder.missing(begins=True, in_part=in_part) is None
        return self.is_over or self.task.done() or self.recorder.is_ready(in_part=in_part)

    async def advance(self) -> None:
        """Start the method, or release its next event."""
        if self.task is None:
            await self._start()
        elif self.task.done() and not self.recorder.is_ready():
            await self.finish()
            raise RunFailed(f"{self.part.name} has ended here, and its tape continues")
        else:
            self.recorder.release()

    @property
    def time_s(self) -> float:
        """Return the time of the part's next event, by its host's clock."""
        event = self.reader.next()
        started = self.part.process["time_s"]
        passed_us = 0 if event is None else max(0, event.passed_us)
        return float(started + (self.recorder.time_us + passed_us) / 1e6)

    def waits_for(self) -> str:
        """Return a description of what the part waits for."""
        if self.task is None:
            missing = self.recorder.missing(begins=True)
            return f"waits for {missing or 'the state of its donor'}, which was not sent"
        event = self.reader.next()
        if self.recorder.is_computing or (event is not None and self.recorder.is_asked(event)):
            return f"waits for {self.recorder.missing()}, which was not sent"
        sequel = "ends" if event is None else f"continues with {event.key}"
        return f"asks for {self.recorder.asked}, and its tape {sequel}"

    # ---------------------------------------------------------------------------------------- start

    async def _start(self) -> None:
        """Load the state that the process started from, and start the method."""
        method = self._job.method
        state = await self._first_state()
        self.state = state
        self.keep_lent()
        if self.is_worker:
            settle(state, self.replica)
        self.replica.scaling_rule = method.scaling_rule
        self._ctx.encoding = method.encoding(state)
        self._ctx.recorder = self.recorder
        if self.part.about.get("guards_updates"):
            self._ctx.guard_updates(state, None)
        run = method.run if self.is_worker else method.run_syncer
        self.task = asyncio.create_task(run(self._ctx, state), name=f"peer-{self.peer_id}")

    async def _first_state(self) -> MethodState:
        method = self._job.method
        about = self.part.about
        replica = self.replica
        replica.skipped_steps = about.get("skipped_steps", 0)
        if not self.is_worker:
            state = method.init_syncer(replica, self._job.training.workers)
            if about["start"] == "checkpoint":
                return self._checkpoint(self._merge).restore(replica, type(state))
            if about["start"] == "learners":
                state.note_lost()
            self._keep(state, self._merge)
            return state
        blank = method.init(replica)
        if about["start"] == "checkpoint" and about["donor"] is not None:
            lent = self._kept.checkpoints[self.part.donor_name, about["round"]]
            state = lent.restore(replica, type(blank))
            state.residuals.clear()
            return state
        if about.get("reopens"):  # see `cluster.process.ending.offers`
            state = self._checkpoint(about["round"] + 1).restore(replica, type(blank))
            state.rounds_completed = about["round"]
            return state
        if about["start"] == "checkpoint":
            return self._checkpoint(about["round"]).restore(replica, type(blank))
        if about["start"] == "seed":
            return blank
        if about.get("loan"):
            state = self._take_loan()
        else:
            state = await self._take_donation(blank)
        if about.get("moments_of") is not None and self.replica.optimizer is not None:
            kept = self._checkpoint(about["moments_of"]).tensors
            self.replica.optimizer.load_state_tensors(below("moments.", kept))
        return state

    def _take_loan(self) -> MethodState:
        method = self._job.method
        replica = self.replica
        remainder, *weights = (self._kept.lent[key] for key in _borrowed_by(self.part))
        for part, values in zip(method.lent_fragments(replica.layout), weights, strict=False):
            scatter(replica.parameters, part.slices, values.to(replica.parameters.device))
        return as_joiner(remainder, replica, method.init(replica), Loan(*self.part.about["loan"]))

    def _checkpoint(self, number: int) -> MemoryCheckpoint:
        checkpoint = self._kept.checkpoints.get((self.part.name, number))
        if checkpoint is None:
            raise RunFailed(
                f"{self.part.name} resumed from its checkpoint {number}, and no tape says how it "
                f"got there: was the run begun with run.tape = false?"
            )
        return checkpoint

    async def _take_donation(self, blank: MethodState) -> MethodState:
        about = self.part.about
        donor = about["donor"]
        theirs, donation = self._kept.donations[donor, about["generation"], about["round"]]
        entry = Entry(worker=self.peer_id, incarnation=0, start="donor", round=about["round"])
        await donate(theirs, self.peer_id, join_tag(entry), donation)
        state = await accept(self._ctx, donor, join_tag(entry), blank, self._job.moments)
        if state is None:
            raise RunFailed(f"the state of worker {donor} does not fit worker {self.peer_id}")
        return state

    # ----------------------------------------------------------------------------------- boundaries

    async def _boundary(self, ctx: WorkerContext, state: MethodState) -> None:
        """Keep the state where other processes continue from it."""
        kept = self._kept
        generation = self._sender.generation
        if self.is_worker:
            completed = state.rounds_completed
            number = completed
            if (self.peer_id, generation, completed) in kept.given:
                rounded = self._job.method.rounded_for_joiners
                donation = pack(self.replica, state, self._job.moments, rounded=rounded)
                kept.donations[self.peer_id, generation, completed] = ctx, donation
            key = (*self._origin, completed)
            if key in kept.borrowed:
                kept.lent[key] = remainder_of(self.replica, state)
        else:
            self._merge += 1
            number = self._merge
        self._keep(state, number)
        self.keep_lent()

    def keep_lent(self) -> None:
        """Keep a syncer's fragments that a joiner has borrowed as they are now."""
        kept = self._kept
        state = self.state
        if kept.borrowed and isinstance(state, SyncerState):
            for p, version in enumerate(state.versions.tolist()):
                key = (*self._origin, version, p)
                if key in kept.borrowed and key not in kept.lent:
                    part = self._job.method.lent_fragments(self.replica.layout)[p]
                    kept.lent[key] = gather(state.point, part.slices)

    def _keep(self, state: MethodState, number: int) -> None:
        """Keep a checkpoint if a process has resumed from it."""
        if (self.part.name, number) in self._kept.saved:
            checkpoint = MemoryCheckpoint.of(self.replica, state, self._sender.generation)
            self._kept.checkpoints[self.part.name, number] = checkpoint

    def _note_passed(self, completed: int, is_equal: bool) -> None:
        if self.has_reached:
            return
        self.completed = completed
        self.has_reached = completed == self._until
        if not self.has_finished:
            replica = self.replica
            self._at_boundary = (
                replica.parameters.clone(),
                replica.buffers.clone(),
                replica.counters.clone(),
            )
        self._passed(self, completed, is_equal)

    @property
    def has_finished(self) -> bool:
        """Return whether it is replayed to the end of its method."""
        return self._until is None and self.part.end == FINISHED

    @property
    def anchored(self) -> Anchored | None:
        """Return what the final model needs beside `vectors`, if it has finished."""
        if self.state is None or not self.has_finished:
            return None
        job = self._job
        return job.method.anchored(self.state, self.replica.layout, job.training.workers)

    @property
    def vectors(self) -> Vectors:
        """Return parameters [P], buffers and counters: of its end, or of its last boundary."""
        replica = self.replica
        return self._at_boundary or (replica.parameters, replica.buffers, replica.counters)

    # ------------------------------------------------------------------------------------------ end

    async def finish(self) -> None:
        """Cancel the method where its process was killed, or the replay is complete.

        Raises what the method has raised.
        """
        if self.task is None:
            return
        self.task.cancel()
        self.recorder.end()
        await asyncio.wait([self.task])
        error = None if self.task.cancelled() else self.task.exception()
        if error is not None:
            raise error
        if not self.is_worker and self.state is not None:  # a syncer saves when it ends
            self._keep(self.state, self._merge + 1)
