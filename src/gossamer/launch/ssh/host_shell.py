"""Shell scripts on a host that may have no Python, and the files that are sent by them."""

import io
import os
import shlex
import tarfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from subprocess import PIPE, STDOUT, Popen
from typing import IO

from gossamer.comm.transfers import announced_by_thread
from gossamer.errors import RunFailed
from gossamer.launch.ssh import python_search
from gossamer.launch.ssh.host.agent import MARK
from gossamer.launch.ssh.login import SHELL, SSH_FAILED, ConnectionLost, shell_on
from gossamer.launch.ssh.node import Node, setup_line
from gossamer.notices import notify

_PIECE_BYTES = 1 << 18
_LAST_LINES = 4
_PROGRESS_S = 10.0
# The lock is for hosts that share their folder.
_ENTERS = """mkdir -p -m 700 "${tools%/*}" && mkdir -p "$tools/bin" && cd "$tools" || exit
exec 9>>.lock
flock 9 2>/dev/null"""


def run(node: Node, script: str) -> list[str]:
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
        shell = stack.enter_context(_start(node, script))
        assert shell.stdout
        _await_mark(shell, lines)
        for line in _lines_of(shell.stdout):
            lines.append(line)
    _check(node, shell.returncode, lines)
    return lines


def send(node: Node, archive: bytes, target: str) -> None:
    """Unpack the result of `archive_of` at a path below the tools. Raises `RunFailed`."""
    path = shlex.quote(target)
    script = f"""rm -rf .partial && mkdir -p .partial "$(dirname {path})" &&
tar -xzof - -C .partial && rm -rf {path} && mv .partial/sent {path} && rmdir .partial"""
    said: list[str] = []
    purpose = f"sending {Path(target).name} to {node.host}"
    with announced_by_thread(purpose, len(archive)) as shown:
        with _start(node, script) as shell:
            assert shell.stdin and shell.stdout
            _await_mark(shell, said)
            with suppress(BrokenPipeError), shell.stdin:  # its output says why
                for start in range(0, len(archive), _PIECE_BYTES):
                    shown.advance(shell.stdin.write(archive[start : start + _PIECE_BYTES]))
            said += _lines_of(shell.stdout)
        _check(node, shell.returncode, said)


def archive_of(path: Path) -> bytes:
    """Return a file or a folder, packed for `send`."""
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w:gz", compresslevel=4) as archive:
        archive.add(path.resolve(), "sent")
    return content.getvalue()


def _start(node: Node, script: str) -> Popen[bytes]:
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


def _check(node: Node, code: int, said: list[str]) -> None:
    end = " | ".join(said[-_LAST_LINES:]) or f"exit code {code}"
    if code == SSH_FAILED:
        raise ConnectionLost(f"{node.host}: no SSH connection ({end})")
    if code != 0:
        raise RunFailed(f"{node.host}: {end}")
