"""The steps before a run over SSH trains: checks of the hosts, site files and supplies."""

import signal
import tempfile
import time
from functools import partial
from pathlib import Path

from gossamer.errors import ConfigError
from gossamer.launch.ssh import address, gpu_use, supplies, transfer, tunnels
from gossamer.launch.ssh.host import code_copy, processes
from gossamer.launch.ssh.node import Node, failures_of, on_all, persistently
from gossamer.notices import notify


def check(nodes: list[Node], former: list[Node]) -> str:
    """Check the hosts, end what is left of `former`, and return the coordinator's address."""
    on_all(check_host, nodes)
    _check_checkpoints_remain(nodes, former)
    on_all(_end_leftover, former)
    on_all(tunnels.revoke, former[:1])
    gpu_use.report(nodes[1:])
    first = nodes[0]
    others = [node for node in nodes if node.host != first.host]
    first.record.forget_way()
    if first.record.tunnel:
        return tunnels.tunnelled_address(first, others)
    return address.open_address(first, others)


def check_host(node: Node) -> None:
    """Log in to a node's host. Raises `RunFailed` if it cannot take part."""
    node.connect()
    supplies.check_release(node)


def donor_among(nodes: list[Node]) -> Node | None:
    """Return a site that can give the run's code to others, if there is one."""
    sites = (node for node in nodes[1:] if node.is_connected)
    return next((site for site in sites if site.call(code_copy.has_started)), None)


def supply(
    folder: Path, source: supplies.Current | Node, nodes: list[Node], former: list[Node]
) -> None:
    """Give the hosts the site files in `folder` and their supplies.

    Args:
        source: this machine's code and data, or a site that has those which the run keeps.
    """
    record = nodes[0].record
    tunnels.make_key(folder, record)
    # After an interrupted copy, `--resume` must find the hosts that have the checkpoints.
    stored = former[0].record if former else record
    stored.write(folder)
    on_all(partial(persistently, partial(settle, folder, former)), nodes)
    sites = nodes[1:]
    if isinstance(source, Node):
        former_places = [(old.host, old.index) for old in former]
        with_code = [site for site in sites if site.call(code_copy.has_started)]
        new = [site for site in sites if site not in with_code]
        moved = [site for site in with_code if (site.host, site.index) not in former_places]
        supplies.give_kept(folder, source, new, moved)
    else:
        supplies.give_current(source, sites)
    supplies.give_environments(nodes)
    record.was_stopped = False
    record.write(folder)


def start(nodes: list[Node]) -> None:
    """Start these nodes; the monitor reports and retries what fails here."""
    coordinators = [node for node in nodes if node.index is None]
    failures_of(Node.start, coordinators)  # first, as that admits the key of the sites' tunnels
    failures_of(Node.start, [node for node in nodes if node.index is not None])


def settle(folder: Path, former: list[Node], node: Node) -> None:
    """Give a node its site file, its tunnel, and the files of a host that it replaces."""
    site_file = (folder / f"{node.name}.json").read_text("utf-8")
    for old in former:
        is_replaced = old.index == node.index and old.host != node.host
        if is_replaced and old.is_connected:
            node.call(code_copy.prepare, site_file)
            _move(folder, old, node)
    node.call(code_copy.prepare, site_file)
    tunnels.install(folder, node)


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


def _move(folder: Path, old: Node, new: Node) -> None:
    notify("moving", f"copying {new.name} from {old.host} to {new.host}", severity="info")
    with tempfile.TemporaryDirectory(dir=folder) as staging:
        persistently(lambda node: transfer.fetch(node, ".", Path(staging)), old)
        persistently(lambda node: transfer.send(node, Path(staging), ".", "--delete"), new)
