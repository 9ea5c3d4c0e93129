"""The end of a run whose coordinator has exited, read from its store, its bucket or a site."""

from __future__ import annotations

import json
from contextlib import suppress
from multiprocessing.pool import ThreadPool
from pathlib import Path
from typing import Any, NamedTuple

from gossamer.cluster.coordinator.bucket import read_state
from gossamer.cluster.coordinator.store import is_store, peek_state
from gossamer.cluster.outcome import RESTARTS, read_outcome
from gossamer.cluster.storage.url_store import UrlStore
from gossamer.errors import RunFailed
from gossamer.launch.site_file import names_site_file, read_site_file, started_in
from gossamer.membership import persistence
from gossamer.membership.spec import RunSpec, SharedSettings
from gossamer.membership.views import status_of
from gossamer.notices import notify
from gossamer.utils.checkpoint_folders import complete
from gossamer.utils.files import is_launched_folder
from gossamer.utils.run_files import SUMMARY, WORKER_GLOB
from gossamer.utils.urls import scrubbed, without_secrets

BUCKET_TIMEOUT_S = 10.0


class FinishedRun(NamedTuple):
    """The fields of a `Status` that outlast the coordinator; None: `source` does not have it."""

    source: str
    failure: str = ""
    run_id: str | None = None
    num_rounds: int | None = None
    goodput: float | None = None
    phase: str = "ended"


def finished_run(run: str) -> FinishedRun | None:
    """Return the end of the run of a site file, a folder, a store or a URL, if it has finished.

    Raises `RunFailed` for a URL that cannot be read.
    """
    if "://" in run:
        return _of_state(_state_at(run), without_secrets(run))
    path = Path(run)
    if names_site_file(run):
        file = read_site_file(path)
        path = started_in(path, file)
        try:  # the bucket first, as other machines may have continued the run
            if file.bucket and (state := _state_at(file.bucket)):
                return _of_state(state, file.bucket)
        except RunFailed as error:
            notify("download_failed", str(error))
    if is_launched_folder(path) and not (path / SUMMARY).is_file():  # as after a rollback
        return None
    if stores := list(filter(is_store, (path, *path.glob("*.sqlite")))):
        return _of_state(peek_state(stores[0]), str(path)) if len(stores) == 1 else None
    return _of_site(path)


def _state_at(url: str) -> dict[str, Any] | None:
    errors: list[BaseException] = []
    with ThreadPool(1) as pool:  # unlike an executor's, its thread does not delay the exit
        state = pool.apply_async(lambda: read_state(UrlStore(url)), error_callback=errors.append)
        state.wait(BUCKET_TIMEOUT_S)
    if state.ready() and state.successful():
        return state.get()
    why = scrubbed(str(errors[0]), url) if errors else f"no answer in {BUCKET_TIMEOUT_S:g} s"
    raise RunFailed(f"cannot read {without_secrets(url)} ({why}); check the URL and its keys")


def _of_state(state: dict[str, Any] | None, source: str) -> FinishedRun | None:
    if state is None or state["membership"]["phase"] != "ended":
        return None
    identity = state["identity"]
    plan = RunSpec(identity["workers"], identity["rounds"], SharedSettings(), identity["syncers"])
    status = status_of(persistence.load(plan, state["membership"], now_s=0.0), 0.0)
    if status.phase != "ended":  # a rollback has reopened it
        return None
    return FinishedRun(source, status.failure, status.run_id, status.num_rounds, status.goodput)


def _of_site(folder: Path) -> FinishedRun | None:
    """Return the end as a site has seen it; under `gossamer start` its last attempt decides."""
    found = None
    if attempts := list(folder.glob(f"*/{WORKER_GLOB}.outcome")):
        outcome = read_outcome(max(attempts, key=lambda path: path.stat().st_mtime))
        if not outcome or outcome.ending in ("stopped", "refused") or outcome.message == RESTARTS:
            return None
        found = FinishedRun(str(folder), outcome.message if outcome.ending == "spoilt" else "")
    for worker in (folder, *sorted(folder.glob(WORKER_GLOB))):
        with suppress(OSError, ValueError, KeyError, TypeError):  # missing, or not a worker's
            summary = json.loads((worker / SUMMARY).read_bytes())
            rounds, failure = summary["rounds_completed"], summary.get("failure") or ""
            if rounds >= max(complete(worker), default=0):  # else it has trained on
                return FinishedRun(str(worker), failure, summary["run_id"], rounds)
    return found
