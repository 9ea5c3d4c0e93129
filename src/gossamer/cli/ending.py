"""The lines on the console at a run's end: the verdict, and where the results are."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import typer

from gossamer.core.shell import print_note, printable

if TYPE_CHECKING:
    from gossamer.launch.results import RunResults
    from gossamer.runtime.membership.protocol import Status


def print_verdict(summary: Mapping[str, Any]) -> None:
    """Print the verdict in a summary as a command's result."""
    from gossamer.runtime.performance.verdict import lines_in

    for line in lines_in(summary):
        typer.echo(printable(line))


def note_verdict(status: Status) -> None:
    """Print a coordinator's verdict on stderr."""
    if status.verdict is not None:
        print_note("\n".join(status.verdict.lines()))


def note_results(
    results: RunResults, what: str = "the trained model", files: Path | None = None
) -> None:
    """Print where a run's report, its model and its program's `files` are."""
    if results.report is not None:
        print_note(f"open the report in a browser: {results.report.resolve().as_uri()}")
    if results.model is None:
        return
    line = f"{what} is in {results.model}"
    if files is not None:
        line += f", and the program's own files in {files}"
    if results.note:
        line += f"; {results.note}"
    print_note(line)
    note_loading(results.model)


def note_loading(model: Path) -> None:
    """Print the Python lines that load a program's model from its folder."""
    from gossamer.cluster.model.loading import loading_code

    lines = loading_code(model)
    if lines:
        print_note("load it in Python:")
    for line in lines:  # not folded, so that it can be pasted
        typer.echo(f"    {printable(line)}", err=True)
