"""Runs read from their folders, in one form for tables and figures."""

import os
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any, NamedTuple

import numpy as np

from gossamer.cluster.record.fold import RunFold
from gossamer.core.files.checkpoint_folders import is_locked
from gossamer.core.files.run_files import SUMMARY
from gossamer.core.shell import printable
from gossamer.errors import ConfigError
from gossamer.events import INCIDENTS
from gossamer.recipe.loading import flat
from gossamer.report.comparison import Comparison, is_comparison, with_targets
from gossamer.report.event_lines import IN_ORDER
from gossamer.report.outcomes import row_of, row_so_far, with_equal_time
from gossamer.report.over_seeds import over_seeds
from gossamer.report.pair_rates import Pair, pairs_of_events
from gossamer.report.reading.delivered import replacement_in, with_evaluation_of
from gossamer.report.reading.journals import (
    GatheredRun,
    JournalReader,
    StoredJournal,
    gathered_runs,
    journals_in,
    thinning_reader,
)
from gossamer.report.run_folder import RunFolder, read_json_object
from gossamer.runtime.measure.pooled import rounds_of
from gossamer.runtime.performance.verdict import answer_in, lines_in

Event = Mapping[str, Any]

TRAINING = "training"
HIDDEN = "training, overlapped with communication"
BLOCKED = "blocked by communication"
DEAD = "dead"
JOINING = "joining"
ACTIVITIES = (TRAINING, HIDDEN, BLOCKED, DEAD, JOINING)
RETURNS = ("joined", "resumed", "entry")  # the events that end a process's absence
_LENGTHS = {
    HIDDEN: "hidden_s",
    TRAINING: "training_s",
    BLOCKED: "blocked_s",
}  # of a round, in order
_FAULTS = frozenset(
    (
        "lost",
        "joined",
        "resumed",
        "died",
        "given_up",
        "out_of_sync",
        "warning",
        "waiting",
        "failed",
        "stopped",
        *INCIDENTS,
    )
)
# Settings in which runs may differ that are compared over seeds: they change rounding at most.
_ALIKE = (
    *("seed", "task.settings.seed", "train.device"),
    *("run.threads", "run.checkpoint_every", "run.track", "run.tape"),
)
# A spike is a loss of _SPIKE times the median of the _BEFORE rounds before it, which also exceeds
# that median by _NOISE times the median change in the last _NOISY rounds.
_SPIKE = 1.05
_BEFORE = 5
_NOISE = 5.0
_NOISY = 30


class Span(NamedTuple):
    """An activity of a worker, from one moment to another; seconds since the run began."""

    worker: int
    activity: str
    start_s: float
    end_s: float


class Point(NamedTuple):
    """A value at the end of a round, with the time, samples and bytes until then."""

    round: int
    time_s: float
    samples: float
    bytes_sent: float  # by one worker, on average
    value: float
    step: float = 0.0


