"""A login to a host by the system's ssh, with an agent at its other end.

Gossamer accepts no host's key itself. While the user is at the terminal, it lets ssh ask its own
question about a new one. Logins run side by side and without a terminal, so that question comes
from a separate login.
"""

import json
import os
import re
import shlex
import subprocess
import threading
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path
from subprocess import PIPE, STDOUT, Popen

from gossamer.errors import RunFailed
from gossamer.launch.ssh.connection import python_search
from gossamer.launch.ssh.host import loader
from gossamer.launch.ssh.host.agent import MARK
from gossamer.launch.ssh.host.tunnel import is_refusal
from gossamer.launch.ssh.host_list import destination_of

_ASKING_OPTIONS = (
    "-T",
    "-oForwardAgent=no",
    "-oClearAllForwardings=yes",
    "-oConnectTimeout=15",
    "-oRemoteCommand=none",
    "-oNumberOfPasswordPrompts=0",  # the other logins could not use a password
)

_terminal = threading.Lock()
_was_asked: dict[str, bool] = {}  # by the hosts about which ssh may ask now
LOCALHOST = "localhost"
REFUSED_RETRY_S = 300.0  # five refused logins in ten minutes are a usual limit for a ban
_SSH_OPTIONS = (
    "-T",
    "-oForwardAgent=no",
    "-oBatchMode=yes",
    "-oConnectTimeout=15",
    "-oServerAliveInterval=10",
    "-oRemoteCommand=none",
    "-oExitOnForwardFailure=no",
)
# Any login shell can run this line. The user's text follows on stdin.
SHELL = "sh -c 'command -v bash >/dev/null && exec bash; exec sh'"
ACTIVATE_ADVICE = "name its environment, as in --activate '. ~/venv/bin/activate'"
SSH_FAILED = 255
_FAILURES = {  # by exit code
    python_search.NO_RSYNC: "rsync is missing; install it there",
    python_search.ACTIVATE_FAILED: (
        "--activate has failed{said}; it must work in the home folder, without ~/.bashrc"
    ),
    python_search.NO_PYTHON: (
        f"no Python from {python_search.OLDEST} on is found; `gossamer launch` installs one"
    ),
    SSH_FAILED: "no SSH connection{said}; the host may be down",
}
_REFUSED = "no SSH connection{said}; `ssh {host}` must log in without a question"
_EXITED = b"\0ssh has exited\n"
_PREAMBLE = re.compile(r"^ssh: connect to host ")


@contextmanager
def asking_about_keys(hosts: Iterable[str]) -> Iterator[None]:
    """Allow questions within the block. Later nobody may be there, and the run must not wait."""
    if os.isatty(0):
        _was_asked.update(dict.fromkeys(hosts, False))
    try:
        yield
    finally:
        _was_asked.clear()


def _ask_about_key(host: str) -> bool:
    """Let ssh ask about a host's key, once; return whether the user has had that question."""
    with _terminal:
        if host not in _was_asked:
            return False
        if not _was_asked[host]:
            _was_asked[host] = True
            words = ["ssh", *_ASKING_OPTIONS, *destination_of(host), "exit"]
            subprocess.run(words, stdout=subprocess.DEVNULL, check=False)
        return True


class ConnectionLost(RunFailed):
    """Raised if a host does not answer, or a connection to it has ended."""


class NoPython(RunFailed):
    """Raised if a host has no Python on which Gossamer runs."""


class LoginRefused(RunFailed):
    """Raised if a host's sshd answers, but a login fails for its user's key or the host's."""


class UnknownHostKey(LoginRefused):
    """Raised if ssh does not know a host's key, or knows another."""


def ssh_settings(host: str) -> dict[str, str]:
    """Return the settings with which ssh connects to a host, by their names in lower case."""
    words = ["ssh", "-TG", *destination_of(host)]
    output = subprocess.check_output(words, text=True, start_new_session=True)  # spared by Ctrl-C
    pairs = (line.partition(" ") for line in output.splitlines())
    return {name: value for name, _, value in pairs}


def shell_on(host: str, *options: str) -> list[str]:
    """Return the words that run a further word as a shell's line on a host."""
    if host == LOCALHOST:
        return ["sh", "-c"]
    return ["ssh", *_SSH_OPTIONS, *options, *destination_of(host)]


