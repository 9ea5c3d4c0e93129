"""The console of a run over SSH: shows the nodes' output, restarts killed ones, and stops all."""

import math
import signal
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

from gossamer.errors import ConfigError, Interrupted, RunFailed
from gossamer.launch.ssh import tunnels
from gossamer.launch.ssh.connection.login import REFUSED_RETRY_S, LoginPacer, LoginRefused
from gossamer.launch.ssh.connection.node import Node
from gossamer.launch.ssh.console import Console
from gossamer.launch.ssh.fetching import results
from gossamer.launch.ssh.host import processes
from gossamer.launch.ssh.host.processes import ENDED, FAILED, State
from gossamer.launch.ssh.host_watch import Change, HostWatch
from gossamer.notices import notify

POLL_S = 0.25
RECONNECT_S = 3.0
LINGER_S = 20.0  # in which the sites end by themselves after the coordinator, or it after them


class _Signal(NamedTuple):
    """The arguments of `processes.send_signal`."""

    number: int
    spares_ended: bool = False


class Monitor:
    """Follows the coordinator (the first node) and the sites, each in a thread.

    Args:
        after_loop: called once, if the run has its model while a site's program still runs.
    """

    def __init__(
        self,
        nodes: list[Node],
        watch: HostWatch | None = None,
        after_loop: Callable[[], None] | None = None,
    ) -> None:
        self._host_watch = watch
        self._after_loop = after_loop
        self._has_loop_ended = False
        self._change: Change | None = None
        self._first = nodes[0]
        self._sites = nodes[1:]
        self.states: dict[Node, State] = dict.fromkeys(nodes, "running")
        self._console = Console(nodes)
        self._pacers = {node.host: LoginPacer(node.host) for node in nodes}
        if not self._first.is_connected:
            self.states[self._first] = "unreachable"
        self._vacant = self._first.record.vacant_sites
        self.last_round: int | None = None  # at which the coordinator has let the sites stop
        self._troubles: dict[str, type[RunFailed]] = {}  # by host: what the user was told
        self._reported: set[Node] = set()  # sites whose failure the user was told
        self._refused_at_start: list[Node] = []  # fails the launch, even if the run finishes
        self._lingers_until_s = math.inf
        self._signal: _Signal | None = None  # for all nodes
        self._is_interrupted = False  # the user has asked for a stop
        self._is_stopping = False  # the nodes have been told to, for that or for a failure
        self._is_done = False  # the threads may end

    def run(self, begin: Callable[[], None] | None = None) -> Change | None:
        """Return when the run has finished, or return a change of its hosts that the watch finds.

        Raises `Interrupted`, `ConfigError` or `RunFailed`.

        Args:
            begin: starts nodes; a Ctrl-C meanwhile already stops the run.
        """
        self._watch(begin)
        if self._change:
            return self._change
        self.raise_failure(self._refused_at_start)
        if self.states[self._first] == "finished":
            return None
        has_given_up = self._is_stopping and not self._is_interrupted
        suspects = list(self.states) if has_given_up else [self._first]
        self.raise_failure(suspects)
        away = {node.host for node, state in self.states.items() if state == "unreachable"}
        exception = f", except on {', '.join(sorted(away))}" if away else ""
        raise Interrupted(f"the run was stopped{exception}")

    def stop(self) -> None:
        """Stop the run as Ctrl-C does, and return when all nodes that answer have ended."""
        self._is_interrupted = True
        self._watch()

    def _watch(self, begin: Callable[[], None] | None = None) -> None:
        # SIGHUP and SIGTERM, as from a laptop that shuts down, end only the launcher.
        handler = signal.signal(signal.SIGINT, self._interrupt)
        if begin:
            begin()
        for node in self.states:
            threading.Thread(target=self._follow, args=[node], daemon=True).start()
        if self._host_watch:
            self._host_watch.start(self.states)
        self._supervise()
        self._console.close()
        signal.signal(signal.SIGINT, handler)

    @property
    def has_finished(self) -> bool:
        """True if the coordinator and at least one site have ended well."""
        site_states = [self.states[site] for site in self._sites]
        return self.states[self._first] == "finished" and "finished" in site_states

    def raise_failure(self, nodes: list[Node]) -> None:
        """Raise the error of the first of these nodes that has failed, if any."""
        for node in nodes:
            if self.states[node] == "refused":
                raise ConfigError(self._error_of(node))
            if self.states[node] == "failed":
                raise RunFailed(self._error_of(node))

    def _error_of(self, node: Node) -> str:
        last_line = self._console.last_lines.get(node, "has failed")
        return f"{node.label}: {last_line.removeprefix('error: ')}"

    def _interrupt(self, *_: object) -> None:
        if self._is_interrupted:
            self._signal = _Signal(signal.SIGKILL)
            signal.signal(signal.SIGINT, signal.default_int_handler)
        self._is_interrupted = True

    def _is_ending(self) -> bool:
        return self._is_stopping or self.states[self._first] in ENDED

    def _pending_change(self) -> Change | None:
        if self._host_watch is None or self._is_interrupted or self._is_stopping:
            return None
        return self._host_watch.change()

    def _ask(self, *words: str) -> dict[str, Any]:
        """Return the coordinator's answer to a command; empty if there is none."""
        with suppress(RunFailed):
            if self.states[self._first] == "running":
                return self._first.call(processes.ask, *words)
        return {}

    def _has_members(self) -> bool:
        return bool(self._ask("status").get("members"))

    # ------------------------------------------------------------------------------- the whole run

    def _supervise(self) -> None:
        while not self._is_done:
            time.sleep(POLL_S)
            self._console.show_due()
            self._call_after_loop()
            states = dict(self.states)
            self._change = self._pending_change()
            if self._change:
                self._is_done = True
                return
            self._drain_vacant_sites()
            if not self._is_stopping:
                must_stop = self._report_failed_sites(states)
                if must_stop or self._is_interrupted:
                    self._stop()
            self._end_lingering_nodes(states)
            is_any_running = "running" in states.values()
            self._is_done = self._is_ending() and not is_any_running

    def _call_after_loop(self) -> None:
        if self._after_loop is None or self._is_interrupted:
            return
        is_any_running = any(self.states[site] == "running" for site in self._sites)
        if is_any_running and self._has_loop_ended:
            after_loop = self._after_loop
            self._after_loop = None
            after_loop()

    def _drain_vacant_sites(self) -> None:
        if not self._vacant:
            return
        # Until a site has stepped: a new coordinator forgets a drain when it finds checkpoints,
        # and one with a stored run at first lists that run's members.
        status = self._ask("status")
        sites = [row for row in status.get("workers", ()) if row["role"] == "worker"]
        if status.get("members") and any(row["has_stepped"] for row in sites):
            self._vacant.clear()
        for index in self._vacant:
            self._ask("drain", str(index))

    def _report_failed_sites(self, states: dict[Node, State]) -> bool:
        """Warn of sites that the run goes on without; return whether it must stop instead.

        It must if it waits for a failed site, or if one was refused before its first step.
        """
        for site in self._sites:
            if states[site] not in FAILED or site in self._reported:
                continue
            # Without an answer, as just after the laptop has woken, the run may be well.
            status = self._ask("status")
            phase = status.get("phase")
            rows = status.get("workers", ())
            without_step = [row["worker"] for row in rows if row.get("has_stepped") is False]
            if states[site] == "refused" and site.index in without_step:
                self._refused_at_start = [site]
                return phase != "ended"
            goes_on_without = states[self._first] == "finished" or phase in ("running", "ended")
            if goes_on_without:
                self._reported.add(site)
                notify("host_failed", self._error_of(site))
            if phase == "gathering":
                return True
        return False

    def _stop(self) -> None:
        self._is_stopping = True
        text = "stopping: the sites save and end; a second Ctrl-C ends them unsaved"
        notify("stopping", text, severity="info")
        answer = self._ask("stop") if self._has_members() else {}
        self.last_round = answer.get("round")
        if not answer and self._signal is None:
            self._signal = _Signal(signal.SIGTERM)

    def _end_lingering_nodes(self, states: dict[Node, State]) -> None:
        """End the sites some time after the coordinator, or the coordinator after all sites."""
        if states[self._first] == "unreachable" and not self._is_stopping:
            return  # it may return, or the run may move
        now_s = time.monotonic()
        have_sites_ended = all(states[site] in ENDED for site in self._sites)
        if have_sites_ended or states[self._first] in ENDED:
            self._lingers_until_s = min(self._lingers_until_s, now_s + LINGER_S)
        if now_s < self._lingers_until_s or self._signal is not None:
            return
        if self._is_saving():
            self._lingers_until_s = time.monotonic() + LINGER_S
            notify("stopping", f"{self._first.label}: is still saving", severity="info")
        else:
            self._is_stopping = True
            self._signal = _Signal(signal.SIGTERM, spares_ended=True)

    def _is_saving(self) -> bool:
        """Return whether the run has finished, but its coordinator or syncer is still at work."""
        has_a_site_finished = any(self.states[site] == "finished" for site in self._sites)
        if self.states[self._first] != "running" or not has_a_site_finished:
            return False
        status = self._ask("status")
        return not status or status.get("phase") == "ended"

    # ------------------------------------------------------------------------------------ one node

    def _follow(self, node: Node) -> None:
        sent = None
        while not self._is_done and self.states[node] not in ENDED:
            try:
                state = self._look_at(node)
                wanted = self._signal
                if wanted and wanted != sent:
                    node.call(processes.send_signal, wanted.number, wanted.spares_ended)
                    sent = wanted
                self.states[node] = state
                is_awaited = self._has_loop_ended or self._is_ending()
                time.sleep(POLL_S if is_awaited else 2 * POLL_S)
            except RunFailed as error:
                told = self._troubles.get(node.host)
                self._troubles[node.host] = type(error)
                if type(error) is not told and not self._is_done:
                    _warn_unreachable(error)
                self.states[node] = "unreachable"
                time.sleep(RECONNECT_S)

    def _look_at(self, node: Node) -> State:
        """Show a node's new output, start it again if it was killed, and return its state."""
        if not node.is_connected:
            with self._pacers[node.host].attempt():
                node.connect()
            if self._is_done:  # during the login, which nobody else would close
                node.close()
                return "unreachable"
            if self._troubles.pop(node.host, None):
                notify("host_back", f"{node.host}: connected again", severity="info")
        news = node.call(processes.news, node.offset)
        state = news["state"]
        ending = results.ending_in(news["outcome"])
        self._show_output(node, news)
        if node is not self._first and state == "running" and ending == "finished":
            self._has_loop_ended = True  # a site says so only after the delivery of its model
        if node is self._first and state == "failed" and results.has_finished([node]):
            return "finished"
        is_stranded = state == "failed" and ending == "stranded"
        if (state != "killed" and not is_stranded) or not self._may_start():
            return state
        if is_stranded and self.states[self._first] != "running":
            return "killed"  # it is started when its coordinator is back
        cause = "had lost its coordinator" if is_stranded else "was killed or has rebooted"
        then = "starting again. It takes part once it has loaded"
        notify("host_back", f"{node.label}: {cause}; {then}")
        node.start()
        self.states[node] = "running"
        tunnels.introduce(self._sites)
        time.sleep(RECONNECT_S)
        return "running"

    def _may_start(self) -> bool:
        is_over = self._is_interrupted or self._is_ending() or self._is_done
        return not is_over and self._pending_change() is None

    def _show_output(self, node: Node, news: processes.News) -> None:
        is_new = node.offset is not None
        lines, node.offset = news["lines"], news["offset"]
        if not is_new:
            self._console.show_earlier(node, lines, has_failed=news["state"] in FAILED)
            return
        well = (site for site in self._sites if self.states[site] in ("running", "finished"))
        self._console.show(node, lines, leads=node in (self._first, next(well, node)))


def _warn_unreachable(error: RunFailed) -> None:
    text = f"{error}. The launcher keeps trying"
    if isinstance(error, LoginRefused):
        minutes = REFUSED_RETRY_S / 60
        text += f", every {minutes:.0f} minutes, or at once through a new ControlMaster connection"
    notify("host_unreachable", text)
