"""The summary of a launched run, from its journals and its coordinator; see `events.Summary`."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, NotRequired, get_origin, get_type_hints

from gossamer.cluster.coordinator.store import is_store
from gossamer.cluster.model.results import read_summary
from gossamer.cluster.record.fold import RunTotals
from gossamer.core.files.atomic import SCHEMA_VERSION
from gossamer.core.files.run_files import DELIVERED, STORE_FILE, SYNCER_GLOB, WORKER_GLOB
from gossamer.errors import CheckpointError
from gossamer.events import Lost, Summary
from gossamer.notices import notify
from gossamer.report.reading.delivered import replacement_in
from gossamer.report.reading.history import stored_history
from gossamer.report.reading.journals import gathered_runs, journals_in, thinning_reader
from gossamer.report.reading.records import gathered_record
from gossamer.runtime.measure.pooled import measure_fields
from gossamer.runtime.membership.protocol import Status

Figures = dict[str, Any]

_HINTS = get_type_hints(Summary, include_extras=True)
_FIELDS = [name for name, kind in _HINTS.items() if get_origin(kind) is not NotRequired]


def summary_of(
    folder: Path, status: Status | None, own: Mapping[str, Any] | None = None
) -> Figures:
    """Return the summary of a run that has ended. A figure that no source here has is None.

    Args:
        status: the coordinator's at the end; None if that was lost with its host.
        own: figures that only the launcher has, such as its evaluation of a recipe's model.
    """
    summary: Figures = dict.fromkeys(_FIELDS)
    summary |= {"schema_version": SCHEMA_VERSION, "world": "cluster", "failure": None}
    summary |= _of_journals(folder, status)
    if status is not None:
        summary.setdefault("missing", list(range(status.num_workers)))
        summary |= _of_history(folder, status, summary)
        summary |= _of_status(status, summary)
        replacement = replacement_in(folder, status.run_id, summary["rounds"])
        if status.held_out and not (replacement or status.best_score):
            summary |= measure_fields(status.held_out.model_dump())
    summary |= own or {}
    summary["tokens"] = summary["samples"] if summary["unit"] == "tokens" else None
    return summary


def _of_journals(folder: Path, status: Status | None) -> Figures:
    """Return the run's figures as a report has them; none without a worker's journal."""
    try:
        journals = journals_in(folder, thinning_reader([folder]))
    except (OSError, CheckpointError) as error:
        notify("summary_incomplete", f"the summary has only the coordinator's figures: {error}")
        return {}
    if status is not None:
        journals = [own for own in journals if own.start.get("run_id") == status.run_id]
    runs = gathered_runs(journals)
    if not runs:
        return {}
    row = gathered_record(runs[0]).row
    of_table = ("label", "rounds_done", "last_train_loss")
    figures = {key: value for key, value in row.items() if key not in of_table}
    return figures | {"rounds": row["rounds_done"]}


def _of_history(folder: Path, status: Status, known: Figures) -> Figures:
    """Return the lost workers, and what stands in for missing journals."""
    store = folder / STORE_FILE
    try:
        history = stored_history(store) if is_store(store) else None
    except (OSError, CheckpointError) as error:
        notify("summary_incomplete", f"the summary lacks the coordinator's history: {error}")
        return {}
    if history is None:
        return {}
    fields = Lost.__annotations__
    lost = [{key: event[key] for key in fields if key in event} for event in history.of("lost")]
    if not known["missing"]:
        return {"lost": lost}
    record = history.record()
    figures = {
        **{key: record.row[key] for key in ("method", "time_s", "utilization")},
        **{key: value for key, value in record.row.items() if key.startswith("eval_")},
        "lost": lost,
        "seed": record.settings.get("seed"),
        "inner_steps": record.inner_steps,
        "train_loss": record.row["last_train_loss"],
        "samples": round(record.row["samples"]),
    }
    for key in ("samples", "time_s"):  # a coordinator that has moved knows only the last part
        figures[key] = max(figures[key], known[key] or 0)
    figures |= _of_delivered(folder, status.num_workers, figures["samples"])
    if status.verdict is not None:  # which also counts the syncers of other machines
        figures["bytes_sent_total"] = status.verdict.bytes_sent
        figures["bytes_sent"] = round(status.verdict.bytes_sent / status.num_workers)
        figures["unit"] = "tokens" if status.verdict.unit == "tokens" else None
    return {key: value for key, value in figures.items() if value is not None}


def _of_delivered(folder: Path, num_workers: int, samples: int) -> Figures:
    """Return the totals that came with the models, unless a restart has cut them short."""
    workers = sorted((folder / DELIVERED).glob(WORKER_GLOB))
    totals = RunTotals({})
    for number, process in enumerate([*workers, *sorted(folder.glob(SYNCER_GLOB))]):
        totals.report(number, read_summary(process))
    is_whole = len(workers) >= num_workers and totals.samples >= samples
    return totals.summary(num_workers) if is_whole else {}


def _of_status(status: Status, known: Figures) -> Figures:
    """Return what only the coordinator knows, and its counts where they are higher."""
    dumped = status.model_dump(mode="json")
    workers = [row for row in status.workers if row.role == "worker"]
    finished = [row.rounds_completed for row in workers if row.phase == "finished"]
    figures = {
        **{key: dumped[key] for key in ("run_id", "goodput", "verdict")},
        "workers": status.num_workers,
        "rounds": max(finished, default=0) or status.num_rounds,
        "failure": status.failure or None,
        "status": dumped,
    }
    counts = {
        "retries": max((row.retries for row in workers), default=0),
        "failed_exchanges": sum(row.failed_exchanges for row in workers),
    }
    figures |= {key: count for key, count in counts.items() if count > (known[key] or 0)}
    if status.data_weights:
        figures["data_weights"] = list(status.data_weights)
    return figures