class Login:
    """An open login. Failures raise `RunFailed`.

    Args:
        activate: the user's command that chooses the host's Python.
        needs_gossamer: among several Pythons, prefer one with Gossamer to one with only PyTorch.
        host_folder: that of --host-folder, which may have a Python from an earlier launch.
        options: further ones for ssh.
    """

    def __init__(
        self,
        host: str,
        activate: str | None,
        *options: str,
        needs_gossamer: bool,
        host_folder: str = "~",
    ) -> None:
        self._host = host
        script = python_search.script_for(
            activate, host_folder, is_local=host == LOCALHOST, needs_gossamer=needs_gossamer
        )
        try:
            self._open(options, script)
        except UnknownHostKey:
            if not _ask_about_key(host):
                raise
            self._open(options, script)

    def _open(self, options: tuple[str, ...], script: str) -> None:
        # In its own session ssh survives Ctrl-C, after which the launcher still needs it.
        words = [*shell_on(self._host, *options), SHELL]
        reader, writer = os.pipe()
        self._output = os.fdopen(reader, "rb")
        self._process = Popen(
            words, stdin=PIPE, stdout=writer, stderr=STDOUT, start_new_session=True
        )
        threading.Thread(target=_mark_exit, args=(self._process, writer), daemon=True).start()
        self.exchange(script)
        self._send(_agent_sources() + "\n")

    @property
    def is_open(self) -> bool:
        """True while ssh still runs."""
        return self._process.poll() is None

    def close(self) -> None:
        """End the connection and the agent."""
        with suppress(OSError), self._process:
            self._process.terminate()
        self._output.close()

    def exchange(self, request: str) -> str:
        """Send a text, and return the next marked line of the output."""
        self._send(request)
        output = []
        with suppress(ValueError):  # another thread has closed it
            for line in self._lines():
                before, mark, answer = line.decode(errors="replace").strip().partition(MARK)
                if mark and line.endswith(b"\n"):
                    return answer
                if before:
                    output.append(before)
        code = self._process.wait()
        self.close()
        raise self._failure(code, output)

    def _lines(self) -> Iterator[bytes]:
        for line in self._output:
            yield line.removesuffix(_EXITED)
            if line.endswith(_EXITED):
                return

    def _send(self, text: str) -> None:
        assert self._process.stdin
        with suppress(OSError, ValueError):  # the connection has closed, and its output says why
            self._process.stdin.write(os.fsencode(text))
            self._process.stdin.flush()

    def _failure(self, code: int, output: list[str]) -> RunFailed:
        last_words = _PREAMBLE.sub("", output[-1]) if output else ""
        said = f" ({last_words})" if last_words else ""
        text = _FAILURES.get(code, "the connection has ended{said}")
        is_refused = code == SSH_FAILED and is_refusal(" ".join(output))
        if is_refused:
            text = _REFUSED
        if "Could not resolve hostname" in last_words:
            text = "no SSH connection{said}; --hosts takes known hosts, or an existing hostfile"
        command = shlex.join(word for word in destination_of(self._host) if word != "--")
        message = f"{self._host}: {text.format(said=said, host=command)}"
        if code == SSH_FAILED and "Host key verification failed." in output:
            return UnknownHostKey(message)
        if is_refused:
            return LoginRefused(message)
        if code == python_search.NO_PYTHON:
            return NoPython(message)
        is_lost = code == SSH_FAILED or code < 0  # or `close` has ended it
        return ConnectionLost(message) if is_lost else RunFailed(message)


def _mark_exit(ssh: Popen[bytes], output: int) -> None:
    """Write `_EXITED` after the last output of ssh, and close this end of the pipe.

    The pipe itself may stay open: a jump host's ssh inherits it but not the keepalives, and so
    waits a quarter of an hour on a dead link.
    """
    ssh.wait()
    with suppress(BrokenPipeError):
        os.write(output, _EXITED)
    os.close(output)


class LoginPacer:
    """Keeps repeated logins to a host from causing a ban, once one of them has been refused."""

    def __init__(self, host: str) -> None:
        self._host = host
        self._lock = threading.Lock()
        self._refusal: str | None = None
        self._next_s = 0.0
        self._may_have_master = False

    @contextmanager
    def attempt(self) -> Iterator[None]:
        """Run a block that logs in. Raises `LoginRefused` without trying if that is too soon."""
        with self._lock:
            is_too_soon = time.monotonic() < self._next_s
            if is_too_soon and not self._has_master():
                raise LoginRefused(self._refusal)
            try:
                yield
            except LoginRefused as error:
                self._refusal = str(error)
                self._next_s = time.monotonic() + REFUSED_RETRY_S
                self._may_have_master = "controlpath" in ssh_settings(self._host)
                raise
            self._next_s = 0.0

    def _has_master(self) -> bool:
        """Return whether a `ControlMaster` connection is open, which needs no login."""
        if not self._may_have_master:
            return False
        words = ["ssh", "-Ocheck", *destination_of(self._host)]
        return subprocess.run(words, capture_output=True, check=False).returncode == 0


@cache
def _agent_sources() -> str:
    """Return the sources of the package `host` by their modules' names, as JSON."""
    paths = Path(loader.__file__).parent.glob("[!_]*.py")
    return json.dumps({f"{loader.__package__}.{p.stem}": p.read_text("utf-8") for p in paths})
