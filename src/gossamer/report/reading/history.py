"""The coordinator's history of a run (`cluster.coordinator.monitoring.history`), for reports.

The coordinator has summed the sites up with `RunFold`. Its curves are thinned one by one, so they
cannot be folded again: this module only arranges them.

It comes from a coordinator that answers, or from its store (`FollowedRun`).
"""

from __future__ import annotations

import json
import math
import shutil
import tempfile
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import closing, suppress
from copy import deepcopy
from dataclasses import dataclass, field, replace
from datetime import datetime
from functools import cached_property
from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gossamer.cluster.coordinator.monitoring.history import (
    INCIDENTS,
    History,
    is_abandoned,
    order_of,
)
from gossamer.cluster.coordinator.store import Store, check_store_version, is_in_use, is_store
from gossamer.core.files.metrics_file import METRICS
from gossamer.core.files.run_files import SUMMARY, WORKER_GLOB
from gossamer.core.redaction import without_values
from gossamer.core.shell import printable
from gossamer.errors import CheckpointError, ConfigError
from gossamer.notices import notify
from gossamer.recipe.loading import flat
from gossamer.report import bill
from gossamer.report.event_lines import event_line
from gossamer.report.pair_rates import RateTable, pairs_of_status
from gossamer.report.reading.delivered import replacement_in, with_evaluation_of
from gossamer.report.reading.records import Event, Record, read_records
from gossamer.report.site_tables import (
    SITE_HEADINGS,
    age_lines,
    recorded_table,
    share_table,
    site_rows,
    trouble_lines,
    with_pooled,
)
from gossamer.runtime.measure.pooled import step_of
from gossamer.runtime.membership.persistence import stored_status
from gossamer.stored.stores import open_event

if TYPE_CHECKING:
    from gossamer.cluster.coordinator.client import Client


_CURVES = ("boundary", "round", "measure", "disagreement")
_ONLY_LIVE = ("state", "last merge")  # columns of the sites' table
_STALE_S = 15.0  # a coordinator stores its status every 2 s
_TIMES = ("training_s", "hidden_s", "blocked_s")
_ADDED_MAX = 10_000  # events, after which a follower takes the thinned history anew
_LOG_HEADER_BYTES = 32
_COPY_ATTEMPTS = 20