@dataclass(frozen=True)
class Record:
    """A run, finished or not, or one worker of a run that `launch RECIPE` did not start.

    Args:
        label: its name among others.
        path: its folder.
        row: its line in the table.
        settings: by dotted key.
        state: "finished", "running", "stopped after round 7", or how it has failed.
        events: the events of its `metrics.jsonl`.
        pairs: the rates that its processes achieved; of a worker those to it and to the syncers.
        sites: each worker's figures in each round, if read from journals; see `RunFold.sites`.
        abandoned: such rows of the rounds that the run has gone back behind.
        run: in a worker's record, that of its whole run.
        is_thinned: some rounds are left out, so that it has no timeline.
    """

    label: str
    path: Path
    row: Mapping[str, Any]
    settings: Mapping[str, Any]
    state: str
    events: Sequence[Event]
    pairs: Sequence[Pair] = ()
    sites: Mapping[int, Sequence[Event]] = field(default_factory=dict)
    abandoned: Sequence[Event] = ()
    run: Record | None = None
    is_thinned: bool = False

    @classmethod
    def of_fold(
        cls, fold: RunFold, label: str, path: Path, about: Event, settings: Event
    ) -> Record:
        """Return the record of a real run; `about` adds to its row, such as the method."""
        events = fold.events()
        pairs = pairs_of_events(event for event in events if event["kind"] == "rates")
        row = {"label": label, **fold.row(), **about}
        record = cls(printable(label), path, row, settings, fold.state(), events, pairs)
        return replace(record, sites=fold.sites(), abandoned=list(fold.abandoned))

    @property
    def folder(self) -> RunFolder:
        """Return the run's folder, which has the trained parameters (`averaged_model()`)."""
        return RunFolder(self.path)

    @property
    def is_real(self) -> bool:
        """Return whether the run was between real processes, in real time."""
        return self.row.get("world") == "cluster"

    @property
    def inner_steps(self) -> int:
        """Return the planned steps of a round; 0 if they are unknown."""
        return int(self.row.get("inner_steps") or self.settings.get("method.inner_steps") or 0)

    def name_of(self, peer_id: int) -> str:
        """Return a process's role and index."""
        syncer = peer_id - self.row["workers"]
        is_syncer = 0 <= syncer < self.settings.get("method.syncers", 0)
        return f"syncer {syncer}" if is_syncer else f"worker {peer_id}"

    def of(self, kind: str) -> list[Event]:
        """Return the run's events of one kind."""
        return [event for event in self.events if event["kind"] == kind]

    def points(self, key: str) -> list[Point]:
        """Return the values of `key` over the rounds, where it was measured."""
        rounds = {event["round"]: event for event in self.of("round")}
        num_senders = 1 if "worker" in self.row else self.row["workers"]  # a worker's own bytes
        steps = {0: 0} | {
            e["round"]: e["step"]
            for e in self.events
            if e["kind"] in ("activity", "step") and "step" in e
        }
        # Not every run records steps: a simulation does not.
        last, far = max(steps), max(rounds, default=0) + 1
        steps[last + far] = steps[last] + far * self.inner_steps
        known = np.array(sorted(steps.items()), dtype=np.float64).T.copy()
        found = []
        for event in self.events:
            value = event.get(key) if event["kind"] in ("round", "measure") else None
            if value is None:
                continue
            done = rounds.get(event["round"], {})
            found.append(
                Point(
                    event["round"],
                    event["time_s"],
                    done.get("samples_total", 0),
                    done.get("bytes_sent_total", 0) / num_senders,
                    value,
                    float(np.interp(rounds_of(event), known[0], known[1])),
                )
            )
        return found

    def spikes(self) -> list[Point]:
        """Return the rounds whose training loss rose by more than 5 %, and more than by noise.

        It is compared with the median of the five rounds before, and its rise with how much the
        loss usually changes from round to round.
        """
        losses = self.points("train_loss")
        values = [point.value for point in losses]
        changes = [abs(late - early) for early, late in pairwise(values)]
        found = []
        for index in range(_BEFORE, len(losses)):
            usual = median(values[index - _BEFORE : index])
            noise = median(changes[max(0, index - 1 - _NOISY) : index - 1])
            if values[index] > max(_SPIKE * usual, usual + _NOISE * noise):
                found.append(losses[index])
        return found

    def spans(self) -> list[Span]:
        """Return what each worker did at which time.

        Of a round only the lengths are known: communication begins behind training, and what
        blocked the worker comes last.
        """
        worked = list(self._worked())
        return [*worked, *self._absences(worked)]

    def _worked(self) -> Iterator[Span]:
        for event in self.of("activity"):
            start_s = event["time_s"] - sum(event[key] for key in _LENGTHS.values())
            for activity, key in _LENGTHS.items():
                if event[key] > 0:
                    yield Span(event["worker"], activity, start_s, start_s + event[key])
                start_s += event[key]

    def _absences(self, worked: Sequence[Span]) -> Iterator[Span]:
        """Yield the times from a worker's loss to its return, and from there to its first round."""
        over_s = max((event["time_s"] for event in self.events if "time_s" in event), default=0.0)
        lost: dict[int, float] = {}
        for event in self.events:
            worker = event.get("worker")
            kind = event["kind"]
            if worker is None or "time_s" not in event:
                continue
            if kind == "lost" and event.get("cause") not in IN_ORDER:
                lost[worker] = event["time_s"]
            elif kind in RETURNS and worker in lost:
                back_s = event["time_s"]
                yield Span(worker, DEAD, lost.pop(worker), back_s)
                starts = (s.start_s for s in worked if s.worker == worker and s.start_s >= back_s)
                yield Span(worker, JOINING, back_s, min(starts, default=over_s))
        yield from (Span(worker, DEAD, lost_s, over_s) for worker, lost_s in lost.items())

    def exchanges(self) -> dict[tuple[int, int], int]:
        """Return the rounds in which a worker sent something to another: {(from, to): number}."""
        return Counter((e["worker"], peer) for e in self.of("activity") for peer in e["sent_to"])

    def faults(self) -> list[Event]:
        """Return the events that explain failures."""
        return [e for e in self.events if e["kind"] in _FAULTS and not e.get("repeats")]


