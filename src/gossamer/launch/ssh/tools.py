"""The Python and the uv that the launcher brings to a host, into Gossamer's folder there."""

import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import threading
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from typing import NamedTuple

from gossamer.core.shell import gossamer_command
from gossamer.errors import ConfigError, RunFailed
from gossamer.launch.ssh import host_shell
from gossamer.launch.ssh.host.agent import MARK
from gossamer.launch.ssh.host.folders import PYTHON, PYTHONS, UV
from gossamer.launch.ssh.login import ConnectionLost, NoPython
from gossamer.launch.ssh.node import Node, on_all
from gossamer.launch.ssh.own_wheel import pip_command
from gossamer.launch.ssh.python_search import OLDEST
from gossamer.notices import notify

_OLDEST_UV = (0, 10)
_UV_VERSION = re.compile(r"uv (\d+)\.(\d+)")
_SURVEY = f"""say() {{ echo "{MARK}$1 $2"; }}
say machine "$(uname -m)"
say python "$(python3 -V 2>/dev/null </dev/null)"
say given "$({UV} --version 2>/dev/null </dev/null)"
for uv in "$(command -v uv)" ~/.local/bin/uv ~/.cargo/bin/uv; do
  version=$("$uv" --version 2>/dev/null </dev/null) && say uv "$version{MARK}$uv"
done
for conda in "$MAMBA_EXE" "$CONDA_EXE" $(for name in micromamba mamba conda; do
  command -v $name; done) ~/mini*/bin/conda ~/anaconda3/bin/conda /opt/conda/bin/conda; do
  case $conda in /*) [ -x "$conda" ] && say conda "$conda";; esac
done
true"""
_UNLESS_THERE = f"{PYTHON}/bin/python3 -c '' 2>/dev/null </dev/null && exit"
_BY_UV = f"""{_UNLESS_THERE}
{UV} python install --no-bin --install-dir "$PWD/{PYTHONS}" {OLDEST} </dev/null || exit
for made in {PYTHONS}/cpython-{OLDEST}.*; do ln -sfn "$made" {PYTHON}; done"""
# Anaconda's own channels would ask for a consent to their terms.
_BY_CONDA = f"""{_UNLESS_THERE}
rm -rf conda
{{conda}} create -qy -p "$PWD/conda" --override-channels -c conda-forge python={OLDEST} \\
  </dev/null && ln -sfn conda {PYTHON}"""

_host_locks: defaultdict[str, threading.RLock] = defaultdict(threading.RLock)
_failures: dict[str, DownloadFailed] = {}  # each host's last one, of installing Python
_archive_lock = threading.Lock()


class DownloadFailed(RunFailed):
    """Raised if a host cannot install something, perhaps as it has no internet."""


class Found(NamedTuple):
    """What a host has.

    Args:
        uv: the path of its own, if that is new enough.
        is_given_uv: its tools have one.
    """

    machine: str
    python: str | None
    uv: str | None
    conda: str | None
    is_given_uv: bool


def connect(node: Node) -> None:
    """Log in to a node's host, which first gets a Python if it has none. Raises `RunFailed`."""
    former_failure = _failures.get(node.host)
    with suppress(NoPython):
        return node.connect()
    with _host_locks[node.host]:  # another node of this host may have been quicker
        if _failures.get(node.host) is not former_failure:
            raise _failures[node.host]
        with suppress(NoPython):
            return node.connect()
        _bring_python(node)
    return node.connect()


def on_all_downloading(action: Callable[[Node], object], nodes: Sequence[Node]) -> None:
    """Do as `on_all`; the error has the command for the hosts that could not download."""
    failed = []

    def attempt(node: Node) -> None:
        try:
            action(node)
        except DownloadFailed:
            failed.append(node.host)
            raise

    try:
        on_all(attempt, nodes)
    except ConfigError as error:
        if failed:
            record = nodes[0].record
            hosts = dict.fromkeys(node.host for node in nodes if node.host in failed)
            words = ["send-packages", "--hosts", ",".join(hosts), *["--attach"] * record.attach]
            if record.host_folder != "~":
                words += ["--host-folder", record.host_folder]
            if record.activate:
                words += ["--activate", record.activate]
            error.add_note(f"for hosts without the internet, first run: {gossamer_command(*words)}")
        raise


