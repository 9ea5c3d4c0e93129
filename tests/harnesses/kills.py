"""Runs of which everything is killed at once, again and again, and started again.

A life of a run lasts from the start of its processes until all are killed, at a moment that is
drawn from a seed: after so many events, or while one process is held in the middle of a write. The
next life has to go on from where the run was, and leave no files that nobody needs.
"""

import asyncio
import os
import random
import shutil
import signal
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from gossamer.cluster.checkpoints.checkpoint import OWNER
from gossamer.cluster.checkpoints.syncer import SyncerCheckpoints
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.record.tape import TAPE
from gossamer.core.files.checkpoint_folders import LOCK
from gossamer.core.files.metrics_file import METRICS
from gossamer.core.files.run_files import NEEDS, RESERVED, syncer_folder, worker_folder
from harnesses.polling import wait_until
from harnesses.processes import Cluster, Process

POINTS = ("saving", "naming", "removing", "storing", "training")
STORE = "run.sqlite"
LATE_ROUNDS = 6  # a process that is not held by then will not be: another has done the write
FOLDERS = {"worker": WorkerCheckpoints, "syncer": SyncerCheckpoints}


@dataclass(frozen=True)
class Death:
    """When a life ends, and what is deleted then.

    Args:
        is_early: soon after the start, whatever the run has done by then. Otherwise each worker has
            got further than the run was.
        events: from then on, of all processes together.
        delay_s: after the last of them.
        point: where one process is held, and killed there; empty: none is.
        place: which process is held: workers first, syncers after them.
        ahead: how many rounds later than the newest it is held; 0: where the run goes on from,
            which is saved again. Or how many times five writes of the coordinator later.
        first: "coordinator" or "worker" (`place`, where that is one): dies a while before the
            others. A syncer does not: there are methods that train little without it.
        loses: "store" (the coordinator's), "worker" (the folder of `place`), or nothing.
    """

    is_early: bool = False
    events: int = 0
    delay_s: float = 0.0
    point: str = ""
    place: int = 0
    ahead: int = 1
    first: str = ""
    loses: str = ""

    @property
    def kinds(self) -> list[str]:
        """What is special about it, in words."""
        one_first = f"{self.first} first" if self.first else ""
        moment = self.point or one_first or ("early" if self.is_early else "late")
        return [moment, *([f"{self.loses} deleted"] if self.loses else [])]


def draw_death(seed: int, life: int, *, num_peers: int, longest_delay_s: float) -> Death:
    """Return the end of a life; the same for the same arguments."""
    draw = random.Random(f"{seed}/{life}")
    kind = draw.choices(("early", "late", "held", "one first"), (5, 5, 8, 4))[0]
    return Death(
        is_early=kind == "early",
        events=draw.randrange(60 if kind == "early" else 12),
        delay_s=draw.uniform(0, longest_delay_s),
        point=draw.choice(POINTS) if kind == "held" else "",
        place=draw.randrange(num_peers),
        ahead=draw.randrange(4),
        first=draw.choice(("coordinator", "worker")) if kind == "one first" else "",
        loses=draw.choices(("", "store", "worker"), (6, 1, 1))[0],
    )