def read_records(folders: Sequence[Path], *, thins: bool = False) -> list[Record]:
    """Return the runs in the folders of runs, comparisons and workers, each with its own label.

    Runs that are active, stopped or failed are read as far as they came. A run that is named
    twice is there once. Where only journals record a run, each of its workers is returned.

    Args:
        thins: read only some rounds of a long real run; see `JournalReader`.
    """
    gathered = [
        f for f in folders if f.is_dir() and not (RunFolder(f).has_begun or is_comparison(f))
    ]
    reader = thinning_reader(gathered if thins else ())
    records: list[Record] = []
    journals: list[StoredJournal] = []
    for folder in folders:
        if not folder.is_dir():
            raise ConfigError(
                f"no folder {str(folder)!r}; give the folder of a run or a comparison"
            )
        own = journals_in(folder, reader) if folder in gathered else []
        journals += own
        records += [] if own else _records_in(folder, thins=thins)
    records += [record for run in gathered_runs(journals) for record in _gathered_records(run)]
    if journals and not records:
        raise ConfigError(f"{str(folders[0])!r} has only a syncer's events; add a worker's folder")
    given = [folder.resolve() for folder in folders]

    def position(record: Record) -> int:
        path = record.path.resolve()
        return next((n for n, folder in enumerate(given) if folder in (path, path.parent)), 0)

    found: dict[Path, Record] = {}
    for record in sorted(records, key=position):
        found.setdefault(record.path.resolve(), record)
    return _compared(list(found.values()))


def whole_runs(records: Sequence[Record]) -> list[Record]:
    """Return records with each run in place of its workers."""
    if all(record.run is None for record in records):
        return list(records)
    runs = (record.run or record for record in records)
    return _compared(list({id(run): run for run in runs}.values()))


def _compared(records: list[Record]) -> list[Record]:
    """Return records with labels of their own, and with their losses after equal time."""
    paths: dict[str, list[Path]] = {}
    for record in records:
        paths.setdefault(record.label, []).append(record.path.resolve())
    records = [
        replace(r, label=_told_apart(r.label, r.path.resolve(), paths[r.label])) for r in records
    ]
    if len({record.is_real for record in records}) > 1:  # times that do not compare
        return records
    rows = with_equal_time([r.row for r in records], [r.of("measure") for r in records])
    return [replace(record, row=row) for record, row in zip(records, rows, strict=True)]


def _told_apart(label: str, path: Path, paths: Sequence[Path]) -> str:
    """Return a run's label, with the end of its path if other runs have that label too."""
    if len(paths) == 1:
        return label
    return f"{label} ({printable(_short(path, paths)).removeprefix(f'{label}-')})"


def _short(path: Path, paths: Sequence[Path]) -> str:
    """Return the shortest end of a path that no other of the paths has."""
    for length in range(1, len(path.parts)):
        if sum(other.parts[-length:] == path.parts[-length:] for other in paths) == 1:
            return "/".join(path.parts[-length:])
    return str(path)


