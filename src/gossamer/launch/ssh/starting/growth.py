"""Further, returned and replaced hosts of a run over SSH that is training."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from gossamer.core.files.atomic import write_atomically
from gossamer.core.shell import gossamer_command
from gossamer.errors import ConfigError, RunFailed
from gossamer.launch.sites.site_file import COORDINATOR_FILE
from gossamer.launch.ssh import address, keys, tunnels
from gossamer.launch.ssh.census import Census, fence
from gossamer.launch.ssh.connection.node import Node, failures_of, on_all, persistently
from gossamer.launch.ssh.host import code_copy, holdings
from gossamer.launch.ssh.host_list import Host
from gossamer.launch.ssh.host_watch import active_status
from gossamer.launch.ssh.record import HostsRecord
from gossamer.launch.ssh.starting import gpu_use, startup
from gossamer.launch.ssh.supplies import provision, tools
from gossamer.notices import notify


def refusal(folder: Path, record: HostsRecord) -> ConfigError:
    """Return the error for a change that a run does not take while it trains."""
    names = ",".join(host.name for host in record.hosts)
    return ConfigError(
        f"the run is going on, so it takes only further hosts, as in --hosts {names},NEW, and "
        f"drops only lost ones; for other changes first run: {gossamer_command('stop', folder)}"
    )


def change_hosts(folder: Path, census: Census, hosts: list[Host]) -> list[Node]:
    """Give the run these hosts, and return their new sites, unstarted. Raises `ConfigError`."""
    record = census.record
    unplaced = Counter(hosts)
    dropped = _emptied_sites(census)
    for site, host in zip(census.nodes[1:], record.hosts, strict=True):
        if site in dropped:
            continue
        is_needed = site is census.nodes[1] or site.index in record.spread_sites
        if unplaced[host]:
            unplaced[host] -= 1
        elif is_needed or (site.is_connected and site.state() == "running"):
            raise refusal(folder, record)
        else:
            dropped.append(site)
    _drop(census, dropped)
    wanted = [host for host in unplaced.elements() if _comes_in_time(census.nodes[0], host)]
    new = add(folder, census.nodes, wanted)
    record.away = {}
    return new


def take_back(folder: Path, census: Census) -> list[Node]:
    """Supply the sites of hosts that answer again, and return them, unstarted."""
    record = census.record
    if not census.nodes[0].is_connected:
        return []
    _drop(census, _emptied_sites(census))
    returned = {index: host for index, host in record.away.items() if census.is_usable(host.name)}
    if not returned or not active_status(census.nodes[0]):  # which may still be loading
        return []
    new = []
    for index, host in returned.items():
        notify("host_back", f"{host.name}: answers again", severity="info")
        if not _comes_in_time(census.nodes[0], host):
            del record.away[index]
            continue
        try:
            new += add(folder, census.nodes, [host])
        except (ConfigError, RunFailed) as error:
            _drop(census, [node for node in census.nodes if node.index == index])
            del record.away[index]
            notify("host_failed", f"{error}. It stays out until `--resume --hosts` names it")
    return new


def _comes_in_time(first: Node, host: Host) -> bool:
    """Return whether a host can still join the run, and tell the user before its setup."""
    status = active_status(first) or {}
    if status.get("is_too_late_to_join"):
        text = f"{host.name}: is not set up, as the run is in its last rounds and ends without it"
        notify("host_too_late", text)
        return False
    if status.get("num_rounds"):
        position = f"round {max(1, status['round'] + 1)} of {status['num_rounds']}"
        text = f"{host.name}: joins after its setup if rounds are left; the run is in {position}"
        notify("host_joins", text, severity="info")
    return True


def keep_plan(folder: Path, record: HostsRecord, kept: HostsRecord) -> None:
    """Fit other hosts into the planned sites of a run, as after a crash, which keeps those.

    Sites without a host stay vacant, and further hosts come on top, as in a run that trains.
    """
    if min(record.indices) >= kept.workers:  # a run begins only with a planned site
        return
    record.workers = kept.workers
    known = {*range(kept.workers), *kept.indices, *kept.away}
    for position, index in enumerate(record.indices):
        if index not in known:
            record.indices[position] = _prepare_site(folder, record)


def _emptied_sites(census: Census) -> list[Node]:
    """Return the sites whose hosts answer, but have lost their folders."""
    others = census.nodes[2:]  # the coordinator runs in the first site's code
    return [site for site in others if not site.is_connected and census.is_usable(site.host)]


def _drop(census: Census, sites: list[Node]) -> None:
    """Take these sites out of the run, and note their hosts as away."""
    for site in sites:
        failures_of(tunnels.revoke, [site])
        site.close()
        census.nodes.remove(site)
    census.record.keep_sites([node.index for node in census.nodes if node.index is not None])


def add(folder: Path, nodes: list[Node], hosts: list[Host]) -> list[Node]:
    """Supply a site on each of these hosts with the run's own code; return those, unstarted.

    They are also added to `nodes` and their record, which the caller stores. Raises `ConfigError`.
    """
    if not hosts:
        return []
    first = nodes[0]
    record = first.record
    if not first.is_connected:
        raise ConfigError(f"{first.host} does not answer, so no host can join the run; try again")
    donor = startup.donor_among(nodes)
    if donor is None:
        raise ConfigError("no site of the run answers, so no host can get its code; try again")
    had_key = record.public_key is not None
    coordinator_file = keys.folder_of(folder) / COORDINATOR_FILE
    with _undone_at_failure(coordinator_file), _undone_at_failure(folder / keys.PREPARED_JSON):
        returned_first = sorted(hosts, key=lambda host: host not in record.away.values())
        for host in returned_first:
            index = _site_for(folder, record, host)
            record.set_sites(record.sites | {index: host})
        indices = record.indices[-len(hosts) :]
        new = [Node(record, record.sites[index].name, index) for index in indices]
        nodes += new
        _check(folder, first, new)
        provision.report_hosts(new)
        gpu_use.report([site for site in nodes[1:] if site.is_connected])
        tunnels.make_key(folder, record)
        on_all(partial(persistently, partial(startup.settle, folder)), new)
        provision.give_kept(folder, donor, new, [])
        provision.give_environments(new)
        gpu_use.check_pytorch(new)
        first.call(code_copy.store_site_file, coordinator_file.read_text("utf-8"))
    if not had_key:
        first.admit_tunnels()
    return new


@contextmanager
def _undone_at_failure(path: Path) -> Iterator[None]:
    before = path.read_bytes()
    try:
        yield
    except BaseException:
        write_atomically(path, before, is_private=True)
        raise


def _site_for(folder: Path, record: HostsRecord, host: Host) -> int:
    """Return the site that a host has had, or else a vacant one, or else a new one."""
    own = [index for index, away in record.away.items() if away == host]
    free = [*own, *record.vacant_sites]
    return free[0] if free else _prepare_site(folder, record)


def _prepare_site(folder: Path, record: HostsRecord) -> int:
    """Write the file of one more site, and return its index."""
    from gossamer.launch.sites.preparation import prepare_run  # only now, as it imports PyTorch

    in_use = [f"site-{index}.json" for index in HostsRecord.read(folder).indices]
    for path in keys.folder_of(folder).glob("site-*.json"):
        if path.name not in in_use:
            path.unlink()  # or the new site's may be there already, and not count as written
    with keys.preparing(folder) as (place, run):
        vacant = record.first_syncers
        prepared = prepare_run(
            place, {}, [], coordinator=None, adds_site=True, vacant_sites=vacant, over_ssh=run
        )
    index = max(file.worker or 0 for file in prepared.written)
    if not prepared.settings.newcomers:  # the method takes none, and restarts with more workers
        record.workers = index + 1
    return index


def _check(folder: Path, first: Node, new: list[Node]) -> None:
    tools.on_all_downloading(startup.check_host, new)
    for node in new:
        fence(first.record, node)
        node.call(holdings.vacate)
    others = [node for node in new if node.host != first.host]
    if first.record.tunnel:
        tunnels.find_route(first, others)
    else:
        coordinator = keys.coordinator_file(folder).coordinator
        on_all(partial(address.check_reach, first, coordinator), others)
