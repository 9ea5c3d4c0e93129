"""The launcher's connection to one `gossamer start` on a host, by the system's ssh and rsync."""

import json
import os
import shlex
import sys
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from multiprocessing.pool import ThreadPool
from pathlib import Path
from subprocess import PIPE, STDOUT, Popen, run
from typing import Any

from gossamer import __version__
from gossamer.cluster.outcome import LAUNCHED_VARIABLE
from gossamer.errors import RunFailed
from gossamer.launch.ssh.agent import MARK
from gossamer.launch.ssh.record import HostsRecord
from gossamer.notices import DETAIL_CODES_VARIABLE, hides_details

_End = Path | str  # of a copy: a folder on this machine, or the name of one in a node's folder
LOCALHOST = "localhost"
_SSH = "ssh -T -oBatchMode=yes -oConnectTimeout=15 -oServerAliveInterval=10 -oRemoteCommand=none"
_LOGINS_MAX = 8  # at a time: by default the sshd of a jump host drops those beyond ten
_ROUTINE = """site_starts stopping waits_for_coordinator coordinator_connected setting_overridden
model_delivered"""  # the notices of `gossamer start` that a launcher's user does not need
# Any login shell can run this line. The user's text follows on stdin.
_SHELL = "sh -c 'command -v bash >/dev/null && exec bash; exec sh'"
_SCRIPT = """{{ cd; eval {} </dev/null || exit 97; command -v rsync || exit 96
for python in {}; do
  release=$("$python" -Pc 'import gossamer; print(gossamer.__version__)' 2>/dev/null) || continue
  echo "{}$release"; exec "$python" -Pc 'from gossamer.launch.ssh.agent import main; main()'
done; exit 98; }}
"""
_ACTIVATE = "name its environment, as in --activate '. ~/venv/bin/activate'"
_FAILURES = {  # by exit code
    96: "rsync is missing; install it there",
    97: "--activate has failed{said}; it must work in the home folder, without ~/.bashrc",
    98: f"no Python with Gossamer is found; install Gossamer {__version__} there, or {_ACTIVATE}",
    255: "no SSH connection{said}; `ssh {host}` must log in without a question",
}


