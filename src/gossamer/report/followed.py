"""The sources of a run's history: a coordinator that answers, or its store."""

from __future__ import annotations

import json
import shutil
import tempfile
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from gossamer.cluster.coordinator.monitoring.history import History
from gossamer.cluster.coordinator.store import Store, check_store_version, is_in_use, is_store
from gossamer.core.files.metrics_file import METRICS
from gossamer.core.files.run_files import SUMMARY, WORKER_GLOB
from gossamer.errors import CheckpointError, ConfigError
from gossamer.notices import notify
from gossamer.report import bill
from gossamer.report.history import RunHistory
from gossamer.report.records import Event, Record, read_records
from gossamer.runtime.membership.persistence import stored_status
from gossamer.stored.stores import open_event

if TYPE_CHECKING:
    from gossamer.cluster.coordinator.client import Client

_ADDED_MAX = 10_000  # events, after which a follower takes the thinned history anew
_LOG_HEADER_BYTES = 32
_COPY_ATTEMPTS = 20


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
