"""The supplies of a run's sites: code, data, and an environment."""

import tempfile
from functools import partial
from pathlib import Path
from typing import NamedTuple

from gossamer.core.units import format_bytes
from gossamer.errors import ConfigError
from gossamer.launch.ssh import (
    data_paths,
    environments,
    requirements,
    tools,
    transfer,
    working_folder,
)
from gossamer.launch.ssh.data_paths import DataPath
from gossamer.launch.ssh.host import code_copy, shared_data
from gossamer.launch.ssh.host.folders import CODE
from gossamer.launch.ssh.node import Node, on_all, persistently
from gossamer.launch.ssh.record import HostsRecord
from gossamer.notices import notify


class Current(NamedTuple):
    """The code and the data as this machine has them now."""

    files: list[str]
    data: list[DataPath]


def current_of(record: HostsRecord) -> Current:
    """Return what this machine has, and record it as the run's. Raises `ConfigError`."""
    requirements.check_project(record)
    words = [*record.words, record.recipe or ""]
    setup = record.setup or ""
    files = working_folder.files_to_copy(record.directory, words, list(record.data), setup)
    data = _scan_data(record)
    record.import_roots = working_folder.import_roots(record.directory, files)
    record.data_versions = [path.version for path in data]
    return Current(files, data)


def give_current(current: Current, sites: list[Node]) -> None:
    """Give the sites this machine's code and data."""
    directory = sites[0].record.directory
    on_all(partial(persistently, partial(_give_code, directory, current.files)), sites)
    _give_data(current.data, sites)


def give_kept(folder: Path, donor: Node, new: list[Node], moved: list[Node]) -> None:
    """Give `new` sites the code of a `donor`; give them and `moved` ones the run's data."""
    if not new and not moved:
        return
    record = [*new, *moved][0].record
    data = _scan_data(record)
    if [path.version for path in data] != record.data_versions:
        raise ConfigError(
            f"--data {', '.join(record.data)} has changed since the run began, so a new host would "
            f"train on other data; restore it, or stop the run and resume it with the new data"
        )
    if new:
        files = [name for name in donor.call(code_copy.copied) if name not in record.data]
        with tempfile.TemporaryDirectory(dir=folder) as staging:
            if files:
                persistently(lambda n: transfer.fetch(n, CODE, Path(staging), files=files), donor)
            on_all(partial(persistently, partial(_give_code, Path(staging), files)), new)
    _give_data(data, [*new, *moved])


def report_hosts(nodes: list[Node]) -> None:
    """Say which Python and which folder each of these connected nodes' hosts uses."""
    for host, about in {node.host: node.about for node in nodes}.items():
        assert about
        python = f"Python {about['python_version']} ({about['python']})"
        folder = f"{about['root']} ({format_bytes(about['free_bytes'])} free)"
        notify("host", f"{host}: {python}, folder {folder}", severity="info")


def give_environments(nodes: list[Node]) -> None:
    """Give each node its environment; hosts make it where needed."""
    for group, is_first in zip(_firsts_and_others(nodes), (True, False), strict=True):
        give = partial(environments.give, is_first=is_first)
        tools.on_all_downloading(partial(persistently, give), group)


def _firsts_and_others(nodes: list[Node]) -> tuple[list[Node], list[Node]]:
    """Return one node of each host, and the others, which can reuse its work."""
    firsts = list({node.host: node for node in nodes}.values())
    return firsts, [node for node in nodes if node not in firsts]


def _give_code(source: Path, files: list[str], site: Node) -> None:
    site.call(code_copy.expect, [*files, *site.record.data])
    if files:
        # Not hard links: a program that rewrites a file would change another run's.
        newest = site.call(code_copy.copies_of_other_runs)[-2:]
        reuse = [f"--copy-dest={code}" for code in newest]
        transfer.send(site, source, CODE, "--checksum", *reuse, files=files)


def _scan_data(record: HostsRecord) -> list[DataPath]:
    return [
        data_paths.scan(name, source, record.inner_data) for name, source in record.data.items()
    ]


def _give_data(data: list[DataPath], sites: list[Node]) -> None:
    def send(site: Node) -> None:
        for path in data:
            earlier = site.call(shared_data.make_room, path.version)
            flags = ["--copy-links", *(f"--link-dest=../{name}" for name in earlier)]
            target = f"../../{path.version}"
            transfer.send(site, path.source.parent, target, *flags, files=path.files)
        targets = {path.name: f"{path.version}/{path.source.name}" for path in data}
        site.call(shared_data.link_all, targets)

    if data:
        sizes = ", ".join(f"{path.name} ({format_bytes(path.size_bytes)})" for path in data)
        notify("data", f"data: {sizes}; each host gets what it lacks", severity="info")
    for group in _firsts_and_others(sites):
        on_all(partial(persistently, send), group)
