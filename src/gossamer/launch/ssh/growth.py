"""Further hosts for a run over SSH that is training."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from gossamer.errors import ConfigError
from gossamer.launch.site_file import COORDINATOR_FILE, read_site_file
from gossamer.launch.ssh import address, gpu_use, startup, supplies, tunnels
from gossamer.launch.ssh.host import code_copy
from gossamer.launch.ssh.host_list import Host
from gossamer.launch.ssh.node import Node, on_all, persistently
from gossamer.launch.ssh.record import HostsRecord
from gossamer.utils.files import write_atomically


def added_hosts(kept: HostsRecord, hosts: list[Host]) -> list[Host]:
    """Return those of `hosts` that a run lacks; none if they leave out one of its own."""
    if Counter(kept.hosts) - Counter(hosts):
        return []
    return list((Counter(hosts) - Counter(kept.hosts)).elements())


def add(folder: Path, nodes: list[Node], hosts: list[Host]) -> list[Node]:
    """Supply a site on each of these hosts with the run's own code; return those, unstarted.

    They are also appended to `nodes`.

    Raises `ConfigError`, and then leaves the run as it was.
    """
    first = nodes[0]
    record = first.record
    donor = startup.donor_among(nodes)
    if donor is None:
        raise ConfigError("no site of the run answers, so no host can get its code; try again")
    had_key = record.public_key is not None
    with _undone_at_failure(folder / COORDINATOR_FILE):
        for host in hosts:
            _prepare_site(folder, record, host)
        indices = record.indices[-len(hosts) :]
        new = [Node(record, record.sites[index].name, index) for index in indices]
        nodes += new
        _check(folder, first, new)
        gpu_use.report([site for site in nodes[1:] if site.is_connected])
        tunnels.make_key(folder, record)
        on_all(partial(persistently, partial(startup.settle, folder, [])), new)
        supplies.give_kept(folder, donor, new, [])
        supplies.give_environments(new)
        first.call(code_copy.store_site_file, (folder / COORDINATOR_FILE).read_text("utf-8"))
    record.write(folder)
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


def _prepare_site(folder: Path, record: HostsRecord, host: Host) -> None:
    """Write the file of one more site, and enter its host into the record."""
    from gossamer.launch.preparation import prepare_run  # only now, as it imports PyTorch

    in_use = [f"site-{index}.json" for index in record.indices]
    for path in folder.glob("site-*.json"):
        if path.name not in in_use:
            path.unlink()  # or the new site's may be there already, and not count as written
    prepared = prepare_run(folder, {}, [], coordinator=None, adds_site=True)
    index = max(file.worker or 0 for file in prepared.written)
    if not prepared.settings.newcomers:  # the method takes none, and restarts with more workers
        record.workers = index + 1
    record.hosts.append(host)
    record.indices.append(index)


def _check(folder: Path, first: Node, new: list[Node]) -> None:
    on_all(startup.check_host, new)
    others = [node for node in new if node.host != first.host]
    if first.record.tunnel:
        tunnels.find_route(first, others)
    else:
        coordinator = read_site_file(folder / COORDINATOR_FILE).coordinator
        on_all(partial(address.check_reach, first, coordinator), others)