def survey(node: Node) -> Found:
    """Return what a host has. Raises `RunFailed`."""
    said = defaultdict(list)
    for line in host_shell.run(node, _SURVEY):
        name, _, value = line.partition(MARK)[2].partition(" ")
        said[name].append(value)
    uvs = [value.partition(MARK)[2] for value in said["uv"] if _is_new_uv(value)]
    return Found(
        machine="".join(said["machine"]),
        python="".join(said["python"]) or None,
        uv=next(iter(uvs), None),
        conda=next(iter(said["conda"]), None),
        is_given_uv=any(map(_is_new_uv, said["given"])),
    )


def give_uv(node: Node, found: Found | None = None) -> None:
    """Put a uv among a host's tools: a link to its own, or else one from this machine."""
    with _host_locks[node.host]:
        found = found or survey(node)
        if found.is_given_uv:
            return
        if found.uv:
            host_shell.run(node, shlex.join(["ln", "-sf", found.uv, UV]))
            return
        with _archive_lock:
            archive = _uv_archive(found.machine)
        host_shell.send(node, archive, UV)


def uv_for(machine: str, folder: Path) -> Path:
    """Return this machine's uv if it runs on such a processor; else download one into a folder."""
    own = shutil.which("uv", path=os.pathsep.join([f"{sys.prefix}/bin", *os.get_exec_path()]))
    if own and (sys.platform, platform.machine()) == ("linux", machine):
        with Path(own).open("rb") as file:
            is_program = file.read(4) == b"\x7fELF"  # and no script, as those of pyenv are
        if is_program and _is_new_uv(subprocess.getoutput(shlex.join([own, "--version"]))):
            return Path(own)
    words = [*pip_command(), "install", f"--target={folder}", "--only-binary=:all:"]
    words += [f"--platform=manylinux_2_{minor}_{machine}" for minor in (17, 28)]
    words.append(f"uv>={'.'.join(map(str, _OLDEST_UV))}")
    done = subprocess.run(words, input="", capture_output=True, text=True, check=False)
    if done.returncode:
        last_line = done.stderr.strip().rpartition("\n")[2]
        raise RunFailed(f"this machine cannot download uv ({last_line}); install it on the hosts")
    return folder / "bin" / "uv"


@cache
def _uv_archive(machine: str) -> bytes:
    with tempfile.TemporaryDirectory() as folder:
        return host_shell.archive_of(uv_for(machine, Path(folder)))


def _is_new_uv(version: str) -> bool:
    found = _UV_VERSION.match(version)
    return found is not None and tuple(map(int, found.groups())) >= _OLDEST_UV


def _install_with_uv(node: Node, found: Found) -> None:
    give_uv(node, found)
    host_shell.run(node, _BY_UV)


def _bring_python(node: Node) -> None:
    found = survey(node)
    with_uv = partial(_install_with_uv, node, found)
    ways: dict[str, Callable[[], object]] = {"its uv": with_uv} if found.uv else {}
    if found.conda:
        script = _BY_CONDA.format(conda=shlex.quote(found.conda))
        ways[found.conda] = partial(host_shell.run, node, script)
    if not found.uv:
        ways["a uv from this machine"] = with_uv
    has = f"{node.host}: has {found.python or 'no Python'}"
    failures = []
    for tool, install in ways.items():
        notify("python", f"{has}; installing Python {OLDEST} with {tool}", severity="info")
        try:
            install()
        except ConnectionLost:
            raise
        except RunFailed as error:
            failures.append(f"with {tool} ({str(error).removeprefix(f'{node.host}: ')})")
        else:
            return
    _failures[node.host] = DownloadFailed(
        f"{has}, {'uv' if found.uv else 'no uv'} and {'conda' if found.conda else 'no conda'}, and "
        f"cannot install Python {OLDEST} {' or '.join(failures)}"
    )
    raise _failures[node.host]