class Node:
    """The coordinator (`index` None) or a site of a run. Failures raise `RunFailed`."""

    def __init__(self, record: HostsRecord, host: str, index: int | None) -> None:
        self.record, self.host, self.index = record, host, index
        self.name = "coordinator" if index is None else f"site-{index}"
        is_repeated = [name for name, _ in record.hosts].count(host) > 1
        self.label = f"{host}/{self.name}" if is_repeated or index is None else host
        self.about: dict[str, Any] = {}  # see `Agent.describe`
        self.offset: int | None = None  # of the next line in its log
        self._process: Popen[bytes] | None = None
        self._lock = threading.Lock()

    @property
    def is_connected(self) -> bool:
        """Return whether the connection is open."""
        return self._process is not None and self._process.poll() is None

    def _shell(self, *options: str) -> list[str]:
        ssh = [*_SSH.split(), "-oExitOnForwardFailure=no", *options, "--", self.host]
        return ["sh", "-c"] if self.host == LOCALHOST else ssh

    def connect(self, *options: str) -> None:
        """Log in with further `options` of ssh, check the release, and start the agent."""
        self.close()
        defaults = [sys.executable] if self.host == LOCALHOST else ["python3", sys.executable]
        pythons = "python3 python" if self.record.activate else shlex.join(defaults)
        script = _SCRIPT.format(shlex.quote(self.record.activate or ":"), pythons, MARK)
        # In its own session ssh survives Ctrl-C, after which the launcher still needs it.
        words = [*self._shell(*options), _SHELL]
        self._process = Popen(words, stdin=PIPE, stdout=PIPE, stderr=STDOUT, start_new_session=True)
        if (release := self._exchange(script)) != __version__:
            self.close()
            problem = f"{self.host}: has Gossamer {release}, and this machine {__version__}"
            raise RunFailed(f"{problem}; install the same release there, or {_ACTIVATE}")
        self.about = self.call("describe")

    def close(self) -> None:
        """End the connection and the agent; `gossamer start` goes on."""
        if self._process is not None:
            with suppress(OSError), self._process:
                self._process.terminate()

    def _exchange(self, request: str) -> str:
        process, said = self._process, ""
        assert process and process.stdin and process.stdout
        with suppress(OSError, ValueError):  # the connection has closed, and its output says why
            process.stdin.write(os.fsencode(request))
            process.stdin.flush()
        with suppress(ValueError):
            for line in process.stdout:
                before, mark, answer = line.decode(errors="replace").strip().partition(MARK)
                if mark and line.endswith(b"\n"):
                    return answer
                said = f" ({before})" if before else said
        failure = _FAILURES.get(process.wait(), "the connection has ended{said}")
        raise RunFailed(f"{self.host}: {failure.format(said=said, host=shlex.quote(self.host))}")

    def call(self, method: str, *arguments: object) -> Any:
        """Return the result of a method of the host's `Agent`."""
        request = json.dumps([method, f"{self.record.remote}/{self.name}", *arguments])
        with self._lock:
            answer = json.loads(self._exchange(request + "\n"))
        if "error" in answer:
            raise RunFailed(f"{self.host}: {answer['error']}")
        return answer["value"]

    def copy(self, source: _End, target: _End, *flags: str, files: Sequence[str] = ()) -> None:
        """Copy a folder, or its `files`."""
        folder = shlex.quote(f"{self.about['root']}/{self.record.remote}/{self.name}")
        remote = shlex.quote(f"echo {MARK}; cd {folder} && {shlex.quote(self.about['rsync'])} ")
        # rsync fails if a login shell prints anything, so all output up to the mark is dropped.
        skip = f"while read -r line; do case $line in *{MARK}) exec cat;; esac; done"
        shell = f'shift 2; {shlex.join(self._shell())} {remote}"$*" | {skip}'
        words = ["rsync", "-lptH", "--blocking-io", "--rsh=sh -c 'eval \"$GOSSAMER_RSH\"' sh"]
        words += [*flags, "--from0", "--files-from=-"] if files else [*flags, "-r"]
        words += [f"_:{e}/" if isinstance(e, str) else f"{e.absolute()}/" for e in (source, target)]
        names = b"".join(os.fsencode(f"./{name}\0") for name in files)
        env = os.environ | {"GOSSAMER_RSH": shell}
        done = run(words, input=names, env=env, capture_output=True, check=False)
        if done.returncode not in (0, 24):  # 24: a file has vanished meanwhile
            said = " ".join(done.stderr.decode(errors="replace").splitlines()[-6:])
            raise RunFailed(f"{self.host}: copying has failed: {said}")

    def start(self) -> None:
        """Run `gossamer start` on the host."""
        record, gpus = self.record, []
        words = [f"./{record.recipe}"] if record.recipe else []
        words += [] if hides_details() else ["--verbose"]
        if self.index is None:
            words += [f"--metrics={record.metrics}"] if record.metrics else []
        else:
            words.append(f"--name={self.name if self.label.isdigit() else self.label[-64:]}")
            if record.loopback and self.host == record.hosts[0][0]:
                words.append(f"--coordinator={record.loopback}")
            words += ["--attach", "--", *record.words] if record.attach else ["--", *record.words]
            so_far = record.hosts[: record.indices.index(self.index) + 1]
            slots = [n if record.gpus is None else record.gpus for h, n in so_far if h == self.host]
            first = sum(filter(None, slots[:-1]))
            gpus = [] if slots[-1] is None else [first, first + slots[-1]]
        site = f"site-{record.indices[0]}" if self.index is None else self.name
        env = {name: os.environ[name] for name in record.env} | {LAUNCHED_VARIABLE: os.devnull}
        env[DETAIL_CODES_VARIABLE] = _ROUTINE if hides_details() else ""
        self.offset = self.call("start", words, site, env, gpus)


def nodes_of(record: HostsRecord) -> list[Node]:
    """Return the coordinator, and after it the sites."""
    sites = zip(record.hosts, record.indices, strict=True)
    return [Node(record, record.hosts[0][0], None), *(Node(record, h, i) for (h, _), i in sites)]


def failures_of(action: Callable[[Node], object], nodes: list[Node]) -> list[str]:
    """Do something for all nodes side by side, and return the distinct error messages."""

    def attempt(node: Node) -> str:
        try:
            action(node)
        except RunFailed as error:
            return str(error)
        return ""

    with ThreadPool(_LOGINS_MAX) as pool:
        return list(dict.fromkeys(filter(None, pool.map(attempt, nodes))))
