"""Replaying a run: all its processes in one, event by event in the order of their tapes.

A process's next event takes effect once the replay of its sender has produced the message that it
names. All tasks that it wakes run before the next event, as in `cluster.record.tape`. Where
several processes are ready, the earliest event is taken, so that few messages have to be stored.
"""

import asyncio
import copy
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import chain

from gossamer.cluster.changes import MAY_CHANGE, changes_between
from gossamer.cluster.job import Job
from gossamer.cluster.model.averaging import Vectors
from gossamer.decoupled.anchored_average import Anchored
from gossamer.errors import GossamerError, RunFailed, kind_of
from gossamer.lab.replay.player import Player, StartStates
from gossamer.lab.replay.replayer import MessageStore
from gossamer.lab.replay.tapes import TapedPart
from gossamer.sim.clock import VirtualLoop


@dataclass(frozen=True)
class ReplayedWorker:
    """The outcome of one worker.

    Args:
        completed: rounds that it has done.
        vectors: parameters [P], buffers and counters, after its last round.
        has_finished: whether that is the end of its method.
        differs_at: the first boundary, by completed rounds, at which its parameters were not those
            of the run.
    """

    worker: int
    completed: int
    vectors: Vectors
    has_finished: bool
    differs_at: int | None
    anchored: Anchored | None = None


class Replay:
    """Replays a run.

    Args:
        parts: the parts of all its processes, by the time of their start.
        job: the job of the run, or another one for the same sequence of events ("what if").
        until: rounds after which the workers' vectors are wanted; None: those of their ends.
    """

    def __init__(self, parts: Sequence[TapedPart], job: Job, *, until: int | None = None) -> None:
        self._job = job
        self._parts = parts
        self._until = until
        self._kept = StartStates(parts)
        self._store = MessageStore()
        self._waiting: dict[str, deque[TapedPart]] = {}  # by name, which outlasts a resize
        for part in parts:
            self._waiting.setdefault(part.name, deque()).append(part)
        self._jobs: dict[tuple[int, int], Job] = {}
        self._players: dict[str, Player] = {}  # the present part of each process
        self._outcomes: dict[int, ReplayedWorker] = {}
        self._differs_at: dict[int, int] = {}

    def run(self) -> list[ReplayedWorker]:
        """Replay the run, and return the outcome of each worker.

        Raises `RunFailed` where the tapes do not fit each other or the job, and `NonFiniteError`
        where a worker has diverged that did not in the run.
        """
        parts = [part for own in self._waiting.values() for part in own if part.is_worker]
        if all(self._begins_later(part) for part in parts):
            raise RunFailed(
                f"no tape begins before {self._until} rounds were done; ask for a later round"
            )
        loop = VirtualLoop()  # type: ignore[abstract]
        try:
            loop.run_until_complete(self._run())
        finally:
            for player in self._players.values():
                player.recorder.end()
            loop.close()
            for player in self._players.values():
                player.reader.close()
        return [self._outcomes[worker] for worker in sorted(self._outcomes)]

    async def _run(self) -> None:
        while True:
            for name, parts in self._waiting.items():
                if name not in self._players and parts:
                    self._players[name] = self._next_player(parts)
            if all(player.has_reached for player in self._players.values() if player.is_worker):
                break  # until then all continue, as others may need what they send
            ready = [player for player in self._players.values() if player.is_ready()]
            ready = ready or [p for p in self._players.values() if p.is_ready(in_part=True)]
            if not ready:
                raise self._stuck()
            player = min(ready, key=lambda player: player.time_s)
            if player.is_over:
                await self._end(player)
            else:
                await player.advance()
                await asyncio.sleep(1e-9)  # lets all woken tasks run
                player.keep_lent()
        for player in list(self._players.values()):
            await self._end(player)

    def _next_player(self, parts: deque[TapedPart]) -> Player:
        part = parts.popleft()
        job = self._job_of(part.process["workers"], part.process["rounds"])
        job = self._with_settings_of(part, job)
        comes_again = not all(self._begins_later(later) for later in parts)
        until = None if comes_again else self._until
        return Player(part, job, self._store, self._kept, until=until, passed=self._note_passed)

    def _begins_later(self, part: TapedPart) -> bool:
        """Return whether a part begins after the rounds that are wanted: others may need it."""
        return self._until is not None and part.is_worker and part.about["round"] >= self._until

    def _job_of(self, workers: int, rounds: int) -> Job:
        """Return the job for these numbers of workers and rounds, which a resume may change."""
        job = self._jobs.get((workers, rounds))
        if job is None:
            training = self._job.training.model_copy(update={"workers": workers, "rounds": rounds})
            # The task divides its data by the number of workers, so each job needs a copy.
            job = replace(self._job, training=training, task=copy.copy(self._job.task))
            self._jobs[workers, rounds] = job
        return job

    def _with_settings_of(self, part: TapedPart, job: Job) -> Job:
        """Return `job` with a part's settings: its site's own, and those that changed later."""
        then, last = (each.process["configuration"] for each in (part, self._parts[-1]))
        former: dict[str, dict[str, object]] = {"method": {}, "train": {}}
        for key, (value, _) in changes_between(then, last).items():
            table, _, name = key.partition(".")
            if table in former and key in MAY_CHANGE:
                former[table][name] = value
        return replace(
            job,
            method=job.method.model_copy(update=former["method"]),
            training=job.training.model_copy(update=former["train"]),
        )

    def _note_passed(self, player: Player, completed: int, is_equal: bool) -> None:
        if player.is_worker and not is_equal:
            self._differs_at.setdefault(player.peer_id, completed)

    async def _end(self, player: Player) -> None:
        """End a process's part, so that its next one can begin."""
        try:
            await player.finish()
        except GossamerError as error:
            if player.part.end not in (kind_of(error), None):  # None: killed right after it
                raise
        player.reader.close()
        peer_id = player.peer_id
        del self._players[player.part.name]
        left = chain((own.part for own in self._players.values()), *self._waiting.values())
        if all(part.peer_id != peer_id for part in left):
            self._store.forget(peer_id)
        if player.is_worker and not self._begins_later(player.part):
            self._outcomes[peer_id] = ReplayedWorker(
                worker=peer_id,
                completed=player.completed,
                vectors=player.vectors,
                anchored=player.anchored,
                has_finished=player.has_finished,
                differs_at=self._differs_at.get(peer_id),
            )

    def _stuck(self) -> RunFailed:
        """Return the error of tapes that do not fit together."""
        error = RunFailed(
            "the tapes do not fit what the workers do here: another version of gossamer, other "
            "data, a setting that changes what is sent, or a tape that is not whole"
        )
        for player in self._players.values():
            error.add_note(f"{player.part.name} {player.waits_for()}")
        return error