@dataclass(frozen=True)
class RunHistory:
    """The shown events of a run, oldest first; the first is "start".

    Args:
        path: the folder of its store.
        phase: "running", "ended" or "stopped".
        status: the coordinator's as JSON, if it was asked.
        read_s: the Unix time at which the events were read.
        stored: the coordinator's status as JSON, as far as its store has that.
    """

    events: Sequence[Event]
    path: Path
    phase: str
    status: Mapping[str, Any] | None = None
    read_s: float = field(default_factory=time.time, compare=False)
    stored: Mapping[str, Any] | None = None

    @property
    def accounts(self) -> dict[str, Any]:
        """Return the coordinator's goodput and verdict; no journal has the time of absent sites."""
        status = self.status or self.stored or {}
        return {key: status[key] for key in ("goodput", "verdict") if status.get(key) is not None}

    @cached_property
    def _start(self) -> Event:
        return self.of("start")[-1]

    @property
    def label(self) -> str:
        """Return the run's name among others."""
        method = dict(flat(self._start["configuration"])).get("method.name")
        return printable(f"{method} (run {self.name})") if method else f"run {self.name}"

    @property
    def name(self) -> str:
        """Return the name that `status` and the run's folder have, or else its id's start."""
        return printable(self._start["name"] or self._start["run_id"][:8])

    def commands(self) -> dict[str, list[int]]:
        """Return the newest command of each site's program, with the workers that run it."""
        found = defaultdict(list)
        newest = {event["worker"]: event["command"] for event in self.of("program")}
        for worker, command in sorted(newest.items()):
            found[without_values(command.split())].append(worker)  # a stored one may have values
        return found

    @property
    def is_thinned(self) -> bool:
        """Return whether some rounds are left out."""
        return bool(self.of("thinned"))

    def of(self, *kinds: str) -> list[Event]:
        """Return the events of these kinds."""
        return [event for event in self.events if event["kind"] in kinds]

    @cached_property
    def series(self) -> dict[tuple[str, int | None], list[Event]]:
        """Return the events of each curve by kind and worker, with the field `is_abandoned`.

        A round is abandoned if a rollback has undone it, or if it was done again after a restart.
        """
        found: dict[tuple[str, int | None], list[Event]] = defaultdict(list)
        for event in self.of(*_CURVES):
            worker = event["worker"] if event["kind"] == "boundary" else None
            found[event["kind"], worker].append(event)
        rollbacks = self.of("rollback")
        for (kind, _), events in found.items():
            if kind != "boundary":  # the newest of each round or step has all sites' shares
                newest = {order_of(event): event for event in events}
                events[:] = [newest[position] for position in sorted(newest)]
            repeated_from = math.inf, math.inf
            for index, event in reversed(list(enumerate(events))):
                is_undone = any(is_abandoned(event, rollback) for rollback in rollbacks)
                place = event["round"], step_of(event) if kind == "measure" else 0
                is_repeated = place >= repeated_from
                events[index] = {**event, "is_abandoned": is_undone or is_repeated}
                repeated_from = min(repeated_from, place)
        return dict(found)

    def incidents(self) -> list[Event]:
        """Return the lost sites, rejected updates, rollbacks, changes and problems, oldest first.

        Of a process's problems with one code only the newest is listed, which has their count.
        """
        problems = {(e.get("worker"), e.get("code", e["message"])): e for e in self.of("warning")}
        return sorted([*self.of(*INCIDENTS), *problems.values()], key=lambda event: event["at_s"])

    @cached_property
    def _newest_status(self) -> Mapping[str, Any]:
        """Return the coordinator's status, or else the part that it has stored, aged until now."""
        if self.status is not None or not self.of("ages"):
            return self.status or {"workers": []}
        noted = deepcopy(self.of("ages")[-1])
        passed_s = max(0.0, self.read_s - noted["at_s"])
        for age in (age for row in noted["processes"] for age in row["ages"].values()):
            age["seconds"] += passed_s
        troubles = _aged(noted["troubles"], passed_s)
        left_s = noted["left_s"]
        if passed_s > _STALE_S:
            left_s = None
            troubles.insert(0, {"text": "the coordinator stores no news", "age_s": passed_s})
        return {
            "num_workers": self._start["workers"],
            "workers": noted["processes"],
            "troubles": troubles,
            "left_s": left_s,
        }

    @property
    def left_s(self) -> float | None:
        """Return the coordinator's estimate of the time left, if it has one."""
        return self._newest_status.get("left_s")

    def is_of(self, run: Record) -> bool:
        """Return whether a record is of this history's run."""
        if "run_id" in run.row:
            return bool(run.row["run_id"] == self._start["run_id"])
        return run.is_real and run.path.resolve() == self.path.resolve()

    def ages(self) -> list[str]:
        """Return the lines on the last merge or mix, checkpoint and upload of a running run."""
        if self.status is None and self.phase != "running":
            return []
        return age_lines(self._newest_status["workers"], self._name)

    def troubles(self) -> list[str]:
        """Return a line for each thing that is wrong with a running run."""
        troubles = self._newest_status.get("troubles", ()) if self.phase == "running" else ()
        # Drawing a page takes seconds, which must not shift the time at which a trouble began.
        return trouble_lines({"troubles": _aged(troubles, time.time() - self.read_s)})

    def sites(self) -> list[tuple[bool, list[str]]]:
        """Return whether each process is in trouble, and its cells under `SITE_HEADINGS`."""
        # A stored status may have only the ages.
        processes = [row for row in self._newest_status["workers"] if "role" in row]
        rows = site_rows({**self._newest_status, "workers": processes})
        if self.phase == "running":
            return [(bool(p["trouble"]), row) for p, row in zip(processes, rows, strict=True)]
        for row, heading in product(rows, _ONLY_LIVE):
            row[SITE_HEADINGS.index(heading)] = ""
        return [(False, row) for row in rows]

    def shares(self) -> RateTable | None:
        """Return the table of the sites' data."""
        if self.status is not None:
            held_out = self.status["held_out"]
            return with_pooled(share_table(self.status["shares"], held_out), held_out)
        totals = {event["worker"]: event for event in self.of("boundary")}
        measures = [e for e in self.series.get(("measure", None), ()) if not e["is_abandoned"]]
        return recorded_table(list(totals.values()), measures)

    def line(self, event: Event) -> str:
        """Return an event in words, after its local time."""
        fields = {key: value for key, value in event.items() if key not in ("kind", "at_s")}
        text = printable(event_line(event["kind"], fields, name=self._name))
        return f"{datetime.fromtimestamp(event['at_s']):%Y-%m-%d %H:%M:%S}  {text}"

    def _name(self, peer_id: int) -> str:
        syncer = peer_id - self._start["workers"]
        return f"syncer {syncer}" if 0 <= syncer < self._start["syncers"] else f"worker {peer_id}"

    def record(self) -> Record:
        """Return the run without its abandoned rounds, for the table and the loss over time."""
        sites = self.of("boundary")
        starts = (event["at_s"] - sum(event[key] for key in _TIMES) for event in sites)
        began_s = min(starts, default=self.events[-1]["at_s"])
        rounds, measures = (
            [event for event in self.series.get((kind, None), ()) if not event["is_abandoned"]]
            for kind in ("round", "measure")
        )
        events = [*rounds, *measures, *self.of("lost", "joined", "entry")]
        kind = "step" if self.is_thinned else "activity"  # a timeline needs every round
        events += [{**event, "kind": kind} for event in sites]
        timed = [
            {
                **{key: value for key, value in event.items() if key not in ("at_s", "generation")},
                "time_s": max(0.0, event["at_s"] - began_s),
            }
            for event in sorted(events, key=lambda event: event["at_s"])
        ]
        start, last = self._start, rounds[-1] if rounds else {}
        newest = (self.of("round", "rollback") or [last])[-1]  # its target may be thinned away
        settings = dict(flat(start["configuration"]))
        row = {
            "label": self.label,
            "method": settings.get("method.name"),
            "world": "cluster",
            "workers": start["workers"],
            "rounds": start["rounds"],
            "rounds_done": newest.get("to_round", last.get("round", 0)),
            "last_train_loss": last.get("train_loss"),
            "eval_loss": measures[-1]["eval_loss"] if measures else None,
            "utilization": last.get("utilization"),
            "goodput": last.get("goodput"),
            **self.accounts,
            "time_s": last.get("at_s", began_s) - began_s,
            "samples": last.get("samples_total", 0),
            "bytes_sent": last.get("bytes_sent_total", 0) / start["workers"],
            "failure": self._failure(),
        }
        row = with_evaluation_of(self._replacement(row["rounds_done"]), row, measures)
        pairs = pairs_of_status(self.status) if self.status else ()
        record = Record(self.label, self.path, row, settings, self._state(row), timed, pairs)
        undone = [
            {**event, "time_s": event["at_s"] - began_s}
            for (kind, _), curve in self.series.items()
            for event in curve
            if kind == "boundary" and event["is_abandoned"]
        ]
        return replace(record, abandoned=undone, is_thinned=self.is_thinned)

    def _replacement(self, rounds: int) -> Mapping[str, Any] | None:
        """Return `replacement_in` the folder; empty if only the coordinator knows of one."""
        is_known = self.phase == "ended" and (self.status or self.stored or {}).get("best_score")
        found = replacement_in(self.path, self._start["run_id"], rounds)
        return {} if found is None and is_known else found

    def _failure(self) -> str | None:
        """Return what has spoilt the run, unless it has gone back since."""
        verdicts = self.of("spoilt", "rollback")
        return verdicts[-1].get("message") if verdicts else None

    def _state(self, row: Mapping[str, Any]) -> str:
        if row["failure"]:
            return f"failed: {row['failure']}"
        if self.phase == "stopped":
            return f"stopped after round {row['rounds_done']}"
        return "finished" if self.phase == "ended" else (self.status or {}).get("note") or "running"


