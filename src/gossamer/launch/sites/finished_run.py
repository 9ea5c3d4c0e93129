"""A coordinator that has exited with its run looks like one that is down, so files have to tell.

`gossamer status` and `gossamer start` read the run's end from its bucket, its store or a site.
"""

import json
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from multiprocessing.pool import ThreadPool
from pathlib import Path
from typing import Any, NamedTuple

from gossamer.cluster.bucket.owner import Claim
from gossamer.cluster.bucket.url_store import UrlStore
from gossamer.cluster.coordinator.agreements.programs import Programs
from gossamer.cluster.coordinator.bucket import read_state
from gossamer.cluster.coordinator.store import is_store, peek_state
from gossamer.cluster.outcome import FAILED_ENDS, Outcome, read_run_end
from gossamer.cluster.program_fingerprint import (
    changed_message,
    changes_since,
    recorded_program,
    with_files_of,
)
from gossamer.core.files.atomic import is_launched_folder
from gossamer.core.files.checkpoint_folders import complete
from gossamer.core.files.run_files import STORE_FILE, SUMMARY, WORKER_GLOB
from gossamer.core.redaction import below, scrubbed, without_secrets
from gossamer.errors import ConfigError, ProgramChanged, RunFailed
from gossamer.launch.sites.later_runs import LaterRun, latest, run_folder, stamp_in
from gossamer.launch.sites.site_file import SiteFile, names_site_file, read_site_file, started_in
from gossamer.launch.sites.site_programs import SitePrograms
from gossamer.notices import notify
from gossamer.runtime.membership import persistence

BUCKET_TIMEOUT_S = 10.0
NEW_RUN_LOOKS = 3  # further waits of a changed program for the coordinator of a new run


class FinishedRun(NamedTuple):
    """The fields of a `Status` that outlast the coordinator; None: `source` does not have it."""

    source: str
    failure: str = ""
    run_id: str | None = None
    num_rounds: int | None = None
    goodput: float | None = None
    phase: str = "ended"
    name: str | None = None
    is_undelivered: bool = False


def finished_run(run: str) -> FinishedRun | None:
    """Return the end of the run of a site file, a folder, a store or a URL, if it has finished.

    Raises `RunFailed` for a URL that cannot be read.
    """
    if "://" in run:
        return _of_state(at_url(run, read_state), without_secrets(run))
    path = Path(run)
    if names_site_file(run):
        file = read_site_file(path)
        path, bucket = latest_run(path, file)
        if stored := _newest_state(file, path, bucket):
            return _of_state(*stored)
    if is_launched_folder(path) and not (path / SUMMARY).is_file():  # as after a rollback
        return None
    if stores := list(filter(is_store, (path, *path.glob("*.sqlite")))):
        return _of_state(peek_state(stores[0]), str(path)) if len(stores) == 1 else None
    return _of_site(path)


def latest_run(path: Path, file: SiteFile) -> tuple[Path, str | None]:
    """Return the folder and the URL of a site file's latest run."""
    folder = started_in(path, file)
    stamp = _latest_stamp(file, folder, file.bucket)
    return run_folder(folder, file.run, stamp), file.bucket and below(file.bucket, stamp)


def _latest_stamp(file: SiteFile, folder: Path, bucket: str | None) -> str:
    names = [stamp_in(folder, file.run)]
    with suppress(RunFailed):  # the caller reads the bucket next, and reports that
        names += at_url(bucket, UrlStore.names) if bucket else []
    return latest(names)


def check_unchanged(site: SitePrograms) -> None:
    """Raise `ConfigError` if a site's program is not the one with which its run has finished."""
    if not site.options.work or site.file.worker is None:
        return
    stored = _newest_state(site.file, site.folder, site.bucket)
    earlier = Programs(stored[0] if stored else {}).by_site
    if recorded := recorded_program(next(iter(site.by_name().values())).outcome):
        earlier[site.file.worker] = recorded
    if earlier:
        known = earlier.get(site.file.worker, earlier[min(earlier)])
        program = with_files_of(site.fingerprint(site.options.work, site.directory), known)
        if changes := changes_since(earlier, site.file.worker, program):
            raise ProgramChanged(changed_message(changes))


def late_outcome(failure: str) -> Outcome:
    """Return the outcome of a site whose run has ended without it, perhaps with a `failure`."""
    text = "the run has ended, and this site came too late to take part"
    return Outcome("spoilt", failure) if failure else Outcome("late", text)


