"""A Python and a project's packages for hosts without the internet, downloaded on this machine."""

import os
import platform
import re
import shlex
import subprocess
import sys
import tempfile
from functools import partial
from pathlib import Path

from gossamer.errors import ConfigError
from gossamer.launch.ssh.connection import transfer
from gossamer.launch.ssh.connection.login import NoPython
from gossamer.launch.ssh.connection.node import Node, on_all, persistently
from gossamer.launch.ssh.host import project
from gossamer.launch.ssh.host.folders import PACKAGES, PYTHON, PYTHONS, TOOLS
from gossamer.launch.ssh.record import HostsRecord
from gossamer.launch.ssh.supplies import requirements, tools
from gossamer.launch.ssh.supplies.own_wheel import pip_command
from gossamer.notices import notify

_HASHES = re.compile(r"\s+--hash[ =]\S+")  # pip would want them for all packages
_GLIBC_MINORS = range(17, 29)  # PyTorch needs 2.28, so every host has these


def send_packages(record: HostsRecord) -> None:
    """Give the hosts all that a launch would download there. Raises `ConfigError`."""
    needs = requirements.check_project(record)
    record = record.model_copy(update={"remote": TOOLS})
    nodes = [Node(record, host, None) for host in record.hosts_with_files]
    try:
        with tempfile.TemporaryDirectory() as folder:
            _Downloads(Path(folder), record, needs).send_to(nodes)
    finally:
        for node in nodes:
            node.close()


class _Downloads:
    def __init__(self, folder: Path, record: HostsRecord, needs: project.Needs) -> None:
        self._folder = folder
        self._record = record
        self._needs = needs
        self._machines: dict[Node, str] = {}
        self._pythons: dict[Node, str] = {}  # of those hosts whose own serves

    def send_to(self, nodes: list[Node]) -> None:
        on_all(self._survey, nodes)
        brought = requirements.python_for(self._needs)
        kinds: dict[tuple[str, str], list[Node]] = {}
        for node in nodes:
            kind = self._machines[node], self._pythons.get(node, brought)
            kinds.setdefault(kind, []).append(node)
        for (machine, python), alike in kinds.items():
            lacking = [node for node in alike if node not in self._pythons]
            if lacking:
                made = self._download_python(machine, python)
                on_all(partial(_send_python, made.name, tools.archive_of(made)), lacking)
            wheels = self._download_wheels(machine, python)
            on_all(partial(persistently, partial(_send_wheels, wheels)), alike)

    def _survey(self, node: Node) -> None:
        try:
            node.connect()
        except NoPython:
            self._machines[node] = tools.survey(node).machine
            return
        assert node.about
        self._machines[node] = node.about["machine"]
        if requirements.allows(self._needs, node.about["python_version"]):
            self._pythons[node] = node.about["python_version"].rpartition(".")[0]

    def _download_python(self, machine: str, python: str) -> Path:
        place = self._folder / f"python-{machine}"
        words = ["python", "install", "--no-bin", f"--install-dir={place}"]
        self._run(f"Python {python}", self._uv(), *words, f"cpython-{python}-linux-{machine}-gnu")
        return next(place.glob(f"cpython-{python}.*"))

    def _download_wheels(self, machine: str, python: str) -> Path:
        code = self._record.directory
        listing = self._folder / "packages.txt"
        lines = [_HASHES.sub("", line) for line in self._needs["lines"]]
        if self._needs["is_for_uv"]:
            words = [*project.export_words(code, listing), f"--python={sys.executable}"]
            self._run("the list of packages", self._uv(), *words)
            lines = project.exported(code, listing)
        if self._needs["has_programs"]:
            lines += project.build_requirements(code)
        lines += requirements.of_gossamer(self._needs, self._record)
        listing.write_text("\n".join(lines), "utf-8")
        place = self._folder / f"packages-{machine}-{python}"
        own = sys.platform, platform.machine(), platform.python_version().rpartition(".")[0]
        if own == ("linux", machine, python):  # so this machine can build what has no wheel
            words = ["wheel", f"--wheel-dir={place}"]
        else:
            words = ["download", f"--dest={place}", f"--python-version={python}"]
            words += [f"--platform=manylinux_2_{minor}_{machine}" for minor in _GLIBC_MINORS]
            words += [f"--platform=manylinux2014_{machine}", "--only-binary=:all:"]
        self._run("the packages", *pip_command(), *words, "-r", str(listing))
        return place

    def _uv(self) -> str:
        return str(tools.uv_for(platform.machine(), self._folder / "uv"))

    def _run(self, subject: str, *words: str) -> None:
        notify("download", f"downloading {subject}", severity="info")
        done = subprocess.run(
            words,
            cwd=self._record.directory,
            stdin=subprocess.DEVNULL,
            stdout=sys.__stderr__,  # its progress is no result
            check=False,
        )
        if done.returncode:
            raise ConfigError(f"this machine cannot download {subject}; the lines above say why")


def _send_python(name: str, archive: bytes, node: Node) -> None:
    target = f"{PYTHONS}/{name}"
    tools.send_archive(node, archive, target)
    tools.run_script(node, shlex.join(["ln", "-sfn", target, PYTHON]))
    node.connect()


def _send_wheels(wheels: Path, node: Node) -> None:
    tools.run_script(node, f"mkdir -p {PACKAGES}")
    total_bytes = sum(path.stat().st_size for path in wheels.iterdir())
    there = node.beside(node.record, PACKAGES)
    transfer.send(there, wheels, os.curdir, "--checksum", total_bytes=total_bytes)
    tools.give_uv(node)
