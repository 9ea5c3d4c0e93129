"""Rolls back a run whose coordinator is not running: in its store, or in a launched run's folder.

One write decides it: that of the store or its copy in a bucket, or the folder's `rollbacks.json`.
"""

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any

from gossamer.cluster.bucket.url_store import UrlStore
from gossamer.cluster.checkpoints.abandoned import (
    ROLLBACKS,
    beside_store,
    move_aside,
    read_rollbacks,
    write_rollbacks,
)
from gossamer.cluster.coordinator.bucket import replace_state
from gossamer.cluster.coordinator.store import Store
from gossamer.cluster.model.results import abandon_results
from gossamer.cluster.model.selection import read_label, worker_folders_of
from gossamer.cluster.settings import inner_steps_in
from gossamer.core.files.checkpoint_folders import complete
from gossamer.core.files.run_files import (
    MODEL,
    REPORT,
    SUMMARY,
    SYNCER_GLOB,
    syncer_folder,
    worker_folder,
)
from gossamer.core.redaction import scrubbed, without_secrets
from gossamer.errors import ConfigError, NotOwner
from gossamer.notices import notify
from gossamer.runtime.membership import persistence
from gossamer.runtime.membership.lineage import last_generation, series_of
from gossamer.runtime.membership.protocol import RollbackReply, RollbackRequest
from gossamer.runtime.membership.rollback import decide
from gossamer.runtime.membership.spec import EventRefused, RunSpec, SharedSettings
from gossamer.runtime.membership.state_machine import Membership

_RESULTS = (MODEL, REPORT, "model.json", "model.safetensors", "workers.safetensors", SUMMARY)


def roll_back(
    path: Path, request: RollbackRequest, *, is_launched: bool, bucket: str | None = None
) -> RollbackReply:
    """Answer a request from the store at `path`. Raises `ConfigError` or `CheckpointError`.

    Args:
        bucket: the run's URL; by default the one in the store, which has no password or token.
    """
    with closing(Store(path)) as store:
        saved = store.load()
        if saved is None:
            raise ConfigError(f"{path} holds no run; start the run again, and then roll it back")
        identity = saved["identity"]
        plan = RunSpec(
            identity["workers"], identity["rounds"] or 0, SharedSettings(), identity["syncers"]
        )
        method = identity["configuration"].get("method")
        if isinstance(method, dict) and method.get("syncers_divide") == "learners":
            first, count = plan.num_workers, plan.num_syncers
            plan = replace(plan, beside=tuple((m, first + m % count) for m in range(first)))
        membership = persistence.load(plan, saved["membership"], now_s=0.0)
        if is_launched:
            _read_folders(path.parent, membership)
        try:
            reply = decide(membership, request, inner_steps_in(identity["configuration"]))
        except EventRefused as refused:
            raise ConfigError(str(refused)) from None
        if request.to_round is not None and is_launched:
            write_rollbacks(path.parent / ROLLBACKS, membership.run_id, reply.rollbacks)
            set_results_aside(path.parent)
        elif request.to_round is not None:
            membership.go_back(reply.rollbacks, 0.0)
            saved.update(membership=persistence.dump(membership), saves=saved["saves"] + 1)
            if url := bucket or saved["bucket"]:
                _copy_to_bucket(url, saved)
            store.save(membership.revision, saved)
            write_rollbacks(beside_store(path), membership.run_id, reply.rollbacks)
    return reply


def _copy_to_bucket(url: str, state: dict[str, Any]) -> None:
    """Show a rollback to the sites that start before the coordinator. Raises `NotOwner`."""
    with ThreadPoolExecutor(1) as thread:  # returns the errors of any storage library
        error = thread.submit(lambda: replace_state(UrlStore(url), state)).exception()
    if isinstance(error, NotOwner):
        raise error
    if error is not None:
        notify(
            "upload_failed",
            f"cannot copy the rollback to {without_secrets(url)} ({scrubbed(str(error), url)}); "
            f"start the coordinator before the sites, which may take the run for finished",
        )


def _read_folders(run: Path, membership: Membership) -> None:
    """Take checkpoints and rollbacks from the disk, as reports lag."""
    for record in membership.seats:
        syncer = record.worker - membership.plan.num_workers
        is_worker = record.role == "worker"
        own = worker_folder(run, record.worker) if is_worker else syncer_folder(run, syncer)
        record.kept = series_of({n: read_label(path) for n, path in complete(own).items()})
    membership.go_back(read_rollbacks([run], membership.run_id), 0.0)


def set_results_aside(run: Path) -> None:
    """Move a launched run's results aside, if it has not begun again since a rollback."""
    workers = list(worker_folders_of(run).values())
    labels = [read_label(path) for own in workers for path in complete(own).values()]
    newest: dict[str, Any] = max(labels, key=lambda label: label.get("generation", 0), default={})
    rollbacks = read_rollbacks([run, *workers], newest.get("run_id"))
    if newest.get("generation", 0) >= last_generation(rollbacks):
        return
    for own in (*workers, *run.glob(SYNCER_GLOB)):
        abandon_results(own, rollbacks)
    for name in _RESULTS:
        move_aside(run / name, rollbacks)