def by_seeds(records: Sequence[Record]) -> dict[str, list[Record]]:
    """Return the runs by name, in groups whose settings differ in nothing but the seed.

    Runs with the same seed as well, such as the workers of one run, are in groups of their own.
    """
    groups: dict[tuple[str, int], list[Record]] = {}
    num_alike: Counter[tuple[str, object]] = Counter()
    for record in records:
        settings = sorted((key, str(value)) for key, value in record.settings.items())
        others = str([pair for pair in settings if pair[0] not in _ALIKE])
        run = others, record.settings.get("seed")
        groups.setdefault((others, num_alike[run]), []).append(record)
        num_alike[run] += 1
    names = [group[0].row.get("label") for group in groups.values()]
    return {
        printable(str(name)) if len(group) > 1 and names.count(name) == 1 else group[0].label: group
        for name, group in zip(names, groups.values(), strict=True)
    }


def table_rows(records: Sequence[Record]) -> list[dict[str, Any]]:
    """Return the rows of a table: one for all runs that differ in nothing but their seed."""
    return over_seeds(
        [
            [{**record.row, "label": name} for record in group]
            for name, group in by_seeds(records).items()
        ]
    )


def _subject_of(records: Sequence[Record]) -> Record | None:
    """Return the one run that a report is about; runs of one worker beside it are its baselines."""
    runs = [record for record in records if record.row["workers"] > 1] or records
    return runs[0] if len(runs) == 1 else None


def verdict_answer(records: Sequence[Record]) -> str:
    """Return the sentence with which a report on one run begins; empty if it has none."""
    run = _subject_of(records)
    return printable((run and answer_in(run.row)) or "")


def verdict_lines(records: Sequence[Record]) -> list[str]:
    """Return the verdict of the one run that a report is about; a comparison has only its table."""
    run = _subject_of(records)
    if run is None:
        return []
    lines = [printable(line) for line in lines_in(run.row)]
    if lines and len(records) > 1:
        lines[0] = f"{run.label} {lines[0]}"
    return lines


def pairs_by_run(records: Sequence[Record]) -> dict[str, list[Pair]]:
    """Return the pairs of each run that has some, by label; the workers of a run count as one."""
    found: dict[str, list[Pair]] = {}
    for run in whole_runs(records):
        run_id = run.row.get("run_id")
        found[run.label if run_id is None else f"run {printable(run.path.resolve().name)}"] = list(
            run.pairs
        )
    return {label: pairs for label, pairs in found.items() if pairs}


def differing_settings(records: Sequence[Record]) -> dict[str, list[Any]]:
    """Return the settings that are not the same for all: {key: one value a run}."""
    keys = {key: None for record in records for key in record.settings}
    values = {key: [record.settings.get(key) for record in records] for key in keys}
    return {key: found for key, found in values.items() if any(v != found[0] for v in found)}


def _records_in(folder: Path, *, thins: bool) -> list[Record]:
    if not is_comparison(folder):
        return [_run_record(RunFolder(folder), thins=thins)]
    comparison = Comparison.reopen(folder)
    begun = [entry for entry in comparison.entries if comparison.folder_of(entry).has_begun]
    if not begun:
        raise ConfigError(f"the comparison in {str(folder)!r} has no run yet")
    records = [_run_record(comparison.folder_of(entry), entry.label) for entry in begun]
    rows = with_targets(begun, [r.row for r in records], [r.of("measure") for r in records])
    return [replace(record, row=row) for record, row in zip(records, rows, strict=True)]


def _run_record(run: RunFolder, label: str | None = None, *, thins: bool = False) -> Record:
    settings = run.settings()
    is_real = settings.get("run.world") == "cluster"
    reader = JournalReader([run.path] if thins and is_real else ())
    written = reader.read(run.path)
    events = _without_repeats(written) if is_real else written
    if run.is_finished:
        row, state = row_of(run, written), "finished"
        state = state if row["failure"] is None else f"failed: {row['failure']}"
    else:
        row, state = row_so_far(settings, events), _state(run.path, events)
    name = label or str(settings["method.name"])
    pairs = pairs_of_events(event for event in events if event["kind"] == "rates")
    row = {"label": name, **row}
    record = Record(printable(name), run.path, row, settings, state, events, pairs)
    return replace(record, is_thinned=reader.is_thinned(run.path))


