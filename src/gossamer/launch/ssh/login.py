"""A login to a host by the system's ssh, with an agent at its other end."""

import os
import shlex
import sys
from contextlib import suppress
from subprocess import PIPE, STDOUT, Popen

from gossamer import __version__
from gossamer.errors import RunFailed
from gossamer.launch.ssh.host.agent import MARK

LOCALHOST = "localhost"
_SSH_OPTIONS = (
    "-T",
    "-oBatchMode=yes",
    "-oConnectTimeout=15",
    "-oServerAliveInterval=10",
    "-oRemoteCommand=none",
    "-oExitOnForwardFailure=no",
)
# Any login shell can run this line. The user's text follows on stdin.
_SHELL = "sh -c 'command -v bash >/dev/null && exec bash; exec sh'"
_SCRIPT = """{{
cd
eval {activate} </dev/null || exit 97
command -v rsync || exit 96
for python in {pythons}; do
  release=$("$python" -Pc 'import gossamer; print(gossamer.__version__)' 2>/dev/null) || continue
  echo "{mark}$release"
  exec "$python" -Pc 'from gossamer.launch.ssh.host.agent import main; main()'
done
exit 98
}}
"""
_ACTIVATE = "name its environment, as in --activate '. ~/venv/bin/activate'"
_FAILURES = {  # by exit code
    96: "rsync is missing; install it there",
    97: "--activate has failed{said}; it must work in the home folder, without ~/.bashrc",
    98: f"no Python with Gossamer is found; install Gossamer {__version__} there, or {_ACTIVATE}",
    255: "no SSH connection{said}; `ssh {host}` must log in without a question",
}


def shell_on(host: str, *options: str) -> list[str]:
    """Return the words that run a further word as a shell's line on a host."""
    if host == LOCALHOST:
        return ["sh", "-c"]
    return ["ssh", *_SSH_OPTIONS, *options, "--", host]


class Login:
    """An open login. Failures raise `RunFailed`.

    Args:
        activate: the user's command that chooses the host's Python.
        options: further ones for ssh.
    """

    def __init__(self, host: str, activate: str | None, *options: str) -> None:
        self._host = host
        # In its own session ssh survives Ctrl-C, after which the launcher still needs it.
        words = [*shell_on(host, *options), _SHELL]
        self._process = Popen(words, stdin=PIPE, stdout=PIPE, stderr=STDOUT, start_new_session=True)
        script = _SCRIPT.format(
            activate=shlex.quote(activate or ":"),
            pythons=shlex.join(_pythons(host, activate)),
            mark=MARK,
        )
        release = self.exchange(script)
        if release != __version__:
            self.close()
            problem = f"{host}: has Gossamer {release}, and this machine {__version__}"
            raise RunFailed(f"{problem}; install the same release there, or {_ACTIVATE}")

    @property
    def is_open(self) -> bool:
        """Whether ssh still runs."""
        return self._process.poll() is None

    def close(self) -> None:
        """End the connection and the agent."""
        with suppress(OSError), self._process:
            self._process.terminate()

    def exchange(self, request: str) -> str:
        """Send a text, and return the next marked line of the output."""
        process = self._process
        assert process.stdin and process.stdout
        with suppress(OSError, ValueError):  # the connection has closed, and its output says why
            process.stdin.write(os.fsencode(request))
            process.stdin.flush()
        last_words = ""
        with suppress(ValueError):  # another thread has closed it
            for line in process.stdout:
                before, mark, answer = line.decode(errors="replace").strip().partition(MARK)
                if mark and line.endswith(b"\n"):
                    return answer
                last_words = before or last_words
        raise self._failure(process.wait(), last_words)

    def _failure(self, code: int, last_words: str) -> RunFailed:
        said = f" ({last_words})" if last_words else ""
        text = _FAILURES.get(code, "the connection has ended{said}")
        return RunFailed(f"{self._host}: {text.format(said=said, host=shlex.quote(self._host))}")


def _pythons(host: str, activate: str | None) -> list[str]:
    """Return the Pythons to try on a host; one in a lab may have this machine's."""
    if activate:
        return ["python3", "python"]
    if host == LOCALHOST:
        return [sys.executable]
    return ["python3", sys.executable]
