"""The Python and the uv that the launcher brings to a host, into Gossamer's folder there.

Such a host may have no Python for the agent, so shell scripts do this, and take the files that
are sent.
"""

import io
import os
import platform
import re
import shlex
import shutil
import subprocess
import sys
import tarfile
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, suppress
from functools import cache, partial
from pathlib import Path
from subprocess import PIPE, STDOUT, Popen
from typing import IO, NamedTuple

from gossamer.comm.transfers import announced_by_thread
from gossamer.core.shell import gossamer_command
from gossamer.errors import ConfigError, RunFailed
from gossamer.launch.ssh.connection import python_search
from gossamer.launch.ssh.connection.login import (
    SHELL,
    SSH_FAILED,
    ConnectionLost,
    NoPython,
    shell_on,
)
from gossamer.launch.ssh.connection.node import Node, on_all, setup_line
from gossamer.launch.ssh.connection.python_search import OLDEST
from gossamer.launch.ssh.host.agent import MARK
from gossamer.launch.ssh.host.folders import PYTHON, PYTHONS, UV
from gossamer.launch.ssh.supplies.own_wheel import pip_command
from gossamer.notices import notify

_PIECE_BYTES = 1 << 18
_LAST_LINES = 4
_PROGRESS_S = 10.0
# The lock is for hosts that share their folder.
_ENTERS = """mkdir -p -m 700 "${tools%/*}" && mkdir -p "$tools/bin" && cd "$tools" || exit
exec 9>>.lock
flock 9 2>/dev/null"""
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


def run_script(node: Node, script: str) -> list[str]:
    """Run a script in the folder of the tools, with the user's PATH; return its lines.

    Raises `RunFailed` with the last ones.
    """
    lines: list[str] = []
    has_ended = threading.Event()

    def tell(began_s: float) -> None:
        while not has_ended.wait(_PROGRESS_S):
            text = setup_line(node.host, time.monotonic() - began_s, "".join(lines[-1:]))
            notify("setting_up", text, severity="info")

    threading.Thread(target=tell, args=[time.monotonic()], daemon=True).start()
    with ExitStack() as stack:
        stack.callback(has_ended.set)
        shell = stack.enter_context(_start_script(node, script))
        assert shell.stdout
        _await_mark(shell, lines)
        for line in _lines_of(shell.stdout):
            lines.append(line)
    _check_exit(node, shell.returncode, lines)
    return lines


def send_archive(node: Node, archive: bytes, target: str) -> None:
    """Unpack the result of `archive_of` at a path below the tools. Raises `RunFailed`."""
    path = shlex.quote(target)
    script = f"""rm -rf .partial && mkdir -p .partial "$(dirname {path})" &&
tar -xzof - -C .partial && rm -rf {path} && mv .partial/sent {path} && rmdir .partial"""
    said: list[str] = []
    purpose = f"sending {Path(target).name} to {node.host}"
    with announced_by_thread(purpose, len(archive)) as shown:
        with _start_script(node, script) as shell:
            assert shell.stdin and shell.stdout
            _await_mark(shell, said)
            with suppress(BrokenPipeError), shell.stdin:  # its output says why
                for start in range(0, len(archive), _PIECE_BYTES):
                    shown.advance(shell.stdin.write(archive[start : start + _PIECE_BYTES]))
            said += _lines_of(shell.stdout)
        _check_exit(node, shell.returncode, said)


def archive_of(path: Path) -> bytes:
    """Return a file or a folder, packed for `send_archive`."""
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w:gz", compresslevel=4) as archive:
        archive.add(path.resolve(), "sent")
    return content.getvalue()


def _start_script(node: Node, script: str) -> Popen[bytes]:
    record = node.record
    lines = [python_search.as_user(record.activate, record.host_folder), _ENTERS]
    lines += [shlex.join(["export", f"{k}={v}"]) for k, v in record.passed_variables().items()]
    shell = Popen([*shell_on(node.host), SHELL], stdin=PIPE, stdout=PIPE, stderr=STDOUT)
    assert shell.stdin
    # In braces the shell reads all of it first, and leaves the rest of stdin to the script.
    text = "\n".join(["{", *lines, f"echo {MARK}", script, "exit", "}\n"])
    with suppress(BrokenPipeError):
        os.write(shell.stdin.fileno(), os.fsencode(text))
    return shell


def _await_mark(shell: Popen[bytes], said: list[str]) -> None:
    """Skip what the user's start-up files print; if the script never begins, that may say why."""
    assert shell.stdout
    before = []
    for line in _lines_of(shell.stdout):
        if MARK in line:
            return
        before.append(line)
    said += before


def _lines_of(output: IO[bytes]) -> Iterator[str]:
    return filter(None, (line.decode(errors="replace").strip() for line in output))


def _check_exit(node: Node, code: int, said: list[str]) -> None:
    end = " | ".join(said[-_LAST_LINES:]) or f"exit code {code}"
    if code == SSH_FAILED:
        raise ConnectionLost(f"{node.host}: no SSH connection ({end})")
    if code != 0:
        raise RunFailed(f"{node.host}: {end}")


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
    for line in run_script(node, _SURVEY):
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
            run_script(node, shlex.join(["ln", "-sf", found.uv, UV]))
            return
        with _archive_lock:
            archive = _uv_archive(found.machine)
        send_archive(node, archive, UV)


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
        return archive_of(uv_for(machine, Path(folder)))


def _is_new_uv(version: str) -> bool:
    found = _UV_VERSION.match(version)
    return found is not None and tuple(map(int, found.groups())) >= _OLDEST_UV


def _install_with_uv(node: Node, found: Found) -> None:
    give_uv(node, found)
    run_script(node, _BY_UV)


def _bring_python(node: Node) -> None:
    found = survey(node)
    with_uv = partial(_install_with_uv, node, found)
    ways: dict[str, Callable[[], object]] = {"its uv": with_uv} if found.uv else {}
    if found.conda:
        script = _BY_CONDA.format(conda=shlex.quote(found.conda))
        ways[found.conda] = partial(run_script, node, script)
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
