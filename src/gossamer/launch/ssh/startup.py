"""The steps before a run over SSH trains: checks of the hosts, site files and copies."""

import signal
import tempfile
import time
from functools import partial
from pathlib import Path

from gossamer.errors import ConfigError
from gossamer.launch.ssh import address, transfer, tunnels
from gossamer.launch.ssh.host import code_copy, processes
from gossamer.launch.ssh.host.folders import CODE
from gossamer.launch.ssh.node import Node, failures_of, on_all
from gossamer.notices import notify


def check(nodes: list[Node], former: list[Node]) -> str:
    """Check the hosts, end what is left of `former`, and return the coordinator's address."""
    on_all(Node.connect, nodes)
    _check_checkpoints_remain(nodes, former)
    on_all(_end_leftover, former)
    on_all(tunnels.revoke, former[:1])
    first = nodes[0]
    others = [node for node in nodes if node.host != first.host]
    first.record.forget_way()
    if first.record.tunnel:
        return tunnels.tunnelled_address(first, others)
    return address.open_address(first, others)


def start(folder: Path, files: list[str], nodes: list[Node], former: list[Node]) -> None:
    """Copy the site files in `folder` and the code to the hosts, and start the run."""
    tunnels.make_key(folder, nodes[0].record)
    with_checkpoints = former or nodes
    with_checkpoints[0].record.write(folder)  # with which `--resume` follows an interrupted copy
    on_all(partial(_install, folder, files, former), nodes)
    nodes[0].record.write(folder)
    # The monitor reports and retries what fails here. The tunnels need the coordinator's key.
    failures_of(Node.start, nodes[:1])
    failures_of(Node.start, nodes[1:])


def _check_checkpoints_remain(nodes: list[Node], former: list[Node]) -> None:
    """Warn of former hosts that do not answer. Raises `ConfigError` if all that count are gone."""
    gone = ", ".join(sorted({node.host for node in former if not node.is_connected}))
    if not gone:
        return
    indices = nodes[0].record.indices
    if not any(old.is_connected and old.index in indices for old in former):
        raise ConfigError(f"{gone}: no answer; add a former host with checkpoints to --hosts")
    notify("host_unreachable", f"{gone}: no answer; the run resumes from the other hosts")


def _end_leftover(node: Node) -> None:
    """Let a site that has outlived its coordinator save and end."""
    if not node.is_connected or node.state() != "running":
        return
    notify("stopping", f"{node.label}: waiting for its site to save and end", severity="info")
    node.call(processes.send_signal, signal.SIGTERM)
    while node.state() == "running":
        time.sleep(0.2)


def _install(folder: Path, files: list[str], former: list[Node], node: Node) -> None:
    """Give a node its site file, the code, and the checkpoints of a host that it replaces."""
    site_file = (folder / f"{node.name}.json").read_text("utf-8")
    for old in former:
        is_replaced = old.index == node.index and old.host != node.host
        if is_replaced and old.is_connected:
            node.call(code_copy.prepare, site_file, files)
            _move(folder, old, node)
    node.call(code_copy.prepare, site_file, files)
    tunnels.install(folder, node)
    if node.index is not None and files:
        # Not hard links: a program that rewrites a file would change another run's.
        newest = node.call(code_copy.copies_of_other_runs)[-2:]
        reuse = [f"--copy-dest={code}" for code in newest]
        transfer.send(node, node.record.directory, CODE, "--checksum", *reuse, files=files)


def _move(folder: Path, old: Node, new: Node) -> None:
    notify("moving", f"copying {new.name} from {old.host} to {new.host}", severity="info")
    with tempfile.TemporaryDirectory(dir=folder) as staging:
        transfer.fetch(old, ".", Path(staging))
        transfer.send(new, Path(staging), ".", "--delete")