def _aged(troubles: Sequence[Event], passed_s: float) -> list[Event]:
    return [{**trouble, "age_s": trouble["age_s"] + passed_s} for trouble in troubles]


class FollowedRun:
    """The history of the run at a coordinator; each update asks only for what is new."""

    def __init__(self) -> None:
        self._run_id = ""
        self._events: list[Event] = []
        self._last = 0
        self._events_max: int | None = None

    async def update(self, client: Client) -> RunHistory:
        """Return the run so far. Raises as `Client.status` does."""
        status = await client.status()
        while True:
            page = await client.history(self._last)
            is_long = self._events_max is not None and len(self._events) > self._events_max
            if self._events and (page.run_id != self._run_id or is_long):
                self._events, self._last, self._events_max = [], 0, None
                continue
            if not page.events:
                break
            events = map(json.loads, page.events)
            self._events += (e for e in events if e["kind"] != "ages")  # the status has those
            self._run_id, self._last = page.run_id, page.last
        self._events_max = self._events_max or len(self._events) + _ADDED_MAX
        phase = "ended" if status.phase == "ended" else "running"
        return RunHistory(list(self._events), Path(), phase, status.model_dump(mode="json"))


def read_runs(
    paths: Sequence[Path], *, thins: bool = True
) -> tuple[list[Record], list[RunHistory]]:
    """Return the runs in folders and coordinators' stores, and the histories of those with a store.

    A run's row comes from its journals if they are there, and else from the history.
    `thins` is as in `read_records`.
    """
    folders, of_stores, histories = [], [], []
    for path in dict.fromkeys(paths):
        files = sorted(path.glob("*")) if path.is_dir() else [path]
        stores = [file for file in files if _is_main_file(file)]
        if not stores or _has_journals(path):
            folders.append(path)
        for store in stores:
            try:
                history = stored_history(store)
            except CheckpointError as error:
                if path not in folders:
                    raise
                notify("history_unreadable", f"no history: {error}")
                continue
            if history is not None:
                histories.append(history)
                of_stores += [] if path in folders else [history.record()]
            elif path not in folders:
                raise ConfigError(f"{store} has no history; give the folder of the run's workers")
    records = read_records(folders, thins=thins) if folders else []
    for history in histories:
        records = _with_accounts(records, history)
    return [*records, *of_stores], histories


