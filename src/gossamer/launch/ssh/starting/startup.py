"""The steps before a run over SSH trains: checks of the hosts, site files and supplies."""

import signal
import time
from functools import partial
from pathlib import Path

from gossamer.errors import ConfigError, RunFailed
from gossamer.launch.ssh import address, keys, tunnels
from gossamer.launch.ssh.census import Census, fence
from gossamer.launch.ssh.connection.node import Node, failures_of, on_all, persistently
from gossamer.launch.ssh.host import code_copy, holdings, processes
from gossamer.launch.ssh.starting import gpu_use
from gossamer.launch.ssh.supplies import provision, tools
from gossamer.notices import notify

SAVING_S = 600.0  # for a leftover node, until it is killed
KILLED_S = 30.0


def check_hosts(nodes: list[Node]) -> None:
    """Log in to the nodes' hosts. Raises `ConfigError` if any cannot take part."""
    tools.on_all_downloading(check_host, nodes)
    provision.report_hosts(nodes)
    gpu_use.report(nodes[1:])


def take_over(folder: Path, nodes: list[Node], census: Census, *, has_crashed: bool) -> None:
    """End what is left of a run, so that it can start again on these connected nodes."""
    _check_state_remains(nodes, census)
    # Ended survivors must not look like a user's stop. Any other run keeps its state for now, as
    # the resume may yet be refused.
    census.record.is_restarting = has_crashed
    census.record.write(folder)
    for node in nodes:  # in turn, as they may share a host or a home
        fence(census.record, node)
    on_all(_end_leftover, census.nodes[1:])  # first, as they need the syncer until they have saved
    on_all(_end_leftover, census.nodes[:1])
    on_all(tunnels.revoke, census.nodes)
    on_all(lambda node: node.call(holdings.vacate), nodes)
    has_lost_nodes = census.connected != census.nodes
    if has_lost_nodes and not census.record.bucket:
        _tell_newest_round(census.connected)


def choose_first_host(nodes: list[Node]) -> str:
    """Put the coordinator on the earliest host that the others reach, and return its address.

    The nodes and their record are reordered. Raises `ConfigError` if there is no such host.
    """
    record = nodes[0].record
    failures = []
    for _ in record.hosts:
        try:
            return find_address(nodes)
        except ConfigError as error:
            failures.append(error)
        record.keep_sites([*record.indices[1:], record.indices[0]])
        nodes[0].close()
        nodes[:] = [Node(record, record.first_host, None), *nodes[2:], nodes[1]]
        nodes[0].connect()
    raise failures[0]


def find_address(nodes: list[Node]) -> str:
    """Return the address at which the sites reach the coordinator. Raises `ConfigError`."""
    first = nodes[0]
    others = [node for node in nodes if node.host != first.host]
    first.record.forget_way()
    if first.record.tunnel:
        return tunnels.tunnelled_address(first, others)
    return address.open_address(first, others)


def check_host(node: Node) -> None:
    """Log in to a node's host. Raises `RunFailed` if it cannot take part."""
    tools.connect(node)
    if node.call_host(holdings.is_disk_full):
        raise RunFailed(f"{node.host}: its disk is full; make room there, or leave it out")


def donor_among(nodes: list[Node]) -> Node | None:
    """Return a site that can give the run's code to others, if there is one."""
    sites = (node for node in nodes[1:] if node.is_connected)
    return next((site for site in sites if site.call(code_copy.has_started)), None)


