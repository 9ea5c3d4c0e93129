"""`launch --hosts`: begin or continue a run over SSH, and follow it through changes of hosts."""

import os
import sys
from contextlib import ExitStack, closing, redirect_stdout
from pathlib import Path
from typing import Any

from gossamer.cli.hosts.ending import fetch_without_coordinator, follow
from gossamer.cli.options import print_json
from gossamer.core.files.run_files import MODEL
from gossamer.core.shell import print_note
from gossamer.launch.ssh.starting.launcher import Launcher
from gossamer.launch.ssh.starting.start import Ready
from gossamer.notices import details_to


def launch_on_hosts(options: dict[str, Any], changes: list[str]) -> None:
    """Run `gossamer launch` with its `options` by name; "words" is the program."""
    given = {name: value for name, value in options.items() if _is_given(value)}
    with ExitStack() as stack:
        if "json" in given:
            stack.enter_context(redirect_stdout(sys.stderr))
        details = None if "verbose" in given else Path(os.devnull)
        stack.enter_context(details_to(details))
        launcher = stack.enter_context(closing(Launcher(print_note)))
        ready = launcher.prepare(given, changes)
        _follow_to_end(launcher, ready)
    if "json" in given:
        print_json({"folder": str(ready.folder), "model": str(ready.folder / MODEL)})


def _is_given(value: object) -> bool:
    return value is not False and value not in (None, (), [])


def _follow_to_end(launcher: Launcher, ready: Ready) -> None:
    """Show the run until it has ended, and fetch its results."""
    while not ready.is_over:
        change = follow(ready.folder, ready.nodes, ready.unstarted, launcher.unlock)
        if change is None:
            return
        ready = launcher.after(change, ready)
    fetch_without_coordinator(ready.folder, ready.nodes)
