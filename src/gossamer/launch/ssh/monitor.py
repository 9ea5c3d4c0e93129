"""The console of a run over SSH: shows the nodes' output, restarts killed ones, and stops all."""

import math
import signal
import threading
import time
from contextlib import suppress
from itertools import chain

from gossamer.errors import ConfigError, Interrupted, RunFailed
from gossamer.launch.reaper import REFUSED
from gossamer.launch.ssh.agent import STOPPED
from gossamer.launch.ssh.node import Node
from gossamer.launch.tracebacks import TracebackFilter
from gossamer.notices import notify

POLL_S, RECONNECT_S = 0.25, 3.0
FAILED = range(1, STOPPED)  # exit codes
LINGER_S = 20.0  # in which the sites end by themselves after the coordinator, or it after them


class Monitor:
    """Follows the coordinator (the first node) and the sites, each in a thread."""

    def __init__(self, nodes: list[Node]) -> None:
        self._first, *self._sites = nodes
        self.states: dict[Node, int | str] = dict.fromkeys(nodes, "running")  # or "unreachable"
        self._errors = {node: f"{node.label}: has failed" for node in nodes}  # or its last line
        shown: set[str] = set()
        self._filters = {node: TracebackFilter(shown) for node in nodes}
        self._is_interrupted = self._is_stopping = self._is_done = False
        self._signal: tuple[int, bool] | None = None  # the arguments of `Agent.signal`, for all

    def run(self) -> None:
        """Return when the run has finished. Raises `Interrupted`, `ConfigError` or `RunFailed`."""
        # SIGHUP and SIGTERM, as from a laptop that shuts down, end only the launcher.
        handler = signal.signal(signal.SIGINT, self._interrupt)
        for node in self.states:
            threading.Thread(target=self._follow, args=[node], daemon=True).start()
        self._supervise()
        signal.signal(signal.SIGINT, handler)
        if self.states[self._first] != 0:
            has_given_up = self._is_stopping and not self._is_interrupted
            self.raise_failure(list(self.states) if has_given_up else [self._first])
            away = ", ".join({n.host for n in self.states if self.states[n] == "unreachable"})
            raise Interrupted("the run was stopped" + (f", except on {away}" if away else ""))

    def raise_failure(self, nodes: list[Node]) -> None:
        """Raise the error of the first of these nodes that has failed, if any."""
        for node in nodes:
            if (code := self.states[node]) in FAILED:
                raise (ConfigError if code == REFUSED else RunFailed)(self._errors[node])

    def _interrupt(self, *_: object) -> None:
        if self._is_interrupted:
            self._signal = signal.SIGKILL, False
            signal.signal(signal.SIGINT, signal.default_int_handler)
        self._is_interrupted = True

    def _is_ending(self) -> bool:
        return self._is_stopping or isinstance(self.states[self._first], int)

    def _ask(self, *words: str) -> dict[str, object]:
        with suppress(RunFailed):
            if self.states[self._first] == "running":
                return self._first.call("ask", *words) or {}
        return {}

    def _is_saving(self) -> bool:
        """Return whether the run has finished, but its coordinator or syncer is still at work."""
        may_be = self.states[self._first] == "running" and 0 in self.states.values()
        return may_be and self._ask("status").get("phase", "ended") == "ended"

    def _supervise(self) -> None:
        due_s, indices, failed = math.inf, self._first.record.indices, set()
        vacant = set(range(max(indices))) - set(indices)  # the sites of hosts that have left
        while not self._is_done:
            time.sleep(POLL_S)
            states, must_stop = dict(self.states), self._is_interrupted
            # Until the run trains: a new coordinator forgets a drain when it finds checkpoints.
            vacant = set() if vacant and self._ask("status").get("members") else vacant
            for index in vacant:
                self._ask("drain", str(index))
            for site in self._sites:
                if states[site] in FAILED and site not in failed and not self._is_stopping:
                    # Without an answer, as just after the laptop has woken, the run may be well.
                    phase = self._ask("status").get("phase")
                    if states[self._first] == 0 or phase in ("running", "ended"):
                        failed.add(site)
                        notify("host_failed", self._errors[site])
                    must_stop |= phase == "gathering"  # the others would wait for this site
            if must_stop and not self._is_stopping:
                self._is_stopping = True
                notify("stopping", "saving; Ctrl-C again stops at once", severity="info")
                if not (self._ask("status").get("members") and self._ask("stop")):
                    self._signal = self._signal or (signal.SIGTERM, False)
            ended = {node for node in states if isinstance(states[node], int)}
            if self._first in ended or ended.issuperset(self._sites):
                due_s = min(due_s, time.monotonic() + LINGER_S)
            if time.monotonic() >= due_s and self._signal is None:
                if self._is_saving():
                    due_s = time.monotonic() + LINGER_S
                    notify("stopping", f"{self._first.label}: is still saving", severity="info")
                else:
                    self._is_stopping, self._signal = True, (signal.SIGTERM, True)
            self._is_done = self._is_ending() and "running" not in states.values()

    def _follow(self, node: Node) -> None:
        sent = None
        while not self._is_done and not isinstance(self.states[node], int):
            try:
                if not node.is_connected:
                    node.connect()
                    notify("host_back", f"{node.label}: connected again", severity="info")
                state = node.call("state")
                self._show_output(node)
                if state == "killed" and not self._is_ending():
                    notify("host_back", f"{node.label}: was killed or has rebooted; starting again")
                    node.start()
                    self.states[node] = state = "running"
                    time.sleep(RECONNECT_S)
                if (wanted := self._signal) and wanted != sent:
                    node.call("signal", *wanted)
                    sent = wanted
                self.states[node] = state
                time.sleep(POLL_S)
            except RunFailed as error:
                if self.states[node] != "unreachable" and not self._is_done:
                    notify("host_unreachable", f"{error}. The launcher keeps trying")
                self.states[node] = "unreachable"
                time.sleep(RECONNECT_S)

    def _show_output(self, node: Node) -> None:
        lines, node.offset = node.call("read", node.offset)
        for line in chain.from_iterable(map(self._filters[node].lines_for, lines)):
            self._errors[node] = f"{node.label}: {line.removeprefix('error: ')}"
            with suppress(BrokenPipeError):  # the end of `| tee log` must not end the restarts
                print(f"{node.label} | {line}" if node in self._sites else line, flush=True)
