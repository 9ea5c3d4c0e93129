"""A site's tunnel: an `ssh` with the run's key, which forwards one port to the coordinator's.

As a program, this module keeps two such tunnels open until the site ends; it needs no launcher.
One carries the large payloads, so that heartbeats and other small messages never wait behind them.
"""

import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from pathlib import Path
from typing import TypedDict

from gossamer.launch.ssh.host.folders import LOCK, wait_for_lock, write_private

IDLE_COMMAND = "idle"  # see `authorized_keys`
RETRY_S = 2.0
REFUSED_RETRY_S = 320.0  # of each tunnel: five refused logins in ten minutes often lead to a ban
_REFUSALS = ("Permission denied", "authentication failures", "Host key verification failed")
_TRIAL_S = 30.0
_QUIET = "ERROR"  # a log level of ssh
_ROUTE = "tunnel.json"
_KEY = "tunnel-key"
_KNOWN_HOSTS = "tunnel-known-hosts"
_ALIAS = "first-host"  # in a file of known hosts, which has only one
# The names of files are relative, as ssh gives spaces, `%` and `$` in paths a meaning.
_SSH_OPTIONS = (
    f"-F{os.devnull}",
    "-oBatchMode=yes",
    "-oConnectTimeout=10",
    "-oServerAliveInterval=5",
    "-oExitOnForwardFailure=yes",
    f"-oIdentityFile={_KEY}",
    "-oIdentitiesOnly=yes",
    "-oIdentityAgent=none",
    "-oStrictHostKeyChecking=yes",
    f"-oHostKeyAlias={_ALIAS}",
    f"-oGlobalKnownHostsFile={os.devnull}",
)


class SshLogin(TypedDict):
    """A login at a host's sshd, and that sshd's public keys."""

    user: str
    host: str
    ssh_port: int
    host_keys: list[str]


class Route(SshLogin):
    """The login at the first host, and the coordinator's port."""

    port: int


def is_refusal(said: str) -> bool:
    """Return whether the output of ssh tells of a login that would be refused again."""
    return any(words in said for words in _REFUSALS)


def store(folder: Path, route: Route, key: str) -> None:
    """Write what the tunnel needs into a site's folder; `key` is the run's private one."""
    write_private(folder / _KEY, key)
    store_host_keys(folder / _KNOWN_HOSTS, route)
    write_private(folder / _ROUTE, json.dumps(route))


def store_host_keys(path: Path, login: SshLogin) -> None:
    """Write the file of known hosts for a login."""
    write_private(path, "".join(f"{_ALIAS} {key}\n" for key in login["host_keys"]))


def failure_of(route: Route, key: str) -> str | None:
    """Try the way to the coordinator's port once; return why it fails, or None."""
    with tempfile.TemporaryDirectory() as folder:
        store(Path(folder), route, key)
        words = _ssh(route, _KNOWN_HOSTS, f"-W127.0.0.1:{route['port']}")
        try:
            done = subprocess.run(
                words, cwd=folder, input=b"", capture_output=True, timeout=_TRIAL_S, check=False
            )
        except subprocess.TimeoutExpired:
            return "no answer"
        except FileNotFoundError:
            return "this host has no `ssh`"
    return last_line(done.stderr) if done.returncode else None


def is_passable(folder: Path) -> bool:
    """Return whether the route and the key in a site's folder lead to the coordinator's port."""
    route = json.loads((folder / _ROUTE).read_bytes())
    return failure_of(route, (folder / _KEY).read_text("ascii")) is None


def remove_key(folder: Path) -> None:
    """Remove the run's private key from a site's folder, if it is there."""
    (folder / _KEY).unlink(missing_ok=True)


def forwarding(
    login: SshLogin, ports: dict[int, int], known_hosts: str, *, log_level: str = _QUIET
) -> list[str]:
    """Return the command that forwards local ports to a host's, from a site's folder."""
    options = [f"-L127.0.0.1:{local}:127.0.0.1:{remote}" for local, remote in ports.items()]
    # Without a session, as with -N, OpenSSH leaves Nagle's algorithm on, which delays each message
    # by up to a round trip. This session does nothing, and lasts while its input is open.
    return [*_ssh(login, known_hosts, *options, log_level=log_level), IDLE_COMMAND]


def _ssh(login: SshLogin, known_hosts: str, *options: str, log_level: str = _QUIET) -> list[str]:
    destination = [f"-l{login['user']}", f"-p{login['ssh_port']}", "--", login["host"]]
    settings = [f"-oUserKnownHostsFile={known_hosts}", f"-oLogLevel={log_level}"]
    return ["ssh", *_SSH_OPTIONS, *settings, *options, *destination]


def last_line(output: bytes) -> str:
    """Return why ssh has ended, given its output."""
    return output.decode(errors="replace").strip().rpartition("\n")[2] or "ssh has ended"


def _keep_open(folder: Path, local_port: int, name: str) -> None:
    route = json.loads((folder / _ROUTE).read_bytes())
    words = forwarding(route, {local_port: route["port"]}, _KNOWN_HOSTS)
    open_input, _ = os.pipe()
    told = None
    while True:
        began_s = time.monotonic()
        done = subprocess.run(words, cwd=folder, stdin=open_input, capture_output=True, check=False)
        was_open = time.monotonic() - began_s > _TRIAL_S
        said = last_line(done.stderr)
        pause_s = REFUSED_RETRY_S if is_refusal(said) else RETRY_S
        if was_open or said != told:
            line = f"the {name} to the first host is down ({said}); trying every {pause_s:.0f} s"
            print(f"warning: {line}", flush=True)
            told = said
        time.sleep(pause_s)


def _main(folder: Path, control_port: int, bulk_port: int) -> None:
    for port, name in (control_port, "tunnel"), (bulk_port, "second tunnel"):
        threading.Thread(target=_keep_open, args=[folder, port, name], daemon=True).start()
    wait_for_lock(folder / LOCK).close()
    os.killpg(os.getpid(), signal.SIGKILL)  # this process leads a group of itself and its ssh


if __name__ == "__main__":
    _main(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]))
