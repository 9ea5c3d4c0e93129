"""`gossamer report` and `gossamer watch`: the tables, pages and pictures of runs, also live."""

from __future__ import annotations

import sys
import threading
import time
import webbrowser
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from gossamer.cli.control import ask, through_ssh
from gossamer.cli.options import JsonOption, check_ending, print_json
from gossamer.cli.processes import CertsOption, ProxyOption
from gossamer.core.files.atomic import SCHEMA_VERSION
from gossamer.core.shell import print_note
from gossamer.errors import ConfigError

if TYPE_CHECKING:
    from gossamer.report.drawing.page import Page
    from gossamer.report.drawing.plots import Kind
    from gossamer.report.reading.history import RunHistory
    from gossamer.report.reading.records import Record


_INCIDENTS_PRINTED = 10

RunsArgument = Annotated[
    list[Path],
    typer.Argument(
        metavar="RUN...", help="Folders of runs or comparisons, or a coordinator's --store."
    ),
]
PngOption = Annotated[
    Path | None,
    typer.Option(metavar="FILE", help="File for a plot of the loss over time (.png)."),
]
SvgOption = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE", help="File for the same plot with a transparent background (.svg)."
    ),
]
PdfOption = Annotated[
    Path | None,
    typer.Option(metavar="FILE", help="File for the same plot for a paper (.pdf)."),
]
TraceOption = Annotated[
    Path | None,
    typer.Option(
        metavar="FILE", help="File for the timelines of all workers, for https://ui.perfetto.dev."
    ),
]


def report(
    runs: RunsArgument,
    *,
    out: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="File for the page (.html); default: report.html in the first folder.",
        ),
    ] = None,
    png: PngOption = None,
    svg: SvgOption = None,
    pdf: PdfOption = None,
    trace: TraceOption = None,
    json: JsonOption = False,
) -> None:
    """Print a table of runs, and write a page with interactive figures.

    The page is one file, and works offline. Runs that differ only in their seed are drawn as one
    curve with its range. A coordinator's store adds the history of each site.

    Examples:

        gossamer report runs/demo-1

        gossamer report runs/diloco-1 runs/diloco-2 --out both.html

        gossamer report coordinator.sqlite

        gossamer report runs/demo-1 --pdf demo.pdf
    """
    from gossamer.report.drawing.chrome_trace import chrome_trace
    from gossamer.report.reading.history import read_runs
    from gossamer.report.reading.records import pairs_by_run, whole_runs
    from gossamer.report.run_folder import write_file

    check_ending("--out", out, ".html")
    pictures: dict[Kind, Path | None] = {"png": png, "svg": svg, "pdf": pdf}
    for kind, file in pictures.items():
        check_ending(f"--{kind}", file, f".{kind}")
    entries, histories = read_runs(runs, thins=trace is None)
    records = whole_runs(entries)
    files: dict[Path, bytes | str] = {
        file: picture_of(records, kind) for kind, file in pictures.items() if file is not None
    }
    if trace is not None:
        files[trace] = chrome_trace(records)
    is_asked_for = out is not None or bool(files)
    if out is not None or not files:
        files |= _page(records, histories, out, runs)
    written = [str(path) for path, content in files.items() if content]
    if empty := [str(path) for path, content in files.items() if not content]:
        print_note(f"not written, as no loss was measured yet: {', '.join(empty)}")
    for path in map(Path, written):
        try:
            write_file(path, files[path])
        except (OSError, ConfigError) as error:
            if is_asked_for:
                raise
            print_note(f"no page: {error}; name another file with --out")  # another user's run
            written = []
    if json:
        runs_pairs = pairs_by_run(records).items()
        pairs = [{"run": label, **pair._asdict()} for label, own in runs_pairs for pair in own]
        print_json(
            {
                "schema_version": SCHEMA_VERSION,
                "rows": [entry.row for entry in entries],
                "runs": [{**run.row, "label": run.label, "state": run.state} for run in records],
                "pairs": pairs,
                "files": written,
            }
        )
        return
    _print_tables(records, [entry for entry in entries if entry.run and len(records) == 1])
    _print_incidents(histories)
    if written:
        print_note("written: " + ", ".join(written))


def _print_tables(records: Sequence[Record], workers: Sequence[Record]) -> None:
    """Print the results of runs, their states, and the rates that their pairs achieved."""
    from gossamer.report.pair_rates import rate_table
    from gossamer.report.reading.records import (
        pairs_by_run,
        table_rows,
        verdict_answer,
        verdict_lines,
    )
    from gossamer.report.tables import comparison_table, stdout_console

    console = stdout_console()
    if answer := verdict_answer(records):
        console.print(answer, soft_wrap=True)
    console.print(comparison_table(table_rows([*records, *workers])))
    for record in (*records, *workers):
        is_real_run = record.is_real and record.run is None
        if (record.state != "finished" or is_real_run) and record.row.get("failure") is None:
            console.print(f"{record.label}: {record.state}")
    for line in verdict_lines(records):
        console.print(line, soft_wrap=True)
    for label, pairs in pairs_by_run(records).items():
        if (rates := rate_table(pairs)) is not None:
            console.print()
            console.print(rates._replace(title=f"{label}: {rates.title}").for_terminal())


def _print_incidents(histories: Sequence[RunHistory]) -> None:
    from gossamer.report.tables import stdout_console

    for history in histories:
        lines = [history.line(event) for event in history.incidents()[-_INCIDENTS_PRINTED:]]
        if lines:
            text = "\n".join(["", f"{history.label}: newest incidents and changes", *lines])
            stdout_console().print(text, soft_wrap=True)