def recorded_outcome(site: SitePrograms, earlier: Outcome | None, looks: int) -> Outcome | None:
    """Return the outcome of a site whose coordinator does not answer; None if the run may go on.

    Args:
        earlier: the site's own record of the end, which a stored run with rounds left outdates.
        looks: how often the site has asked before.

    A changed program is "refused" at first, so that the caller waits for a new run and asks again.
    Then this raises as `check_unchanged` does. Raises `LaterRun` too.
    """
    if (stamp := _latest_stamp(site.file, site.folder, site.root_bucket)) > site.stamp:
        raise LaterRun(stamp)
    outcome = earlier
    if stored := _newest_state(site.file, site.folder, site.bucket):
        changes = dict(change.partition("=")[::2] for change in site.file.changes or ())
        wanted, planned = changes.get("train.rounds", ""), stored[0]["identity"]["rounds"]
        if not (end := _of_state(*stored)) or (wanted.isdecimal() and int(wanted) > planned):
            return None
        outcome = earlier if earlier and not end.failure else late_outcome(end.failure)
    if outcome is not None:
        try:
            check_unchanged(site)
        except ConfigError as error:
            if looks >= NEW_RUN_LOOKS:
                raise
            if not looks:
                notify("waits_for_new_run", f"waiting a minute for a new run, as {error}")
            return Outcome("refused")
        notify(
            "coordinator_away",
            f"the run has ended, and its coordinator does not answer at {site.coordinator}, so "
            f"this site trains nothing. After a rollback or with added rounds, start the "
            f"coordinator first, and then this site again",
        )
    return outcome


def _newest_state(
    file: SiteFile, folder: Path, bucket: str | None
) -> tuple[dict[str, Any], str] | None:
    """Return the coordinator's state and its source; of two copies, the one that would resume."""
    copies = []
    if is_store(folder / STORE_FILE) and (state := peek_state(folder / STORE_FILE)):
        copies.append((state, str(folder)))
    try:
        if bucket and (state := at_url(bucket, partial(_read_own_state, file))):
            copies.append((state, without_secrets(bucket)))
    except RunFailed as error:
        notify("download_failed", str(error))
    return max(copies, key=lambda copy: copy[0]["saves"], default=None)


def _read_own_state(file: SiteFile, remote: UrlStore) -> dict[str, Any] | None:
    return read_state(remote, Claim(file.credentials()))


def at_url[T](url: str, work: Callable[[UrlStore], T]) -> T:
    """Return the result of some short work in a bucket. Raises `RunFailed`."""
    errors: list[BaseException] = []
    with ThreadPool(1) as pool:  # unlike an executor's, its thread does not delay the exit
        state = pool.apply_async(lambda: work(UrlStore(url)), error_callback=errors.append)
        state.wait(BUCKET_TIMEOUT_S)
    if state.ready() and state.successful():
        return state.get()
    why = scrubbed(str(errors[0]), url) if errors else f"no answer in {BUCKET_TIMEOUT_S:g} s"
    raise RunFailed(f"cannot read {without_secrets(url)} ({why}); check the URL and its keys")


def _of_state(state: dict[str, Any] | None, source: str) -> FinishedRun | None:
    if state is None or state["membership"]["phase"] != "ended":
        return None
    status = persistence.stored_status(state)
    if status.phase != "ended":  # a rollback has reopened it
        return None
    return FinishedRun(
        source,
        status.failure,
        status.run_id,
        status.num_rounds,
        status.goodput,
        name=state["name"],
    )


def _of_site(folder: Path) -> FinishedRun | None:
    """Return the end as a site has seen it; under `gossamer start` its last attempt decides."""
    found = None
    if attempts := list(folder.glob(f"*/{WORKER_GLOB}.outcome")):
        if not (outcome := read_run_end(max(attempts, key=lambda path: path.stat().st_mtime))):
            return None
        failure = outcome.message if outcome.ending in FAILED_ENDS else ""
        found = FinishedRun(str(folder), failure, is_undelivered=outcome.ending == "undelivered")
    for worker in (folder, *sorted(folder.glob(WORKER_GLOB))):
        with suppress(OSError, ValueError, KeyError, TypeError):  # missing, or not a worker's
            summary = json.loads((worker / SUMMARY).read_bytes())
            rounds, failure = summary["rounds_completed"], summary.get("failure") or ""
            if rounds >= max(complete(worker), default=0):  # else it has trained on
                return FinishedRun(str(worker), failure, summary["run_id"], rounds)
    return found
