"""The steps before a run over SSH trains: checks of the hosts, site files and copies."""

import re
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from gossamer.cluster.net.addresses import check_dialable, join_address, split_address
from gossamer.errors import ConfigError, RunFailed
from gossamer.launch.ssh.node import LOCALHOST, Node, failures_of
from gossamer.notices import notify


def _on_all(action: Callable[[Node], object], nodes: list[Node]) -> None:
    """Do something for all nodes side by side. Raises `ConfigError` with each host's failure."""
    if failures := failures_of(action, nodes):
        for failure in failures[:-1]:
            notify("host_failed", failure, severity="error")
        raise ConfigError(failures[-1])


def check(nodes: list[Node], former: list[Node]) -> str:
    """Check the hosts, end what is left of `former`, and return the coordinator's address."""
    _on_all(Node.connect, nodes)
    if gone := ", ".join(sorted({node.host for node in former if not node.is_connected})):
        if not any(old.is_connected and old.index in nodes[0].record.indices for old in former):
            raise ConfigError(f"{gone}: no answer; add a former host with checkpoints to --hosts")
        notify("host_unreachable", f"{gone}: no answer; the run resumes from the other hosts")
    _on_all(_end_leftover, former)
    return _coordinator_address(nodes)


def start(folder: Path, files: list[str], nodes: list[Node], former: list[Node]) -> None:
    """Copy the site files in `folder` and the code to the hosts, and start the run."""
    (former or nodes)[0].record.write(folder)  # with which `--resume` follows an interrupted copy
    _on_all(partial(_install, folder, files, former), nodes)
    nodes[0].record.write(folder)
    failures_of(Node.start, nodes)  # the others run by now, so the monitor reports and retries


def _coordinator_address(nodes: list[Node]) -> str:
    """Reserve a port on the first host; return an address that all reach. Raises `ConfigError`."""
    first, given, ports = nodes[0], nodes[0].record.coordinator, list(range(7700, 7800))
    if given and (given.count(":") == 1 or "]:" in given):
        check_dialable(given, "--coordinator")
        given, ports = split_address(given)[0], [split_address(given)[1]]
    if (port := first.call("listen", ports)) is None:
        raise ConfigError(f"{first.host}: port {ports[0]} is not free; give --coordinator another")

    def dial(host: str, node: Node) -> None:
        if not node.call("dial", host, port):
            problem = f"{node.host}: cannot reach {first.host} at {join_address(host, port)}"
            raise RunFailed(f"{problem}; open that port, or give another address as --coordinator")

    others, ends = [node for node in nodes if node.host != first.host], first.about["ends"]
    if given or (first.host == LOCALHOST and not others):
        names = [(given or "127.0.0.1").strip("[]")]
    elif first.host == LOCALHOST:
        names = [*others[0].about["ends"][:1], first.about["name"]]
    else:
        config = subprocess.check_output(["ssh", "-TG", "--", first.host], text=True)
        names = [*re.findall(r"\nhostname (.*)", config), *ends[1:], first.about["name"]]
    host = next((name for name in names if not failures_of(partial(dial, name), others)), names[0])
    _on_all(partial(dial, host), others)
    first.record.loopback = None if first.call("dial", host, port) else f"127.0.0.1:{port}"
    return join_address(host, port)


def _end_leftover(node: Node) -> None:
    """Let a site that has outlived its coordinator save and end."""
    if node.is_connected and node.call("state") == "running":
        notify("stopping", f"{node.label}: waiting for its site to save and end", severity="info")
        node.call("signal", signal.SIGTERM)
        while node.call("state") == "running":
            time.sleep(0.2)


def _install(folder: Path, files: list[str], former: list[Node], node: Node) -> None:
    """Give a node its site file, the code, and the checkpoints of a host that it replaces."""
    site_file = (folder / f"{node.name}.json").read_text("utf-8")
    for old in former:
        if old.index == node.index and old.host != node.host and old.is_connected:
            notify("moving", f"copying {node.name} from {old.host} to {node.host}", severity="info")
            node.call("prepare", site_file, files)
            with tempfile.TemporaryDirectory(dir=folder) as staging:
                old.copy(".", Path(staging))
                node.copy(Path(staging), ".", "--delete")
    earlier = node.call("prepare", site_file, files)
    if node.index is not None and files:
        # Not hard links: a program that rewrites a file would change another run's.
        reuse = [f"--copy-dest={code}" for code in earlier[-2:]]
        node.copy(node.record.directory, "code", "--checksum", *reuse, files=files)