def supply(
    folder: Path, source: provision.Current | Node, nodes: list[Node], former: list[Node]
) -> None:
    """Give the hosts the site files of the run in `folder`, and their supplies.

    Args:
        source: this machine's code and data, or a site that has those which the run keeps.
    """
    record = nodes[0].record
    tunnels.make_key(folder, record)
    # After an interrupted copy, `--resume` must find the hosts that have the checkpoints.
    stored = former[0].record if former else record
    stored.is_restarting = bool(former)
    stored.write(folder)
    _replace_hosts(folder, nodes, former, with_code=isinstance(source, Node))
    on_all(partial(persistently, partial(settle, folder)), nodes)
    sites = nodes[1:]
    if isinstance(source, Node):
        former_places = [(old.host, old.index) for old in former]
        # A host that was away may have the code of an earlier start.
        held = [old.index for old in former if old.is_connected]
        with_code = [s for s in sites if s.index in held and s.call(code_copy.has_started)]
        new = [site for site in sites if site not in with_code]
        moved = [site for site in with_code if (site.host, site.index) not in former_places]
        provision.give_kept(folder, source, new, moved)
    else:
        provision.give_current(source, sites)
    provision.give_environments(nodes)
    gpu_use.check_pytorch(sites)
    record.was_stopped = False
    record.is_restarting = False
    record.write(folder)


def start(nodes: list[Node]) -> None:
    """Start these nodes; the monitor reports and retries what fails here."""
    coordinators = [node for node in nodes if node.index is None]
    failures_of(Node.start, coordinators)  # first, as that admits the key of the sites' tunnels
    failures_of(Node.start, [node for node in nodes if node.index is not None])


def settle(folder: Path, node: Node) -> None:
    """Give a node its site file and its tunnel."""
    node.call(code_copy.prepare, _site_file(folder, node))
    node.call(holdings.stamp, node.record.moves)
    tunnels.install(folder, node)


def _site_file(folder: Path, node: Node) -> str:
    return (keys.folder_of(folder) / f"{node.name}.json").read_text("utf-8")


def _replace_hosts(folder: Path, nodes: list[Node], former: list[Node], *, with_code: bool) -> None:
    """Give the nodes that have new hosts what they need from their old ones, if those answer."""
    hosts = {node.index: node.host for node in nodes}
    if all(hosts.get(old.index, old.host) == old.host for old in former if old.is_connected):
        return
    from gossamer.launch.ssh.starting.replacement import (
        Replacements,  # only now, as it imports PyTorch
    )

    replacements = Replacements(former, nodes, with_code=with_code)

    def copy_to(node: Node) -> None:
        node.call(code_copy.prepare, _site_file(folder, node))
        replacements.copy_to(node, folder)

    on_all(partial(persistently, copy_to), list(filter(replacements.has_files_for, nodes)))


def _check_state_remains(nodes: list[Node], census: Census) -> None:
    """Raise `ConfigError` if only hosts that do not answer can have the run's checkpoints."""
    gone = sorted({node.host for node in census.nodes if node.host in census.silent})
    record = nodes[0].record
    has_holder = any(old.index in record.indices for old in census.connected)
    has_bucket = record.bucket and record.bucket == census.record.bucket
    if gone and not has_holder and not has_bucket:
        raise ConfigError(
            f"{', '.join(gone)}: no answer, and no other host has the run's present state; add a "
            f"host with its checkpoints to --hosts, under any address"
        )


def _tell_newest_round(survivors: list[Node]) -> None:
    from gossamer.launch.ssh.fetching.models import newest_round  # only now, as it imports PyTorch

    newest = newest_round(survivors)
    if newest is None:
        notify("no_checkpoint", "no host that answers has a checkpoint, so the run begins again")
    else:
        text = f"the hosts that answer have checkpoints up to round {newest}"
        notify("resuming", text, severity="info")


def _end_leftover(node: Node) -> None:
    """Let a node that has outlived a part of its run save and end. Raises `RunFailed`."""
    if not node.is_connected or node.state() != "running":
        return
    text = f"{node.label}: waiting for it to save and end, for up to {SAVING_S:g} s"
    notify("stopping", text, severity="info")
    node.call(processes.send_signal, signal.SIGTERM)
    if _ends_within(node, SAVING_S):
        return
    notify("process_killed", f"{node.label}: is killed; the run resumes from what was saved before")
    node.call(processes.kill)
    if not _ends_within(node, KILLED_S):
        raise RunFailed(f"{node.label}: does not end when it is killed; reboot {node.host}")


def _ends_within(node: Node, timeout_s: float) -> bool:
    due_s = time.monotonic() + timeout_s
    while node.state() == "running":
        if time.monotonic() >= due_s:
            return False
        time.sleep(0.2)
    return True
