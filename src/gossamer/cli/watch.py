"""`gossamer watch`: a live page of a run."""

from __future__ import annotations

import sys
import threading
import time
import webbrowser
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from gossamer.cli.options import JsonOption, print_json
from gossamer.cli.processes import CertsOption, ProxyOption
from gossamer.cli.status import ask, through_ssh
from gossamer.core.files import SCHEMA_VERSION
from gossamer.core.shell import print_note
from gossamer.errors import ConfigError

if TYPE_CHECKING:
    from gossamer.report.history import RunHistory
    from gossamer.report.page import Page
    from gossamer.report.records import Record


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
    from gossamer.report.serving import PageServer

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
    from gossamer.report.page import Page
    from gossamer.report.records import whole_runs
    from gossamer.report.time_left import RoundTimer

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
    from gossamer.report.followed import FollowedRun, read_runs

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
