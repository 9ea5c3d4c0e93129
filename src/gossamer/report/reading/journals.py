"""The journals of a run's processes, gathered from folders and folded on one timeline.

The processes' own clocks differ, so `_set_clocks` finds that timeline.

Of long journals a report reads only some rounds, so that its memory does not grow with the run. A
first pass chooses rounds without parsing the lines, and a second parses only those. All journals
are read at the same rounds and their totals are cumulative, so the fold of these rounds is exact.
"""

import math
import re
from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from gossamer.cluster.record.fold import Event, RunFold
from gossamer.core.files.metrics_file import MetricsFile
from gossamer.core.files.run_files import SUMMARY, SYNCER_GLOB, WORKER_GLOB
from gossamer.core.metrics import thinned
from gossamer.events import ENDINGS, INCIDENTS
from gossamer.report.run_folder import read_json_object
from gossamer.stored.runs import completed_journal

ROUNDS_MAX = 5000  # of a journal that is read whole
_NEWEST = 100  # points of a curve that all stay

_Point = tuple[int, float]  # the round, and its loss

_KIND = re.compile(rb'"kind": "(\w+)"')
_ROUND = re.compile(rb'"(?:round|merge|to_round)": (\d+)')
_WORKER = re.compile(rb'"worker": (\d+)')
_LOSS = re.compile(rb'"(?:train_loss|eval_loss|loss_sum|loss|l2)": (-?\d+(?:\.\d+)?(?:e[-+]\d+)?)')
_CURVES = (b"round", b"reported", b"merged", b"measure", b"held_out", b"disagreement")
_PERIODIC = (*_CURVES, b"activity", b"checkpoint")
_BREAKS = (b"start", b"started", b"joined", b"lost", b"rollback", b"stopped", b"failed", b"end")
Life = Sequence[dict[str, Any]]  # the events of one process
_Fed = tuple[float, int | None, Event]  # the coordinator's time, the peer id, the event


