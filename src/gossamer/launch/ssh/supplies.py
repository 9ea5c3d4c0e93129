"""The supplies of a run's sites: code, data, and the environment of --setup."""

import base64
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from gossamer import __version__
from gossamer.errors import ConfigError, RunFailed
from gossamer.launch.ssh import data_paths, transfer, working_folder
from gossamer.launch.ssh.data_paths import DataPath
from gossamer.launch.ssh.host import code_copy, environment, shared_data
from gossamer.launch.ssh.host.folders import CODE
from gossamer.launch.ssh.login import ACTIVATE_ADVICE
from gossamer.launch.ssh.node import Node, on_all, persistently
from gossamer.launch.ssh.own_wheel import Wheel, own_wheel, pip_wheel
from gossamer.launch.ssh.record import HostsRecord
from gossamer.notices import notify
from gossamer.utils.units import format_bytes


class Current(NamedTuple):
    """The code and the data as this machine has them now."""

    files: list[str]
    data: list[DataPath]


def current_of(record: HostsRecord) -> Current:
    """Return what this machine has, and record it as the run's. Raises `ConfigError`."""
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


def check_release(node: Node) -> None:
    """Raise `RunFailed` unless a host has this machine's Gossamer, or will get it by --setup."""
    if node.record.setup is not None:
        return
    release = node.call_host(environment.release)
    advice = f"there, add --setup to have that done, or {ACTIVATE_ADVICE}"
    if release is None:
        problem = f"{node.host}: no Python with Gossamer is found"
        raise RunFailed(f"{problem}; install Gossamer {__version__} {advice}")
    if release != __version__:
        problem = f"{node.host}: has Gossamer {release}, and this machine {__version__}"
        raise RunFailed(f"{problem}; install the same release {advice}")


def report_hosts(nodes: list[Node]) -> None:
    """Say which Python and which folder each of these connected nodes' hosts uses."""
    for host, about in {node.host: node.about for node in nodes}.items():
        assert about
        python = f"Python {about['python_version']} ({about['python']})"
        folder = f"{about['root']} ({format_bytes(about['free_bytes'])} free)"
        notify("host", f"{host}: {python}, folder {folder}", severity="info")


def give_environments(nodes: list[Node]) -> None:
    """Give each node the environment of --setup, if that is given; hosts make it where needed."""
    if nodes[0].record.setup is not None:
        _first_on_each_host(partial(_give_environment, own_wheel()), nodes)


def _first_on_each_host(action: Callable[[Node], None], nodes: list[Node]) -> None:
    """Do something for one node of each host, and then for the others, which reuse its work."""
    one_by_host = {node.host: node for node in nodes}
    firsts = list(one_by_host.values())
    others = [node for node in nodes if node not in firsts]
    on_all(partial(persistently, action), firsts)
    on_all(partial(persistently, action), others)


def _give_code(source: Path, files: list[str], site: Node) -> None:
    site.call(code_copy.expect, [*files, *site.record.data])
    if files:
        # Not hard links: a program that rewrites a file would change another run's.
        newest = site.call(code_copy.copies_of_other_runs)[-2:]
        reuse = [f"--copy-dest={code}" for code in newest]
        transfer.send(site, source, CODE, "--checksum", *reuse, files=files)


def _scan_data(record: HostsRecord) -> list[DataPath]:
    return [data_paths.scan(name, source) for name, source in record.data.items()]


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
    _first_on_each_host(send, sites)


def _give_environment(wheel: Wheel, node: Node) -> None:
    assert node.about
    setup = environment.Setup(
        command=node.record.setup or "",
        site=node.site_name,
        wheel_name=wheel.name,
        variables=node.record.passed_variables(),
    )
    if node.call(environment.reuse, setup):
        return
    log = f"{node.about['root']}/{node.record.remote}/{node.site_name}/setup.log"
    notify("setup", f"{node.host}: making the environment; its log is {log}", severity="info")
    if not node.about["has_torch"]:
        problem = f"{node.host}: its Python has no PyTorch, so pip installs one"
        notify("no_torch", f"{problem}; if another Python there has it, {ACTIVATE_ADVICE}")
    wheels = filter(None, [wheel, pip_wheel()])
    encoded = {sent.name: base64.b64encode(sent.content).decode() for sent in wheels}
    node.call(environment.make, setup, encoded)
