"""The steps at the end of a run over SSH: it clears its hosts, and its model comes home.

`gossamer launch` and `gossamer stop` take them, and say what came of each; see `cli.hosts.ending`.
"""

from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from gossamer.core.files.run_files import STORE_FILE
from gossamer.core.shell import gossamer_command
from gossamer.errors import ConfigError, GossamerError, RunFailed
from gossamer.launch.ssh import tunnels
from gossamer.launch.ssh.census import fence
from gossamer.launch.ssh.connection.node import Node, failures_of
from gossamer.launch.ssh.fetching import results
from gossamer.launch.ssh.fetching.download import Download, billed
from gossamer.launch.ssh.host import holdings
from gossamer.launch.ssh.host.processes import FAILED
from gossamer.launch.ssh.monitor import Monitor
from gossamer.launch.ssh.record import HostsRecord
from gossamer.launch.ssh.run_lock import lock_run
from gossamer.notices import notify
from gossamer.report import bill
from gossamer.runtime.membership.protocol import Status


def reached(monitor: Monitor) -> list[Node]:
    """Return the nodes whose hosts answered when the monitor last looked."""
    return [node for node, state in monitor.states.items() if state != "unreachable"]


def how_to_continue(folder: Path) -> str:
    """Return the line with the command that resumes a run."""
    return f"continue with: {gossamer_command('launch', '--resume', folder)}"


def fetch_early(folder: Path, nodes: list[Node]) -> None:
    """Fetch the model's files while the sites write their last checkpoints, and programs go on."""
    from gossamer.launch.ssh.fetching.models import fetch_model  # only now, as it imports PyTorch

    connected = [node for node in nodes if node.is_connected]
    try:
        with lock_run(folder), billed(folder, connected, retries=False) as download:
            fetch_model(folder, download, is_early=True)
    except (GossamerError, OSError) as error:
        text = f"the model is fetched when the programs have ended: {error}"
        notify("download_failed", text, severity="detail")


def has_crashed_after_run(site: Node) -> bool:
    """Return whether a program has failed after its training, unless for its host's full disk."""
    with suppress(RunFailed):  # the run outlives a lost host too
        has_failed = site.state() in FAILED and results.ending_of(site) == "finished"
        return has_failed and not site.call_host(holdings.is_disk_full)
    return False


def fetch_with_best(folder: Path, download: Download) -> bool:
    """Fetch the newest model, and the best round too, as the hosts may be cleaned next."""
    from gossamer.launch.ssh.fetching.models import fetch_model  # only now, as it imports PyTorch

    return fetch_model(folder, download, with_best=True)


def wind_up(folder: Path, nodes: list[Node], *, was_stopped: bool) -> None:
    """Record a run's end, remove its key from all hosts that answer, and fetch the logs."""
    if was_stopped and nodes:
        HostsRecord.update(folder, {"was_stopped": True})
    results.end_bill(folder, nodes)
    _clear_hosts(folder, nodes)
    known = [node for node in nodes if node.about]
    for failure in failures_of(partial(results.fetch_records, folder), known):
        notify("download_failed", f"logs are missing in {folder}: {failure}")


def fetched_status(folder: Path) -> Status | None:
    """Return the status in the copy of the coordinator's store, if there is one."""
    from gossamer.cluster.coordinator.store import peek_state
    from gossamer.runtime.membership.persistence import stored_status

    state = peek_state(folder / STORE_FILE)
    return None if state is None else stored_status(state, bill.read(folder))


def export_model(folder: Path, out: Path, *, is_finished: bool) -> str | None:
    """Export the fetched model; see `launch.results.Export`."""
    from gossamer.launch.results import export_newest

    record = HostsRecord.read(folder)
    try:
        return export_newest(folder, out, is_final=is_finished)
    except ConfigError:  # a site's own checkpoint has the recipe with its host's paths
        if record.recipe is None:
            raise
    return export_newest(folder, out, record.directory / record.recipe, is_final=is_finished)


def _clear_hosts(folder: Path, nodes: list[Node]) -> None:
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

    for failure in failures_of(clear_present, nodes):
        notify("host_unreachable", failure)
    failures_of(clear_former, [Node(record, host, None) for host in record.former_hosts])
    absent = ", ".join(host for host in record.hosts_with_files if host not in cleared)
    advice = f"if such a host returns: {gossamer_command('stop', folder)}"
    if absent and record.tunnel:
        notify("key_not_removed", f"the tunnel's key may still be on {absent}; {advice}")
    elif absent:
        text = f"processes of the run may be left on {absent}; {advice}"
        notify("host_not_fenced", text, severity="info")