def _without_repeats(events: Sequence[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return events without the rounds that their run has later gone back behind."""
    kept = []
    following = float("inf")
    for event in reversed(events):
        if event["kind"] in ("round", "measure") and event["round"] >= following:
            continue
        if event["kind"] == "round":
            following = event["round"]
        elif event["kind"] == "rollback":
            following = min(following, event["to_round"] + 1)
        kept.append(event)
    return kept[::-1]


def _state(path: Path, events: Sequence[Event]) -> str:
    last = events[-1] if events else {}
    if last.get("kind") == "failed":
        return f"failed: {last['reason']}"
    if is_locked(path):
        return "running"
    return f"stopped after round {max((e.get('round', 0) for e in events), default=0)}"


def gathered_record(run: GatheredRun) -> Record:
    """Return the record of a whole run from its journals."""
    paths = [journal.path for journal in run.workers.values()]
    if run.launcher is not None:
        path = run.launcher.path
    else:
        path = Path(os.path.commonpath([own.resolve().parent for own in paths]))
    known = ("method", "run_id", "rounds", "inner_steps", "parameters", "unit", "seed")
    about = {key: run.about.get(key) for key in known} | {"missing": run.missing()}
    record = Record.of_fold(run.fold(), run.about["method"], path, about, _settings(run.about))
    row = {**record.row, "tokens": record.row["samples"] if about["unit"] == "tokens" else None}
    replacement = replacement_in(path, row["run_id"], row["rounds_done"], paths)
    row = with_evaluation_of(replacement, row, record.of("measure"))
    state = record.state
    if run.launcher is not None and (path / SUMMARY).is_file():
        summary = read_json_object(path / SUMMARY)  # it has what only the coordinator knew
        row |= {key: summary.get(key) for key in ("goodput", "verdict", "failure")}
        state = "finished" if row["failure"] is None else f"failed: {row['failure']}"
    elif any(map(is_locked, paths if run.launcher is None else [path])):
        row["failure"], state = None, "running"
    elif run.launcher is not None and (last := run.launcher.events[-1])["kind"] == "failed":
        row["failure"], state = last["reason"], f"failed: {last['reason']}"
    return replace(record, row=row, state=state, is_thinned=run.is_thinned)


def _gathered_records(run: GatheredRun) -> list[Record]:
    whole = gathered_record(run)
    return [_worker_record(journal, whole) for journal in run.workers.values()] or [whole]


def _worker_record(journal: StoredJournal, run: Record) -> Record:
    start, events = journal.start, _without_repeats(journal.events)
    last: Mapping[str, Any] = next((e for e in reversed(events) if e["kind"] == "round"), {})
    totals = last.get("totals", {})
    is_finished = events[-1]["kind"] == "end"
    path = journal.path / SUMMARY
    summary = read_json_object(path) if path.is_file() else {}
    label = f"worker {start['worker']}, {start['method']}"
    row = {
        **{key: start[key] for key in ("method", "worker", "workers", "seed", "world")},
        "label": label,
        "failure": summary.get("failure"),
        "rounds_done": last.get("round", 0),
        "last_train_loss": last.get("train_loss"),
        "utilization": last.get("utilization"),
        "goodput": summary.get("goodput", last.get("goodput")),
        "time_s": last.get("time_s", 0.0),
        "bytes_sent": last.get("bytes_sent_total"),
        "samples": totals.get("samples"),
        "failed_transfers": totals.get("failed_transfers"),
    }
    state = "finished" if is_finished else _state(journal.path, [last, events[-1]])
    own = f"worker {start['worker']}"
    pairs = [p for p in run.pairs if p.destination == own or p.destination.startswith("syncer")]
    settings = _settings(start)
    return Record(printable(label), journal.path, row, settings, state, events, pairs, run=run)


def _settings(start: Event) -> dict[str, Any]:
    return {key: value for key, value in flat(start["settings"]) if value is not None}