@dataclass
class Kills:
    """One run that is killed and started again. It saves each round, and never comes to its end."""

    run: Cluster
    lives: int = 0
    lost: Counter[int] = field(default_factory=Counter)  # how often so many rounds were lost
    back_after_s: list[float] = field(default_factory=list)
    newest: dict[int, int] = field(default_factory=dict)  # by worker: rounds completed
    _began_with: dict[int, int] = field(default_factory=dict)  # the same, when it was last resumed
    _merges: dict[int, int] = field(default_factory=dict)  # by syncer: the newest on its disk
    _began_s: float = 0.0
    _dead: Process | None = None  # killed before the others

    @property
    def _in_step(self) -> bool:
        return self.run.job.method.num_syncers == 0

    @property
    def _processes(self) -> list[Process]:
        run = self.run
        return [run.coordinator, *run.workers.values(), *run.syncers.values()]

    # -------------------------------------------------------------------------------- one life

    def live(self, death: Death) -> None:
        """Start everything, kill it, and check what the run went on from.

        Raises `AssertionError` where it has lost more than it may, does not go on, or leaves files.
        """
        self._start(death)
        if death.is_early:
            self._until("event", lambda: self._num_events() >= death.events)
        else:
            self._wait_for_progress(death)
        if death.first:
            self._kill_first(death)
        time.sleep(death.delay_s)
        self._kill()
        self._check_resumed()
        self._note_progress()
        self._check_files()
        self._lose(death)
        self.lives += 1

    def end(self) -> None:
        """Start everything once more, and end it in order."""
        self._start(Death())
        self._wait_for_progress(Death())

        async def dismiss_all() -> None:
            client = Client(self.run.address)
            await client.drain(None)
            await client.close()

        asyncio.run(dismiss_all())
        self._until_gone()
        self._check_resumed()
        self._check_files(in_order=True)

    def _start(self, death: Death) -> None:
        run, holds, self._dead = self.run, {}, None
        if death.point == "storing":
            run.start_coordinator(hold=[("storing", 1 + 5 * death.ahead)])
        else:
            run.start_coordinator()
            if death.point:
                holds = {death.place: [(death.point, self._round_to_hold(death))]}
        self._began_s = time.time()
        for worker in range(run.job.training.workers):
            run.start(worker, hold=holds.get(worker, []))
        for index in range(run.job.method.num_syncers):
            hold = holds.get(run.job.training.workers + index, [])
            run.start_syncer(index, hold=hold)

    def _round_to_hold(self, death: Death) -> int | None:
        """Return the number of the round or merge that a process is held at; None: the first."""
        num_workers = self.run.job.training.workers
        is_syncer = death.place >= num_workers
        newest = self._merges if is_syncer else self.newest
        number = newest.get(death.place - num_workers * is_syncer, 0) + death.ahead
        if death.point == "removing":
            number -= FOLDERS["syncer" if is_syncer else "worker"].kept
        return number if number > 0 else None

    def _wait_for_progress(self, death: Death) -> None:
        """Wait until each worker is further than before, or one is held."""
        processes = self._processes

        def is_held() -> bool:
            return any(process.find("held") for process in processes)

        def is_past(rounds: int) -> bool:
            return all(
                self._round_of(worker) > self._goal(worker) + rounds for worker in self.run.workers
            )

        if death.point:
            self._until("progress", lambda: is_held() or is_past(LATE_ROUNDS))
            return
        self._until("progress", lambda: is_past(0))
        known = self._num_events()
        self._until("event", lambda: self._num_events() >= known + death.events)

    def _goal(self, worker: int) -> int:
        """Return the newest round that the worker has to pass."""
        if self._in_step:
            return max(self.newest.values(), default=0)
        return self.newest.get(worker, 0)

    def _round_of(self, worker: int) -> int:
        events = self.run.workers[worker].find("completed")
        return events[-1]["round"] if events else -1

    def _num_events(self) -> int:
        return sum(len(process.events) for process in self._processes)

    def _until(self, what: str, condition: Callable[[], Any]) -> None:
        """Wait for something that the processes tell, or that becomes of them."""

        def ended() -> list[str]:
            alive = (p for p in self._processes if p is not self._dead and what != "end")
            return [f"{p.name} has ended by itself" for p in alive if p.ended]

        def told() -> str:
            return "\n".join([what, *(f"{p.name}:\n{p.tail()}" for p in self._processes)])

        wait_until(condition, told, unless=ended, pause_max_s=0.002)

    def _kill_first(self, death: Death) -> None:
        """Kill one process, and let the others go on for a while."""
        run = self.run
        is_worker = death.first == "worker" and death.place in run.workers
        self._dead = run.workers[death.place] if is_worker else run.coordinator
        self._dead.kill()
        known = self._num_events()
        self._until("event", lambda: self._num_events() >= known + 4 * death.events)

    def _kill(self) -> None:
        """kill -9 to all at once; none is left when this returns."""
        processes = [process for process in self._processes if process is not self._dead]
        for process in processes:
            process.wait_pid()
        for process in processes:
            assert not process.ended, f"{process.name} has ended by itself: {process.tail()}"
            os.kill(process.pid, signal.SIGKILL)
        self._until_gone()

    def _until_gone(self) -> None:
        """Wait until no process is left, and all that they told is here."""
        places = [Path(f"/proc/{process.pid}") for process in self._processes]
        self._until("end", lambda: not any(place.exists() for place in places))
        self._until("end", lambda: all(process.ended for process in self._processes))

    def _lose(self, death: Death) -> None:
        run = self.run
        if death.loses == "store":
            for file in run.folder.glob(f"{STORE}*"):
                file.unlink()
        elif death.loses == "worker" and death.place in run.workers:
            shutil.rmtree(worker_folder(run.folder, death.place), ignore_errors=True)
            self.newest.pop(death.place, None)
            self._began_with.clear()  # the others may be a round behind

    # -------------------------------------------------------------------------------- accounts

    def _check_resumed(self) -> None:
        """Count the rounds that were lost by the kill before this life."""
        num_workers, began = self.run.job.training.workers, dict[int, int]()
        for event in self.run.coordinator.find("entry"):
            place, completed = event["worker"], event["round"]
            if event["start"] not in ("seed", "checkpoint"):
                continue
            if place < num_workers:
                began.setdefault(place, completed)
            elif event["start"] == "checkpoint":  # from the seed: no worker has saved a round yet
                had_merged = self._merges.get(place - num_workers, 0)
                assert completed >= had_merged, f"syncer: {completed} merges, not {had_merged}"
        if not began:
            return  # killed before the run had begun again
        times = [p.find("boundary")[0]["at"] for p in self._processes if p.find("boundary")]
        if times:
            self.back_after_s.append(min(times) - self.run.coordinator.events[0]["at"])
        if self._in_step:  # all have one newest round
            had = dict.fromkeys(began, max(self.newest.values(), default=0))
            is_idle = max(self._began_with.values(), default=-1) == max(had.values())
            self.newest = {w: min(n, *began.values()) for w, n in self.newest.items()}
        else:
            had = {worker: self.newest.get(worker, 0) for worker in began}
            is_idle = False
        lost = {worker: had[worker] - completed for worker, completed in began.items()}
        for worker, rounds in lost.items():
            most = 0 if is_idle or self._began_with.get(worker) == had[worker] else 1
            assert 0 <= rounds <= most, (
                f"completed were {had} rounds (by worker; {self._began_with} when that life "
                f"began), and the run went on from {began}"
            )
        self.lost.update([max(lost.values())] if self._in_step else lost.values())
        self.newest |= began
        self._began_with = began

    def _note_progress(self) -> None:
        for worker in self.run.workers:
            if (completed := self._round_of(worker)) >= 0:
                self.newest[worker] = completed
        for index in self.run.syncers:
            folder = syncer_folder(self.run.folder, index)
            self._merges[index] = max(SyncerCheckpoints(folder).numbers(), default=0)

    # ----------------------------------------------------------------------------------- files

    def _check_files(self, *, in_order: bool = False) -> None:
        """Check that nothing is left that nobody will need or remove."""
        run = self.run
        known = {f"worker-{index:03d}": process for index, process in run.workers.items()}
        known |= {f"syncer-{index:03d}": process for index, process in run.syncers.items()}
        for path in run.folder.iterdir():
            assert path.name in known or path.name.startswith(STORE), f"orphan: {path}"
        for name, process in known.items():
            has_swept = process.find("boundary") or process.find("durable")
            if has_swept and (run.folder / name).is_dir():
                self._check_folder(run.folder / name, in_order=in_order)

    def _check_folder(self, root: Path, *, in_order: bool) -> None:
        kind = FOLDERS[root.name.split("-")[0]]
        names = sorted(path.name for path in root.iterdir() if path.name not in (OWNER, LOCK))
        saved = [name for name in names if name.startswith(kind.stem)]
        partial = [name for name in names if name.startswith(".")]
        rounds = [name for name in names if name.startswith("round-")]  # a syncer keeps some too
        assert len(rounds) <= 2 * FOLDERS["worker"].kept, f"{root} keeps {names}"
        others = [name for name in names if name not in (*saved, *rounds, *partial, TAPE, METRICS)]
        assert len(saved) <= kind.kept + (not in_order), f"{root} keeps {names}"
        for name in partial:  # what was written or removed when the process was killed
            is_new = (root / name).stat().st_ctime >= self._began_s
            is_reused = name in (NEEDS, RESERVED)  # by the next process
            assert (is_new or is_reused) and not in_order, f"orphan: {root / name}, of {names}"
        assert len(others) <= 1 and all(n.startswith("abandoned-") for n in others), names