class JournalReader:
    """Reads journals whole, except the long ones in `folders`.

    Of those it takes the newest rounds, the ones around a restart or rollback, and of each earlier
    stretch the last and that with the highest loss. Events that are not periodic all stay.
    """

    def __init__(self, folders: Iterable[Path] = ()) -> None:
        paths = {folder.resolve() for folder in folders}
        self._num_spans = max(16, min(256, 2048 // max(1, len(paths))))
        self._rounds: set[int] = set()
        self._scanned: dict[Path, int] = {}  # the number of lines of each long journal
        for path in paths:
            self._choose(path)

    def is_thinned(self, folder: Path) -> bool:
        """Return whether rounds of a journal are left out."""
        return folder.resolve() in self._scanned

    def read(self, folder: Path) -> list[dict[str, Any]]:
        """Return a journal's events. Raises as `MetricsFile.read` does."""
        num_scanned = self._scanned.get(folder.resolve(), 0)  # a running process has added more

        def skips(number: int, line: bytes) -> bool:
            if number > num_scanned or _found(_KIND, line) not in _PERIODIC:
                return False
            index = _found(_ROUND, line)
            return index is not None and int(index) not in self._rounds

        return list(MetricsFile(folder).read(skips))

    def _choose(self, folder: Path) -> None:
        curves: dict[object, list[_Point]] = defaultdict(list)
        unbroken: set[object] = set()  # the curves with a point since the last break
        is_long, num_lines = False, 0
        for line in MetricsFile(folder).lines():
            num_lines += 1
            kind = _found(_KIND, line)
            if kind in _BREAKS:
                self._rounds.update(points[-1][0] for points in curves.values())
                self._rounds.update(map(int, _ROUND.findall(line)))
                unbroken.clear()
            elif kind in _CURVES and (index := _found(_ROUND, line)):
                curve = kind if kind == b"round" else (kind, _found(_WORKER, line))
                if curve not in unbroken:
                    unbroken.add(curve)
                    self._rounds.update((int(index) - 1, int(index)))
                curves[curve].append((int(index), float(_found(_LOSS, line) or math.inf)))
                if len(curves[curve]) > ROUNDS_MAX:
                    curves[curve], is_long = self._thinned(curves[curve]), True
        for points in curves.values():
            self._rounds.update(at for at, _ in (self._thinned(points) if is_long else points))
        if is_long:
            self._scanned[folder] = num_lines

    def _thinned(self, points: list[_Point]) -> list[_Point]:
        old = points[:-_NEWEST]
        kept = thinned([index for index, _ in old], [[loss for _, loss in old]], self._num_spans)
        return [old[place] for place in kept] + points[-_NEWEST:]


def _found(pattern: re.Pattern[bytes], line: bytes) -> bytes | None:
    match = pattern.search(line)
    return None if match is None else match[1]


class Timeline:
    """The run's time: the seconds of the coordinator's clock in which any of `lives` went on."""

    def __init__(self, lives: Iterable[Life]) -> None:
        self._spans: list[list[float]] = []  # first and last clock, and the run's time before
        clocks = ([event["clock_s"] for event in life] for life in lives if life)
        for first_s, last_s in sorted((min(own), max(own)) for own in clocks):
            if self._spans and first_s <= self._spans[-1][1]:
                self._spans[-1][1] = max(self._spans[-1][1], last_s)
            else:
                self._spans.append([first_s, last_s, self.time_s(first_s)])

    def time_s(self, clock_s: float) -> float:
        """Return the run's time at a time of the coordinator's clock."""
        begun = bisect_right(self._spans, clock_s, key=lambda span: span[0])
        if not begun:
            return 0.0
        first_s, last_s, before_s = self._spans[begun - 1]
        return before_s + min(clock_s, last_s) - first_s


def _set_clocks(journals: Sequence[Sequence[Life]]) -> None:
    """Give a `clock_s` to the events that lack one, so that equal rounds end together."""
    ends: dict[int, float] = {}  # by round
    latest_s = 0.0
    old = [life for lives in journals for life in lives if "clock_s" not in life[0]]
    for life in sorted(old, key=lambda life: min(_round_ends(life), default=0)):
        own = _round_ends(life)
        times = [event["time_s"] for event in life if "time_s" in event] or [0.0]
        common = next((index for index in own if index in ends), None)
        time_s = _start_s(life, times[0])
        offset_s = latest_s - time_s if common is None else ends[common] - own[common]
        for event in life:
            time_s = event.get("time_s", time_s)
            event["clock_s"] = time_s + offset_s
        ends = {index: end_s + offset_s for index, end_s in own.items()} | ends
        latest_s = max(latest_s, time_s + offset_s)


def _round_ends(life: Life) -> dict[int, float]:
    return {e["round"]: e["time_s"] for e in life if e["kind"] in ("round", "joined", "end")}


def _start_s(life: Life, first_s: float) -> float:
    """Return when a process began; its first event may be from the end of a round."""
    for event in life:
        if event["kind"] == "activity":
            length_s = sum(event[key] for key in ("hidden_s", "training_s", "blocked_s"))
            return min(first_s, float(event["time_s"] - length_s))
    return first_s


@dataclass(frozen=True)
class StoredJournal:
    """The events in the folder of a process or launcher; `start` is the newest of that kind."""

    path: Path
    start: Event
    events: list[Event]
    is_thinned: bool

    @classmethod
    def read(cls, folder: Path, reader: JournalReader) -> StoredJournal | None:
        """Return the journal in a folder; None if it has none."""
        summary = read_json_object(folder / SUMMARY) if (folder / SUMMARY).is_file() else {}
        events = completed_journal(reader.read(folder), summary)
        starts = [event for event in events if event["kind"] == "start"]
        return cls(folder, starts[-1], events, reader.is_thinned(folder)) if starts else None

    @property
    def role(self) -> str:
        return next((role for role in ("worker", "syncer") if role in self.start), "launcher")

    @cached_property
    def lives(self) -> list[list[Event]]:
        """Return the events of each process that has written here for the newest run."""
        found: list[list[Event]] = []
        for event in self.events:
            if event["kind"] == "start" or not found:
                found.append([])
            found[-1].append(event)
        return [life for life in found if life[0].get("run_id") == self.start.get("run_id")]


def thinning_reader(folders: Sequence[Path]) -> JournalReader:
    """Return a reader that thins the long journals that `journals_in` finds for these folders."""
    paths = list(folders)
    for folder in folders:
        paths += [*folder.glob(WORKER_GLOB), *folder.glob(SYNCER_GLOB)]
        paths += folder.resolve().parent.glob(SYNCER_GLOB)
    return JournalReader(paths)


def journals_in(folder: Path, reader: JournalReader) -> list[StoredJournal]:
    """Return the journals in a run's folder, or a worker's with those of the syncers beside it."""
    own = StoredJournal.read(folder, reader)
    home = folder.resolve().parent if own is not None and own.role == "worker" else folder
    paths = [*sorted(folder.glob(WORKER_GLOB)), *sorted(home.glob(SYNCER_GLOB))]
    others = (StoredJournal.read(path, reader) for path in paths)
    return [journal for journal in (own, *others) if journal is not None]


class GatheredRun:
    """The journals of one run, of which at least one is a worker's or its launcher's."""

    def __init__(self, journals: Sequence[StoredJournal]) -> None:
        self.workers = {j.start["worker"]: j for j in journals if j.role == "worker"}
        self.launcher = next((j for j in journals if j.role == "launcher"), None)
        self.is_thinned = any(j.is_thinned for j in journals if j.role != "syncer")
        starts = [j.start for j in journals if j.role != "syncer"]
        starts.sort(key=lambda start: start.get("clock_s", 0.0))
        self.about: dict[str, Any] = {key: v for start in starts for key, v in start.items()}
        """The fields of the newest "start" events."""
        self.num_workers: int = self.about["workers"] or max(self.workers) + 1
        syncers = {self.num_workers + j.start["syncer"]: j for j in journals if j.role == "syncer"}
        self._num_syncers = self.about.get("syncers", len(syncers))
        self._peers = self.workers | syncers
        self._launched = [] if self.launcher is None else self.launcher.events

    def missing(self) -> list[int]:
        """Return the workers without a journal, or with one that lacks the end that they had."""
        ended = {e["worker"] for e in self._launched if e["kind"] == "end" and "worker" in e}
        return [
            worker
            for worker in sorted({*range(self.num_workers), *ended})
            if worker not in self.workers
            or (worker in ended and all(e["kind"] != "end" for e in self.workers[worker].events))
        ]

    def fold(self) -> RunFold:
        """Return the fold of all events, in the order of the coordinator's clock."""
        _set_clocks([journal.lives for journal in self._peers.values()])
        fed = [item for peer_id in self._peers for item in self._of_peer(peer_id)]
        fed += self._of_launcher({_identity(peer_id, event) for _, peer_id, event in fed} - {()})
        lives = [life for journal in self.workers.values() for life in journal.lives]
        if self.launcher is not None and self.missing():
            lives += [[e for e in life if e["kind"] == "reported"] for life in self.launcher.lives]
        timeline = Timeline(lives)
        fold = RunFold(self.num_workers, num_syncers=self._num_syncers)
        advised = set()  # each worker passes the coordinator's advice on
        for clock_s, peer_id, event in sorted(fed, key=lambda item: item[0]):
            if event.get("is_bottleneck"):
                if event["message"] in advised:
                    continue
                advised.add(event["message"])
            fields = {key: value for key, value in event.items() if key != "clock_s"}
            time_s, generation = timeline.time_s(clock_s), event.get("generation")
            fold.add(event["kind"], fields, time_s=time_s, worker=peer_id, generation=generation)
        return fold

    def _of_peer(self, peer_id: int) -> Iterator[_Fed]:
        """Yield a journal's events in the form in which its processes emitted them."""
        launched_s = self._launched[0]["clock_s"] if self._launched else float("inf")
        activity: Event | None = None
        last: Event = {}
        for event in (event for life in self._peers[peer_id].lives for event in life):
            kind, clock_s = event["kind"], event["clock_s"]
            fields = event
            if "totals" in event:
                totals = event["totals"]
                fields = event | totals | {"bytes_sent": sum(totals["bytes_by_kind"].values())}
            if kind == "activity":
                activity = {key: v for key, v in event.items() if key not in ("time_s", "clock_s")}
            elif kind == "round":
                own = activity if activity and activity["round"] == event["round"] else None
                boundary = {"kind": "boundary", "loss": event["train_loss"], "activity": own}
                yield clock_s, peer_id, fields | boundary
            elif kind == "start":
                # No peer notices the death of a process that is replaced at once.
                has_died = "generation" in last and last["kind"] not in ("end", "stopped")
                if has_died and clock_s < launched_s:
                    yield last["clock_s"], peer_id, {"kind": "lost"}
                yield clock_s, peer_id, {"kind": "resumed"}
            elif kind in ("lost", "joined") and clock_s >= launched_s:
                pass  # the launcher has the coordinator's events, which know the cause
            elif kind != "lost" or not self._has_left(event["worker"], clock_s):
                yield clock_s, peer_id, fields
            last = event

    def _has_left(self, peer_id: int, clock_s: float) -> bool:
        """Return whether a process that a peer saw go at this time has shut down gracefully."""
        lives = self._peers[peer_id].lives if peer_id in self._peers else []
        life = next((life for life in reversed(lives) if life[0]["clock_s"] <= clock_s), [])
        rejoins = any(e["kind"] == "joined" and e["clock_s"] > clock_s for e in life)
        return not rejoins and any(event["kind"] in ("end", "stopped") for event in life)

    def _of_launcher(self, known: set[tuple[object, ...]]) -> Iterator[_Fed]:
        """Yield the launcher's events that no journal has."""
        missing = self.missing()
        for event in self._launched:
            kind, worker, fields = event["kind"], event.get("worker"), event
            if kind in ("start", "started") or _identity(worker, event) in known:
                continue
            if kind in ("reported", *ENDINGS) and worker is not None:
                if worker not in missing:
                    continue
                if worker in self.workers:  # its journal lags, and has the only complete totals
                    done = (e for e in reversed(self.workers[worker].events) if "totals" in e)
                    if kind == "reported" and event["round"] <= next(done, {"round": 0})["round"]:
                        continue
                    fields = {key: value for key, value in event.items() if key != "bytes_sent"}
            yield event["clock_s"], worker, fields


def _identity(peer_id: int | None, event: Event) -> tuple[object, ...]:
    """Return what identifies an event that both a process and its launcher may have recorded."""
    if event["kind"] == "warning":
        return (event["message"],)
    if event["kind"] in ("out_of_sync", *INCIDENTS):
        return event["kind"], event.get("worker", peer_id), event.get("round")
    return ()


def gathered_runs(journals: Sequence[StoredJournal]) -> list[GatheredRun]:
    """Return the runs that journals belong to; a copy of a run is a run of its own."""
    groups: list[dict[object, StoredJournal]] = []
    newest: dict[str | None, dict[object, StoredJournal]] = {}  # by run id
    for journal in {journal.path.resolve(): journal for journal in journals}.values():
        run_id, process = (
            journal.start.get("run_id"),
            (journal.role, journal.start.get(journal.role)),
        )
        if run_id not in newest or process in newest[run_id]:
            newest[run_id] = {}
            groups.append(newest[run_id])
        newest[run_id][process] = journal
    runs = [list(group.values()) for group in groups]
    return [GatheredRun(run) for run in runs if any(j.role != "syncer" for j in run)]
