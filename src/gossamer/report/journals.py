"""The journals of a run's processes, gathered from folders and folded on one timeline."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

from gossamer.cluster.record.fold import Event, RunFold
from gossamer.core.files.run_files import SUMMARY, SYNCER_GLOB, WORKER_GLOB
from gossamer.events import ENDINGS, INCIDENTS
from gossamer.report.long_journals import JournalReader
from gossamer.report.run_folder import read_json_object
from gossamer.report.timeline import Timeline, set_clocks
from gossamer.stored.runs import completed_journal

_Fed = tuple[float, int | None, Event]  # the coordinator's time, the peer id, the event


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
        set_clocks([journal.lives for journal in self._peers.values()])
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
