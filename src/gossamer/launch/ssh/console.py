"""The launcher's console: which lines of the nodes' logs it shows, and in what form."""

import re
import sys
import threading
import time
from collections.abc import Iterable, Sequence
from contextlib import suppress

from gossamer.launch.processes.repeats import WAIT_S, RepeatFilter, is_problem
from gossamer.launch.processes.tracebacks import TracebackFilter
from gossamer.launch.ssh.connection.node import Node, nodes_of
from gossamer.launch.ssh.record import HostsRecord
from gossamer.notices import hides_details, notify
from gossamer.printing import folded

_DATE = re.compile(r"^(\w+ \d+ \| )?\d{4}-\d\d-\d\d ")  # perhaps after a syncer's name
_OWN_AT_SITE = re.compile(r"syncer \d+ \| |warning: ")  # a program may mean its loader's workers
_INDEX = re.compile(r"\d+")
_WORKERS = re.compile(r"\b(?:workers (\d+ and \d+)|workers? (\d+(?:, \d+)*))\b(?: \(([^()]+)\))?")
_REPEATS_HIDDEN = (
    "the hosts print alike, so only one's lines are shown, with all errors and all lines that "
    "differ; the rest is in each site's console.log, and under --verbose"
)


class Console:
    """Shows the nodes' output, from any thread; without --verbose, less its `repeats`."""

    def __init__(self, nodes: Sequence[Node], *, keeps_logs: bool = True) -> None:
        shown: set[str] = set()
        self._tracebacks = {node: TracebackFilter(shown) for node in nodes}
        self._repeats = RepeatFilter[Node]()
        self._wait_s = WAIT_S
        self._has_explained = not keeps_logs  # the explanation points to them
        self._lock = threading.Lock()
        self.last_lines: dict[Node, str] = {}

    def show(self, node: Node, lines: Iterable[str], *, leads: bool) -> None:
        """Take a node's new lines; `leads` as in `RepeatFilter.add`."""
        with self._lock:
            for line in lines:
                passed = self._tracebacks[node].lines_for(line)
                if passed:
                    self.last_lines[node] = passed[-1]
                    self._pass_on(node, passed, is_traceback=passed != [line], leads=leads)
        self.show_due()

    def show_earlier(self, node: Node, lines: Sequence[str], *, has_failed: bool) -> None:
        """Take a node's last lines from before this launcher, and mark the few that it shows.

        These are its problems, the coordinator's last line, and all lines of a failed node.
        """
        if not lines:
            return
        shows_all = has_failed or not hides_details()
        kept = [line for line in lines if shows_all or is_problem(line)]
        if node.index is None and lines[-1] not in kept:
            kept.append(lines[-1])
        with self._lock:
            self.last_lines[node] = lines[-1]
            for line in kept:
                _print(node, _worded(node, line), mark="(earlier) ")

    def show_due(self) -> None:
        """Show the lines that have waited in vain for a like one."""
        with self._lock:
            for node, line in self._repeats.due(time.monotonic(), self._wait_s):
                _print(node, line)
            if self._repeats.num_hidden and not self._has_explained:
                self._has_explained = True
                notify("repeats_hidden", _REPEATS_HIDDEN, severity="info")

    def close(self) -> None:
        """Let no line wait any longer."""
        self._wait_s = 0.0
        self.show_due()

    def _pass_on(self, node: Node, lines: list[str], *, is_traceback: bool, leads: bool) -> None:
        now_s = time.monotonic()
        if not hides_details():
            shown = [(node, line) for line in lines]
        elif is_traceback:
            shown = self._repeats.add_error(node, lines, now_s)
        elif lines[0].strip():
            shown = self._repeats.add(node, _worded(node, lines[0]), now_s, leads=leads)
        else:
            shown = []  # as where a progress bar was erased
        for source, line in shown:
            _print(source, line)


def _worded(node: Node, line: str) -> str:
    """Return a line of Gossamer's own with the hosts' names and without the date."""
    is_of_transfer = re.match(rf"worker {node.index} is \w+ing ", line)
    is_own = node.index is None or _OWN_AT_SITE.match(line) or is_of_transfer
    if is_own and hides_details():
        return with_host_names(_DATE.sub(r"\1", line), hosts_of(node.record))
    return line


def _print(node: Node, line: str, mark: str = "") -> None:
    prefix = mark if node.index is None else f"{mark}{node.label} | "
    with suppress(BrokenPipeError):  # the end of `| tee log` must not end the restarts
        print(folded(line, sys.stdout, prefix), flush=True)


def hosts_of(record: HostsRecord) -> dict[int, str]:
    """Return the names of a run's present and absent sites, by index."""
    present = {site.index: site.label for site in nodes_of(record) if site.index is not None}
    return {index: host.name for index, host in record.away.items()} | present


def with_host_names(line: str, hosts: dict[int, str]) -> str:
    """Return a line with "gpu2" for "worker 1" and "worker 1 (gpu2)", given the sites' hosts."""

    def named(match: re.Match[str]) -> str:
        pair, listed, remark = match.groups()
        indices = pair or listed
        if not hosts.keys() >= set(map(int, _INDEX.findall(indices))):
            return match[0]
        names = _INDEX.sub(lambda index: hosts[int(index[0])], indices)
        return names if remark in (None, names) else f"{names} ({remark})"

    return _WORKERS.sub(named, line)
