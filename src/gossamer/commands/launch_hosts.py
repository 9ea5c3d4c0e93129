"""`launch --hosts`: begin, show, extend or continue a run over SSH."""

import os
import re
import sys
from contextlib import ExitStack, redirect_stdout
from pathlib import Path
from typing import Any, NamedTuple

from gossamer.commands.hosts_ending import follow, refuse_removed
from gossamer.commands.options import print_json
from gossamer.errors import ConfigError
from gossamer.launch.ssh import growth, startup, supplies
from gossamer.launch.ssh.node import Node, failures_of, nodes_of
from gossamer.launch.ssh.options import record_of
from gossamer.launch.ssh.record import HostsRecord
from gossamer.launch.ssh.results import MODEL
from gossamer.notices import details_to
from gossamer.utils.shell import gossamer_command, print_note

_SETTINGS = ("recipe", "method", "rounds")  # the options that go to `prepare_run`


def launch_on_hosts(options: dict[str, Any], changes: list[str]) -> None:
    """Run `gossamer launch` with its `options` by name; "words" is the program."""
    given = {name: value for name, value in options.items() if _is_given(value)}
    with ExitStack() as stack:
        if "json" in given:
            stack.enter_context(redirect_stdout(sys.stderr))
        details = None if "verbose" in given else Path(os.devnull)
        stack.enter_context(details_to(details))
        launch = _Launch(given, changes)
        stack.callback(launch.close)
        folder, nodes, unstarted = launch.prepare()
        follow(folder, nodes, unstarted)
    if "json" in given:
        print_json({"folder": str(folder), "model": str(folder / MODEL)})


def _is_given(value: object) -> bool:
    return value is not False and value not in (None, (), [])


class _Ready(NamedTuple):
    """A run's folder, all of its nodes, and those of them that the launcher has to start."""

    folder: Path
    nodes: list[Node]
    unstarted: list[Node]


class _Launch:
    """One `gossamer launch` until its nodes can start. Raises `ConfigError`."""

    def __init__(self, given: dict[str, Any], changes: list[str]) -> None:
        self._given = given
        self._changes = changes
        self._settings = {name: given[name] for name in _SETTINGS if name in given}
        self._resumed = Path(given["resume"]) if "resume" in given else None
        self._kept = HostsRecord.read(self._resumed) if self._resumed else None
        self._record = record_of(given, self._kept)
        self._former = nodes_of(self._kept) if self._kept else []
        self._nodes = nodes_of(self._record)

    def close(self) -> None:
        """End all connections."""
        for node in (*self._former, *self._nodes):
            node.close()

    def prepare(self) -> _Ready:
        """Supply the nodes that have to be started."""
        print_note(f"connecting to {', '.join(host.name for host in self._record.hosts)}")
        if self._resumed is None:
            return self._supply()
        refuse_removed(self._resumed, self._record)
        failures_of(Node.connect, self._former)
        first = self._former[0]
        state = first.state() if first.is_connected else "unreachable"
        is_changed = bool(self._settings or self._changes) or self._record != self._kept
        if state == "running" and is_changed:
            new = self._add_hosts(self._resumed)
            return _Ready(self._resumed, self._former, unstarted=new)
        has_more_to_show = state in ("running", "finished") and not self._record.is_fetched
        if has_more_to_show and not is_changed:
            return _Ready(self._resumed, self._former, unstarted=[])
        if state == "finished" and not is_changed and not self._record.was_stopped:
            raise ConfigError(
                f"the run in {self._resumed} has finished; to train on, give more --rounds if it "
                f"has a recipe or began with that option; or lengthen the program's loop, and let "
                f"the run take your current code: {gossamer_command('stop', self._resumed)}"
            )
        if state == "stopped":  # perhaps while no launcher was there
            first.record.was_stopped = True
        return self._supply()

    def _add_hosts(self, folder: Path) -> list[Node]:
        """Return new sites for the run that trains. Raises `ConfigError` for any other change."""
        kept = self._former[0].record
        added = growth.added_hosts(kept, self._record.hosts)
        other_options = {
            name: value for name, value in self._given.items() if name not in ("hosts", "workers")
        }
        changes_more = self._settings or self._changes or record_of(other_options, kept) != kept
        if changes_more or not added:
            names = ",".join(host.name for host in kept.hosts)
            raise ConfigError(
                f"the run is going on, so it takes only further hosts, as in --hosts {names},NEW; "
                f"for other changes first run: {gossamer_command('stop', folder)}"
            )
        return growth.add(folder, self._former, added)

    def _supply(self) -> _Ready:
        record = self._record
        source = self._donor() or supplies.current_of(record)
        address = startup.check(self._nodes, self._former)
        from gossamer.launch.preparation import prepare_run  # only now, as it imports PyTorch

        project = re.sub(r"\W+", "-", record.directory.name, flags=re.ASCII).strip("-") or "run"
        folder = self._resumed or self._new_folder(project)
        settings = self._settings | {"workers": record.workers}
        prepared = prepare_run(folder, settings, self._changes, coordinator=address)
        record.remote = record.remote or f"{project}/{prepared.written[0].run}"
        record.has_model_here = False
        record.is_fetched = False
        startup.supply(folder, source, self._nodes, self._former)
        return _Ready(folder, self._nodes, unstarted=self._nodes)

    def _donor(self) -> Node | None:
        """Return a site with the code that the run keeps; None if it takes this machine's."""
        if self._resumed is None or self._kept is None or self._kept.was_stopped:
            return None
        donor = startup.donor_among(self._former)
        if donor is None:
            return None
        stop = gossamer_command("stop", self._resumed)
        if self._record.data != self._kept.data:
            raise ConfigError(
                f"--data: a run that nobody has stopped keeps its data; first: {stop}"
            )
        print_note(
            f"nobody has stopped the run, so it keeps its code and data; for new ones: {stop}"
        )
        return donor

    def _new_folder(self, project: str) -> Path:
        from gossamer.report.run_folder import claim_folder, claim_next

        if "out" not in self._given:
            return claim_next(project)
        folder = Path(self._given["out"])
        claim_folder(folder)
        return folder
