"""The trial of `gossamer plan`: a new run that is supplied, measured and then removed."""

import os
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from typing import Any

from gossamer.errors import ConfigError, Interrupted, RunFailed
from gossamer.launch.ssh import keys, link_probe, tunnels
from gossamer.launch.ssh.connection import login
from gossamer.launch.ssh.connection.node import Node, failures_of, on_all
from gossamer.launch.ssh.console import Console
from gossamer.launch.ssh.host import processes, trials
from gossamer.launch.ssh.record import HostsRecord
from gossamer.launch.ssh.starting.start import Start
from gossamer.notices import DETAIL_CODES_VARIABLE, details_to, notify
from gossamer.runtime.performance.alone import TRIAL_VARIABLE, Trial

_FIGURES = "trial.json"  # in the coordinator's folder
_POLL_S = 0.5
_NOTHING_KEPT = "But a plan keeps no log and nothing to resume: mend the cause, and plan again"
_SUPERSEDED = " expected_time expected_epochs"  # notices; the plan's answer also counts the start


@contextmanager
def supplied(record: HostsRecord, options: dict[str, Any]) -> Iterator[list[Node]]:
    """Yield the nodes of a new run, as `launch` has them before their start; then remove it."""

    def remove() -> None:
        if record.remote:
            _discard(record)
        keys.remove(folder)

    try:
        with ExitStack() as stack:
            stack.enter_context(details_to(Path(os.devnull)))
            folder = Path(stack.enter_context(tempfile.TemporaryDirectory()), "plan")
            stack.callback(remove)
            start = Start({**options, "out": folder}, list(options.get("changes", ())))
            stack.enter_context(closing(start))
            with login.asking_about_keys(record.hosts_with_files):
                nodes = start.begin(record).nodes
            _discard_with_logins(nodes)
            yield nodes
    except KeyboardInterrupt:
        raise Interrupted("the measurement has ended; the hosts keep what was installed") from None


def measure_links(nodes: list[Node]) -> link_probe.FirstHost:
    """Probe the links of the first host. Raises `RunFailed`."""
    first, _, *others = nodes
    record = first.record

    def command_of(node: Node) -> processes.Command:
        words = [f"--port={record.port}", f"--sites={len(record.hosts)}"] if node is first else []
        if record.loopback and node.host == record.first_host:
            words.append(f"--coordinator={record.loopback}")
        return node.command() | {
            "module": link_probe.__name__,
            "words": words,
            "gpus": None,
            "keeps_ports": node is first,  # the run's port must outlast the probe
        }

    probing = [first, *others]
    _start(probing, command_of)
    text = _result(probing, link_probe.RESULT, shows_output=False)
    while any(node.state() == "running" for node in probing):
        time.sleep(_POLL_S)
    time.sleep(_POLL_S)  # for their tunnels to notice
    return link_probe.FirstHost.model_validate_json(text)


def measure_steps(nodes: list[Node]) -> tuple[Trial, float]:
    """Train until the pace is known; return the figures, and the time before the first round.

    Raises `ConfigError` or `RunFailed`, as the run would.
    """
    first = nodes[0]
    assert first.about
    file = f"{first.about['root']}/{first.folder}/{_FIGURES}"

    def command_of(node: Node) -> processes.Command:
        command = node.command()
        command["variables"][TRIAL_VARIABLE] = file
        command["variables"][DETAIL_CODES_VARIABLE] += _SUPERSEDED
        return command

    began_s = time.monotonic()
    _start(nodes, command_of)
    tunnels.introduce(nodes)
    trial = Trial.model_validate_json(_result(nodes, _FIGURES, shows_output=True))
    return trial, max(0.0, time.monotonic() - began_s - trial.elapsed_s)


def _discard_with_logins(nodes: list[Node]) -> None:
    """Have the hosts discard the run if these logins end, as when this process is killed."""
    on_all(lambda node: node.call_host(trials.discard_at_exit, node.record.remote), nodes)


def _discard(record: HostsRecord) -> None:
    """End the run and remove it from its hosts. It logs in anew, as Ctrl-C may spoil a login."""

    def discard_on(node: Node) -> None:
        with closing(node):
            node.connect()
            node.call_host(trials.discard, record.remote)

    visitors = [Node(record, host, None) for host in record.hosts_with_files]
    for failure in failures_of(discard_on, visitors):
        notify("trial_left", f"{failure}; remove gossamer-runs/{record.remote} there, if it exists")


def _start(nodes: list[Node], command_of: Callable[[Node], processes.Command]) -> None:
    for group in nodes[:1], nodes[1:]:  # the first admits the key of the others' tunnels
        on_all(lambda node: node.start(command_of(node)), group)


def _result(nodes: list[Node], name: str, *, shows_output: bool) -> str:
    """Wait for a file of the first node. Raises the failure of any node before that."""
    first = nodes[0]
    last_lines: dict[Node, str] = {}
    with closing(Console(nodes, keeps_logs=False)) as console:
        while True:
            time.sleep(_POLL_S)
            states = {node: node.state() for node in nodes}
            for node in nodes:
                lines, node.offset = node.call(processes.read_log, node.offset)
                for line in filter(str.strip, lines):
                    last_lines[node] = line
                if shows_output:
                    console.show(node, lines, leads=node in nodes[:2])
            if text := first.call(trials.result, name):
                return text
            for node in (*nodes[1:], first):  # a site's failure is the cause of the coordinator's
                state = states[node]
                if state != "running" and (state != "finished" or node is first):
                    said = last_lines.get(node, "").removeprefix("error: ")
                    if state not in processes.FAILED or not said:
                        said = "has ended before anything was measured"
                    kind = ConfigError if state == "refused" else RunFailed
                    full_stop = "" if said.endswith((".", "?", "!")) else "."
                    raise kind(f"{node.label}: {said}{full_stop} {_NOTHING_KEPT}")
