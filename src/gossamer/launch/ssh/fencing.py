"""Keeps hosts that a run has left from continuing it, or keeping its key; see `host.holdings`."""

from contextlib import closing
from pathlib import Path

from gossamer.core.shell import gossamer_command
from gossamer.launch.ssh import tunnels
from gossamer.launch.ssh.host import holdings
from gossamer.launch.ssh.node import Node, failures_of
from gossamer.launch.ssh.record import HostsRecord
from gossamer.notices import notify


def fence(record: HostsRecord, node: Node) -> None:
    """End and set aside what a node's host has from before the last move of the run in `record`."""
    if not record.moves:
        return
    names = node.call_host(holdings.fence, record.remote, record.moves, record.public_key)
    if names:
        assert node.about
        aside = f"{node.about['root']}/{record.remote}/{holdings.SUPERSEDED}"
        text = f"{node.host}: the run has moved on without its {' and '.join(names)}"
        notify("host_fenced", f"{text}, whose files are now in {aside}", severity="info")


def clear_hosts(folder: Path, reached: list[Node]) -> None:
    """At a run's end, remove its keys, and end what former hosts still run.

    A notice names the hosts on which that was not possible.
    """
    record = HostsRecord.read(folder)
    cleared: set[str] = set()

    def clear_present(node: Node) -> None:
        if not node.is_connected:  # the monitor renews no login of a node that has ended
            node.connect()
        tunnels.revoke(node)
        cleared.add(node.host)

    def clear_former(visitor: Node) -> None:
        with closing(visitor):
            visitor.connect()
            fence(record, visitor)
            visitor.call_host(holdings.leave, record.remote)
        cleared.add(visitor.host)

    for failure in failures_of(clear_present, reached):
        notify("host_unreachable", failure)
    failures_of(clear_former, [Node(record, host, None) for host in record.former_hosts])
    absent = ", ".join(host for host in record.hosts_with_files if host not in cleared)
    advice = f"if such a host returns: {gossamer_command('stop', folder)}"
    if absent and record.tunnel:
        notify("key_not_removed", f"the tunnel's key may still be on {absent}; {advice}")
    elif absent:
        text = f"processes of the run may be left on {absent}; {advice}"
        notify("host_not_fenced", text, severity="info")
