"""The round from which a local launch resumes, by the checkpoints in its folder."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from gossamer.cluster.changes import step_offset
from gossamer.cluster.checkpoints.abandoned import read_rollbacks
from gossamer.cluster.model.selection import read_label
from gossamer.core.files.checkpoint_folders import complete
from gossamer.core.files.run_files import (
    FINAL,
    STORE_FILE,
    SUMMARY,
    SYNCER_GLOB,
    WORKER_GLOB,
    syncer_folder,
    worker_folder,
)
from gossamer.errors import ConfigError
from gossamer.report.run_folder import check_folder_version
from gossamer.runtime.membership.lineage import restrict, series_of


def first_round(
    folder: Path, workers: int, num_rounds: int, syncers: int = 0
) -> tuple[str, int] | None:
    """Return the run id and the round to resume from; None if no worker has a checkpoint.

    With syncers each worker resumes from its own newest checkpoint; the round is the latest one.

    Raises `ConfigError` where workers have checkpoints of a run, and a syncer those of another, and
    where only the folders of further workers have its newest state.
    """
    from gossamer.cluster.checkpoints.syncer import SyncerCheckpoints
    from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
    from gossamer.cluster.coordinator.store import check_store_version
    from gossamer.runtime.membership.records import (
        MemberRecord,
        check_none_left_behind,
        rounds_to_resume_from,
    )

    check_store_version(folder / STORE_FILE)  # `clear` changes it
    for own in (*folder.glob(WORKER_GLOB), *folder.glob(SYNCER_GLOB)):
        check_folder_version(own)
    indices = range(workers if syncers else max(workers, len(list(folder.glob(WORKER_GLOB)))))
    offers = [WorkerCheckpoints(worker_folder(folder, worker)).offer() for worker in indices]
    records = [
        MemberRecord(
            w, "worker", checkpoint_rounds=o.numbers, generation=o.generation, left_out=o.left_out
        )
        for w, o in enumerate(offers)
    ]
    run_ids = [offer.run_id for offer in offers if offer.run_id is not None]
    rollbacks = read_rollbacks([folder, *folder.glob(WORKER_GLOB)], next(iter(run_ids), None))
    for record in records:
        record.kept = series_of({n: {} for n in complete(worker_folder(folder, record.worker))})
        restrict(record, rollbacks)
    check_none_left_behind(
        records, workers, num_rounds, lambda w: f"in {worker_folder(folder, w)}", "move that away"
    )
    rounds = rounds_to_resume_from(records[:workers], num_rounds=num_rounds, in_step=not syncers)
    if rounds is None or not run_ids:
        return None
    for index in range(syncers):
        own = syncer_folder(folder, index)
        merged = SyncerCheckpoints(own).offer()
        if merged.numbers and merged.run_id not in run_ids:  # the coordinator would refuse it
            raise ConfigError(
                f"{own} belongs to another run than the workers' folders; restore the right one"
            )
    return run_ids[0], max(rounds.values())


def step_offsets(
    folder: Path, workers: int, configuration: Mapping[str, Any], rounds: int | None
) -> dict[int, int]:
    """Return the workers' `step_offset` in their checkpoints of a round; None: in their newest."""
    labels = {}
    for worker in range(workers):
        found = complete(worker_folder(folder, worker))
        number = max(found, default=0) if rounds is None else rounds
        if number in found:
            labels[worker] = number, read_label(found[number])
    return {
        worker: step_offset(configuration, number, label["steps_completed"])
        for worker, (number, label) in labels.items()
        if "steps_completed" in label
    }


def clear(folder: Path) -> None:
    """Remove the coordinator's state and the results of finished workers from a stopped run."""
    from gossamer.cluster.coordinator.store import forget_state

    forget_state(folder / STORE_FILE)
    for pattern in (
        f"{WORKER_GLOB}/{FINAL}",
        f"{WORKER_GLOB}/{SUMMARY}",
        f"{SYNCER_GLOB}/{SUMMARY}",
    ):
        for file in folder.glob(pattern):
            file.unlink()