def write_page(folder: Path) -> None:
    """Write the page of a run or comparison into its folder, and say where it is."""
    from gossamer.report.reading.history import read_runs
    from gossamer.report.reading.records import whole_runs
    from gossamer.report.run_folder import write_file

    records, histories = read_runs([folder])
    for path, page in _page(whole_runs(records), histories, None, [folder]).items():
        write_file(path, page)
        print_note(f"open the report in a browser: {path.resolve().as_uri()}")


def _page(
    records: Sequence[Record],
    histories: Sequence[RunHistory],
    out: Path | None,
    runs: Sequence[Path],
) -> dict[Path, str]:
    """Return the page by its path; nothing where no page was asked for and Bokeh is missing."""
    from gossamer.report.drawing.page import Page

    title = "Gossamer: " + ", ".join(folder.resolve().name for folder in runs)
    folder = runs[0] if runs[0].is_dir() else runs[0].parent
    try:
        return {out or folder / "report.html": Page(title, records, histories=histories).html()}
    except ConfigError as error:
        if out is not None:
            raise
        print_note(f"no page: {error}")
        return {}


def picture_of(records: Sequence[Record], kind: Kind) -> bytes:
    """Return the loss over time as an image, with the finding as its title."""
    from gossamer.report.drawing.plots import Loss, loss_curves, over_time, picture
    from gossamer.report.outcomes import plain_words
    from gossamer.report.reading.records import table_rows

    rows = table_rows(records)
    words = plain_words(rows)
    title = words[0].removesuffix(".") if words and len(rows) > 1 else "Loss over time"
    axis = over_time(record.is_real for record in records)
    is_evaluated = any(record.points("eval_loss") for record in records)
    loss: Loss = "eval_loss" if is_evaluated else "train_loss"
    curves = loss_curves(records, loss, axis)
    return picture(curves, axis, loss=loss, title=title, kind=kind)


def watch(
    runs: Annotated[
        list[str],
        typer.Argument(
            metavar="RUN|FILE|ADDRESS...",
            help="Folders of runs, a site file, or a coordinator's HOST:PORT or --store.",
        ),
    ],
    *,
    port: Annotated[
        int, typer.Option(min=0, max=65535, help="Port of the page; 0: any free one.")
    ] = 0,
    browser: Annotated[bool, typer.Option(help="Open the page in a browser.")] = False,
    certs: CertsOption = None,
    proxy: ProxyOption = None,
    json: JsonOption = False,
) -> None:
    """Show the figures of a run on a page that is updated while the run continues.

    The page also shows the current round and the time left. Only this machine can open it.
    Ctrl-C closes the page, and does not stop the run. With an address it shows the history that
    the coordinator keeps: each site's figures from the first round on, and the incidents.

    Examples:

        gossamer watch runs/diloco-1

        gossamer watch 10.0.0.1:7700 --certs certs
    """
    from gossamer.report.drawing.page import PageServer

    newest = _follow(runs, certs, proxy)
    # Says at once what is wrong with a run, or that a package is missing.
    replace(newest(), histories=()).html()
    try:
        server = PageServer(newest, port)
    except OSError as error:
        raise ConfigError(f"--port {port}: {error.strerror}; leave it out for a free one") from None
    with server:
        if json:
            print_json({"schema_version": SCHEMA_VERSION, "url": server.url})
            sys.stdout.flush()  # whoever reads it needs it now, and the server continues
        print_note(f"{server.url}\n(only on this machine; Ctrl-C ends the page, not the run)")
        if browser:
            webbrowser.open(server.url)
        server.serve_forever()


def _follow(runs: list[str], certs: Path | None, proxy: str | None) -> Callable[[], Page]:
    """Return a function that makes the current page of runs in folders, or at an address."""
    from gossamer.report.drawing.page import Page
    from gossamer.report.reading.records import whole_runs
    from gossamer.report.reading.time_left import RoundTimer

    read = _reader(runs, certs, proxy)
    timer = RoundTimer()
    one_at_a_time = threading.Lock()

    def newest() -> Page:
        with one_at_a_time:
            entries, histories = read()
            records = whole_runs(entries)
            now_s = time.monotonic()
            found = {record.label: timer.progress(record, now_s, histories) for record in records}
        progress = {label: known for label, known in found.items() if known is not None}
        title = "Gossamer: " + ", ".join(runs)
        return Page(title, records, live=True, progress=progress, histories=histories)

    return newest


def _reader(
    runs: list[str], certs: Path | None, proxy: str | None
) -> Callable[[], tuple[list[Record], list[RunHistory]]]:
    from gossamer.report.reading.history import FollowedRun, read_runs

    folders = [Path(through_ssh(run)) for run in runs]
    is_site_file = folders[0].suffix == ".json" and not folders[0].is_dir()
    if not is_site_file and (":" not in runs[0] or folders[0].exists()):
        if proxy is not None:
            raise ConfigError(f"--proxy is for the address of a coordinator; {runs[0]} is a folder")
        return lambda: read_runs(folders)
    if len(runs) > 1:
        raise ConfigError(f"one address at a time, and nothing else; got {', '.join(runs)}")
    (address,) = runs
    followed = FollowedRun()

    def read() -> tuple[list[Record], list[RunHistory]]:
        history = ask(address, certs, followed.update, proxy)
        return [history.record()], [history]

    return read
