"""The folders of workers that were started one by one, and keep their own metrics."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from gossamer.recipe.loading import flat
from gossamer.report.run_folder import RunFolder, read_json_object
from gossamer.utils.run_files import SUMMARY, SYNCER_GLOB, WORKER_GLOB


def worker_folders(folder: Path) -> list[Path]:
    """Return the folders of workers in `folder`, or `folder` where it is one; empty for others."""
    if (folder / "config.toml").is_file() or (folder / "methods.json").is_file():
        return []
    found = [folder, *sorted(folder.glob(WORKER_GLOB))]
    return [path for path in found if RunFolder(path).events("start")]  # one that begins has none


def worker_row(folder: Path) -> dict[str, Any]:
    """Return a worker's line of the table, as far as it has come."""
    run = RunFolder(folder)
    rounds = run.events("round")
    start = run.events("start")[-1]
    last = rounds[-1] if rounds else {}
    totals = last.get("totals", {})
    summary = read_json_object(folder / SUMMARY) if run.is_finished else {}
    return {
        **{key: start[key] for key in ("method", "worker", "workers", "seed", "world")},
        "label": f"worker {start['worker']}, {start['method']}",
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


def syncer_rates(folder: Path, events: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Return the last "rates" events of the finished syncers beside a worker with these events."""
    run_id = [event for event in events if event["kind"] == "start"][-1].get("run_id")
    paths = sorted(folder.resolve().parent.glob(f"{SYNCER_GLOB}/{SUMMARY}"))
    summaries = [read_json_object(path) for path in paths]
    return [s["rates"] for s in summaries if s.get("run_id") == run_id and s.get("rates")]


def worker_settings(folder: Path) -> dict[str, Any]:
    """Return the settings, by dotted key, of the run that a worker took part in."""
    settings = RunFolder(folder).events("start")[-1]["settings"]
    return {key: value for key, value in flat(settings) if value is not None}
