"""The verdict at a run's end: on the console, and in the folder of a run between machines."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import typer

from gossamer.notices import notify
from gossamer.utils.files import SCHEMA_VERSION, to_json, write_atomically
from gossamer.utils.run_files import SUMMARY
from gossamer.utils.shell import print_note, printable

if TYPE_CHECKING:
    from gossamer.membership.protocol import Status


def print_verdict(summary: Mapping[str, Any]) -> None:
    """Print the verdict in a summary as a command's result."""
    from gossamer.measure.verdict import lines_in

    for line in lines_in(summary):
        typer.echo(printable(line))


def note_verdict(status: Status) -> None:
    """Print a coordinator's verdict on stderr."""
    if status.verdict is not None:
        print_note("\n".join(status.verdict.lines()))


def write_status_summary(folder: Path, status: Status) -> None:
    """Write the `summary.json` of a finished run, as far as its coordinator knows it."""
    summary = {
        "schema_version": SCHEMA_VERSION,
        "world": "cluster",
        "workers": status.num_workers,
        "rounds": status.num_rounds,
        "failure": status.failure or None,
        **status.model_dump(mode="json", include={"run_id", "goodput", "verdict"}),
    }
    try:
        write_atomically(folder / SUMMARY, to_json(summary, indent=2) + "\n")
    except OSError as error:  # which must not cost the run its model
        notify("summary_incomplete", f"cannot write {folder / SUMMARY}: {error}")