def _with_accounts(records: Sequence[Record], history: RunHistory) -> list[Record]:
    """Return records in which the history's run has the goodput and verdict of its coordinator."""
    runs = (record.run or record for record in records)
    run = next((run for run in runs if _lacks_accounts_of(run, history)), None)
    if run is None:
        return list(records)
    whole = replace(run, row={**run.row, **history.accounts})
    records = [whole if record is run else record for record in records]
    return [replace(record, run=whole) if record.run is run else record for record in records]


def _lacks_accounts_of(run: Record, history: RunHistory) -> bool:
    if history.stored is None or "verdict" in run.row:
        return False
    if history.phase == "ended" and run.state.startswith("stopped"):  # rolled back since
        return False
    if "run_id" in run.row:
        return bool(run.row["run_id"] == history.stored["run_id"])
    is_launched_here = run.is_real and run.path.resolve() == history.path.resolve()
    return is_launched_here and not run.folder.is_finished


def _is_main_file(file: Path) -> bool:
    return file.suffix != ".damaged" and file.is_file() and is_store(file)


def _has_journals(path: Path) -> bool:
    patterns = METRICS, f"{WORKER_GLOB}/{METRICS}", f"{WORKER_GLOB}/{SUMMARY}"
    return any(any(path.glob(pattern)) for pattern in patterns)


def stored_history(path: Path) -> RunHistory | None:
    """Return the history of the newest run in a store, if any. Raises `CheckpointError`.

    It reads a copy: a running coordinator locks its store, and a report must change no file.
    """
    check_store_version(path)
    with tempfile.TemporaryDirectory() as folder:
        copy = Path(folder) / path.name
        _copy_store(path, copy)
        try:
            with closing(Store(copy)) as store:
                events, saved = _shown_events(store), store.load()
        except CheckpointError as error:
            raise CheckpointError(str(error).replace(str(copy), str(path))) from None
    phase = "running" if is_in_use(path) else "stopped"
    if saved is not None and saved["membership"].get("phase") == "ended":
        phase = "ended"
    if not events:
        return None
    stored = None
    if saved is not None:
        stored = stored_status(saved, bill.read(path.parent)).model_dump(mode="json")
    return RunHistory(events, path.parent, phase, stored=stored)


def _shown_events(store: Store) -> list[Event]:
    events: list[Event] = []
    for (run_id,) in store.query("SELECT run FROM history ORDER BY id DESC LIMIT 1"):
        history, last = History(store, run_id, num_workers=1), 0
        while (page := history.page(last)).events:
            events += (open_event(json.loads(event)) for event in page.events)
            last = page.last
    return events


def _copy_store(path: Path, copy: Path) -> None:
    """Copy a store that may be in use.

    SQLite changes only pages that are in its write-ahead log, until it begins that anew with
    another header. So the file and then the log are consistent if the header has stayed.
    """
    log, copied_log = Path(f"{path}-wal"), Path(f"{copy}-wal")

    def header() -> bytes:
        with suppress(FileNotFoundError), log.open("rb") as file:
            return file.read(_LOG_HEADER_BYTES)
        return b""

    for _ in range(_COPY_ATTEMPTS):
        before = header()
        shutil.copyfile(path, copy)
        copied_log.unlink(missing_ok=True)
        with suppress(FileNotFoundError):
            shutil.copyfile(log, copied_log)
        if header() == before:
            return
    raise CheckpointError(
        f"{path} changes faster than it can be read; use `gossamer watch ADDRESS`"
    )
