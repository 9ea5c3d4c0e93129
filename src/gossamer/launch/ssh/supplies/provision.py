"""Gives a run's sites their supplies: code, data, and an environment.

A host's environment is its own Python, that of --setup, or one with the project's packages.
"""

import base64
import shutil
import tempfile
from functools import partial
from pathlib import Path
from typing import NamedTuple

from gossamer.core.units import format_bytes
from gossamer.errors import ConfigError, RunFailed
from gossamer.launch.ssh.connection import transfer
from gossamer.launch.ssh.connection.login import ACTIVATE_ADVICE, ConnectionLost
from gossamer.launch.ssh.connection.node import Node, on_all, persistently
from gossamer.launch.ssh.host import code_copy, environment, project
from gossamer.launch.ssh.host.folders import CODE
from gossamer.launch.ssh.host.installation import Installation
from gossamer.launch.ssh.record import HostsRecord
from gossamer.launch.ssh.supplies import data_paths, requirements, tools, working_folder
from gossamer.launch.ssh.supplies.data_paths import DataPath
from gossamer.launch.ssh.supplies.own_wheel import own_wheel, pip_wheel
from gossamer.notices import notify


def _give_environment(node: Node, *, is_first: bool) -> None:
    """Give a node its environment, which its host makes if it has none. Raises `RunFailed`.

    Args:
        is_first: of its host's nodes; the others have nothing new to tell the user.
    """
    if node.record.setup is None:
        _give_projects(node, is_first=is_first)
    else:
        _give_set_up(node, is_first=is_first)


def _give_set_up(node: Node, *, is_first: bool) -> None:
    assert node.about
    setup = _setup_of(node)
    if requirements.pins_older_python(node.record.directory):
        setup["variables"].setdefault("UV_PYTHON", node.about["python"])
    if _reuses(node, setup, is_first=is_first):
        return
    notify("setup", f"{node.host}: making the environment; {_log_of(node)}", severity="info")
    if not node.about["has_torch"]:
        notify(
            "no_torch",
            f"{node.host}: its Python has no PyTorch, so pip installs one, which may not fit the "
            f"driver; leave out --setup, or if another Python there has it, {ACTIVATE_ADVICE}",
        )
    if "uv" in setup["command"].split() and not node.call_host(shutil.which, "uv"):
        tools.give_uv(node)
    node.call(environment.make, setup, _wheels())


def _give_projects(node: Node, *, is_first: bool) -> None:
    assert node.about
    needs = node.call(project.needs_of_copy, node.site_name)
    lack = requirements.lack_of(node, needs)
    if lack is None:
        node.call(environment.use_own)
        return
    ours = requirements.of_gossamer(needs, node.record)
    is_allowed = requirements.allows(needs, node.about["python_version"])
    setup = _setup_of(node)
    setup["installation"] = Installation(
        lines=ours, python=None if is_allowed else requirements.python_for(needs)
    )
    if _reuses(node, setup, is_first=is_first):
        return
    named = f" and the packages of {' and '.join(needs['files'])}"
    if not needs["files"]:
        named = f"{' with the extra hf' * node.record.attach}, as the folder names no packages"
    text = f"{node.host}: its Python {lack}; installing Gossamer{named}; {_log_of(node)}"
    notify("setup", text, severity="info")
    if requirements.can_keep_pytorch(node, needs, ours):
        if _failure_of(node, setup) is None:
            return
        text = f"{node.host}: pip cannot install that beside its PyTorch; trying without it"
        notify("setup_repeated", text, severity="info")
    tools.give_uv(node)
    failure = _failure_of(node, setup, by_uv=True)
    if failure is not None:
        raise tools.DownloadFailed(f"{failure}. Its Python {node.about['python_version']} {lack}")


def _failure_of(node: Node, setup: environment.Setup, *, by_uv: bool = False) -> str | None:
    try:
        node.call(environment.make, setup, _wheels(with_pip=not by_uv), by_uv)
    except ConnectionLost:
        raise
    except RunFailed as error:
        return str(error)
    return None


def _setup_of(node: Node) -> environment.Setup:
    return environment.Setup(
        command=node.record.setup or "",
        site=node.site_name,
        wheel_name=own_wheel().name,
        variables=node.record.passed_variables(),
    )


def _reuses(node: Node, setup: environment.Setup, *, is_first: bool) -> bool:
    is_ready = node.call(environment.reuse, setup)
    if is_ready and is_first:
        notify("setup_reused", f"{node.host}: reusing its environment", severity="info")
    return is_ready


def _log_of(node: Node) -> str:
    assert node.about
    return f"its log is {node.about['root']}/{node.record.remote}/{node.site_name}/setup.log"


def _wheels(*, with_pip: bool = True) -> dict[str, str]:
    wheels = filter(None, [own_wheel(), pip_wheel() if with_pip else None])
    return {wheel.name: base64.b64encode(wheel.content).decode() for wheel in wheels}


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
        give = partial(_give_environment, is_first=is_first)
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
            earlier = site.call(code_copy.make_room_for_data, path.version)
            flags = ["--copy-links", *(f"--link-dest=../{name}" for name in earlier)]
            target = f"../../{path.version}"
            transfer.send(site, path.source.parent, target, *flags, files=path.files)
        targets = {path.name: f"{path.version}/{path.source.name}" for path in data}
        site.call(code_copy.link_data, targets)

    if data:
        sizes = ", ".join(f"{path.name} ({format_bytes(path.size_bytes)})" for path in data)
        notify("data", f"data: {sizes}; each host gets what it lacks", severity="info")
    for group in _firsts_and_others(sites):
        on_all(partial(persistently, send), group)
