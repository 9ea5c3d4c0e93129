"""The results in a launched run's folder: `model/`, `summary.json` and `report.html`.

Each worker has judged its model, and written it into its own folder
(`cluster.process.ending.ending`). Those folders are here, or copies of them: the coordinator's
`delivered/`, or a download over SSH. `export_newest` chooses among them, and every launcher ends
with `write_results`.

One worker's `failure` spoils the run, and is in the run's summary. The model is still written,
and then the launcher exits with code 3.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from gossamer.cluster.job import Job
from gossamer.cluster.model.selection import select_newest
from gossamer.core.files.atomic import write_atomically
from gossamer.core.files.run_files import MODEL, REPORT, RESERVED, WORKER_GLOB
from gossamer.core.shell import gossamer_command
from gossamer.core.units import format_bytes
from gossamer.errors import ConfigError, GossamerError, RunFailed
from gossamer.notices import notify
from gossamer.report.drawing.page import Page
from gossamer.report.exporting import export_selected
from gossamer.report.model_folder import has_launchers_model, mark_as_launchers, replacing_model
from gossamer.report.reading.history import read_runs
from gossamer.report.reading.records import whole_runs
from gossamer.report.run_folder import RunFolder
from gossamer.runtime.memory import free_bytes
from gossamer.training.layout import ParameterLayout

Export = Callable[[Path], str | None]
"""Writes a run's model to a new folder, and returns any note on it for the user."""


@dataclass(frozen=True)
class RunResults:
    """The summary and the paths that `write_results` has written; `note` is about the model."""

    summary: dict[str, Any]
    model: Path | None
    note: str | None
    report: Path | None


def write_results(
    folder: Path, summary: dict[str, Any], export: Export | None, *, needs_model: bool = False
) -> RunResults:
    """Write a run's model, its summary and its report. Raises `OSError` if the disk is full.

    Args:
        summary: see `launch.summary`; empty for a run that has not ended.
        export: None if the model is not on this machine.
        needs_model: always replace `model/`, and raise if that fails. Otherwise a failure is only
            a warning, as the workers' folders here have the model too.
    """
    if summary:
        _free_reserves(folder)
    model = note = None
    if export is not None:
        try:
            if not needs_model:
                _check_replaceable(folder)
            with replacing_model(folder) as new:
                note = export(new)
            mark_as_launchers(folder)
            model = folder / MODEL
        except (GossamerError, OSError) as error:
            if needs_model:
                raise
            notify("model_not_written", f"{folder / MODEL} is not written: {error}")
    if model is None and has_launchers_model(folder):
        notify("model_outdated", f"{folder / MODEL} is from an earlier end of this run")
    if summary:  # after the model, as it marks the run as finished
        RunFolder(folder).write_summary(summary)
    return RunResults(summary, model, note, _write_report(folder))


def export_newest(
    source: Path, out: Path, recipe: Path | None = None, *, is_final: bool = True
) -> str | None:
    """Export the newest model in a folder, which with `is_final` must not be a checkpoint.

    A program's files of weights become hard links to the worker's, where the file system has them.
    """
    selection = select_newest(source)
    if is_final and not selection.is_final:
        raise RunFailed(
            f"the run has finished, but only checkpoints have reached {source}; repeat this when "
            f"all sites answer, or take those: {gossamer_command('export', source)}"
        )
    return export_selected(selection, out, recipe, may_link=True).note


def _free_reserves(folder: Path) -> None:
    """Remove the files with which killed workers still hold room for a model of an ended run."""
    for path in folder.glob(f"{WORKER_GLOB}/{RESERVED}"):
        with suppress(OSError):
            path.unlink()


def _check_replaceable(folder: Path) -> None:
    """Raise `ConfigError` if `model` is the user's: a program may save there too."""
    if (folder / MODEL).exists() and not has_launchers_model(folder):
        raise ConfigError("it holds other files, which are kept")


def _write_report(folder: Path) -> Path | None:
    try:
        records, histories = read_runs([folder])
        page = Page(f"Gossamer: {folder.resolve().name}", whole_runs(records), histories=histories)
        write_atomically(folder / REPORT, page.html())
    except (GossamerError, OSError) as error:  # such as without Bokeh
        notify("report_not_written", f"no {REPORT}: {error}", severity="info")
        return None
    return folder / REPORT


def check_room(job: Job, device: torch.device) -> None:
    """Raise `ConfigError` unless the device has room for the model and a vector to evaluate."""
    with torch.device("meta"):
        layout = ParameterLayout.of(job.task.build())
    free = free_bytes(device)[device.type]
    needed = layout.frozen_bytes + 2 * layout.numel * layout.dtype.itemsize
    if free is not None and free < needed:
        raise ConfigError(
            f"{device} has {format_bytes(free)} free, and it takes {format_bytes(needed)}"
        )
