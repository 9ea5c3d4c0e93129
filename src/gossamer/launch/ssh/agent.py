"""The launcher's counterpart on a host, which answers JSON requests until the connection closes.

A node's state is in its folder, so any later agent finds it: `lock` is held while `gossamer start`
runs, and `exit` has its exit code. With neither, the node was killed or its host has rebooted.
"""

import fcntl
import json
import os
import re
import shutil
import socket
import sys
from contextlib import suppress
from pathlib import Path
from subprocess import Popen, run
from typing import IO, Any

from gossamer.cluster.outcome import read_outcome
from gossamer.utils.files import write_atomically

MARK = "@gossamer@"  # precedes each answer, as a login shell may print anything
ROOT, LOG = "gossamer-runs", "console.log"  # in the home folder; in a node's
_GOSSAMER = (sys.executable, "-P", "-m", "gossamer")
# A shutdown sends SIGTERM, and must not look like the end of a drained site.
_KEEPER = 'exec </dev/null 2>&1; trap exit TERM; cd "$0/$1" && shift && "$@"; echo $? > "$0/exit"'
_HOST = socket.gethostname()  # in file names, as hosts may share their home
STOPPED = 130  # the exit code after a stop; higher ones mean that a signal has killed the process
_TAIL_BYTES = 2000


def main() -> None:
    """Answer the requests on stdin: each has a method of `Agent`, a folder and arguments."""
    agent = Agent()
    for line in sys.stdin:
        method, folder, *arguments = json.loads(line)
        agent.folder = agent.root / folder
        try:
            answer = {"value": getattr(agent, method)(*arguments)}
        except OSError as error:
            answer = {"error": str(error)}
        print(f"{MARK}{json.dumps(answer)}", flush=True)


def _try_lock(path: Path) -> IO[bytes] | None:
    with suppress(BlockingIOError):
        fcntl.flock(file := path.open("ab"), fcntl.LOCK_EX | fcntl.LOCK_NB)
        return file
    return None


class Agent:
    """The operations on one node's folder and processes."""

    root = folder = Path.home() / ROOT
    _listener: socket.socket | None = None
    _port_lock: IO[bytes] | None = None  # keeps other launches away while the coordinator loads

    def describe(self) -> dict[str, Any]:
        """Return this host's paths and name, and both ends of the SSH connection."""
        ends = os.environ.get("SSH_CONNECTION", "").split()[::2]
        return {"root": str(self.root), "rsync": shutil.which("rsync"), "name": _HOST, "ends": ends}

    def listen(self, ports: list[int]) -> int | None:
        """Return the first free port, and listen there until `start`."""
        self.root.mkdir(mode=0o700, exist_ok=True)
        family = socket.AF_INET6 if (dual := socket.has_dualstack_ipv6()) else socket.AF_INET
        for port in ports:
            if lock := _try_lock(self.root / f".{_HOST}-{port}.lock"):
                with suppress(OSError):
                    listener = socket.create_server(("", port), family=family, dualstack_ipv6=dual)
                    listener.listen(socket.SOMAXCONN)  # as each host's `dial` stays in the queue
                    self._listener, self._port_lock = listener, lock
                    return port
        return None

    def dial(self, host: str, port: int) -> bool:
        """Return whether this host can connect to an address."""
        with suppress(OSError, UnicodeError), socket.create_connection((host, port), timeout=5):
            return True
        return False

    def prepare(self, site_file: str, files: list[str]) -> list[str]:
        """Store the site file, and remove code that is not in `files`; return other runs' code."""
        code, listing = self.folder / "code", self.folder / "copied.json"
        self.root.mkdir(mode=0o700, exist_ok=True)
        copies = sorted(self.folder.parents[1].glob("*/site-*/code"), key=os.path.getctime)
        code.mkdir(parents=True, exist_ok=True)
        write_atomically(self.folder / f"{self.folder.name}.json", site_file, is_private=True)
        copied = json.loads(listing.read_bytes()) if listing.exists() else []
        for name in {"../exit", *copied}.difference(files):
            with suppress(FileNotFoundError, IsADirectoryError):  # a folder may have outputs by now
                (code / name).unlink()
        write_atomically(listing, json.dumps(files))
        return [os.path.relpath(c, code) for c in copies if self.folder.parent not in c.parents]

    def outputs(self) -> list[str]:
        """Return the files that the program has written, without a Trainer's checkpoints."""
        code, listing = self.folder / "code", self.folder / "copied.json"
        copied, since_s = set(json.loads(listing.read_bytes())), listing.stat().st_mtime
        names = (str(path.relative_to(code)) for path in code.rglob("*") if path.is_file())
        written = (n for n in names if n not in copied or (code / n).stat().st_mtime > since_s)
        return [name for name in written if not re.search(r"(__pycache__|checkpoint-\d+)/", name)]

    def start(self, words: list[str], site: str, env: dict[str, str], gpus: list[int]) -> int:
        """Run `gossamer start` detached, in the code of `site`; return its offset in the log."""
        folder, env = self.folder, os.environ | env
        if gpus:  # the first index, and the end
            visible = env.get("CUDA_VISIBLE_DEVICES")
            devices = range(gpus[1]) if visible is None else visible.split(",")
            env["CUDA_VISIBLE_DEVICES"] = ",".join(map(str, devices[slice(*gpus)]))
            env["PET_NPROC_PER_NODE"] = str(gpus[1] - gpus[0] or 1)  # torchrun's default
        if self._listener:
            self._listener.close()
        if not (lock := _try_lock(folder / "lock")):
            raise OSError(f"{folder} is in use; end its `gossamer start`")
        start = [*_GOSSAMER, "start", f"{folder / folder.name}.json", f"--out={folder / 'run'}"]
        words = ["sh", "-c", _KEEPER, str(folder), f"../{site}/code", *start, *words]
        with lock, (folder / LOG).open("ab") as log:
            offset = log.tell()
            held = [file.fileno() for file in (lock, self._port_lock) if file]
            keeper = Popen(words, stdout=log, pass_fds=held, env=env, start_new_session=True)
            (folder / f"{_HOST}.pid").write_text(str(keeper.pid))
        self._port_lock = None  # the agent of a laptop that has vanished may stay for hours
        return offset

    def state(self) -> int | str:
        """Return "running", "killed" (or never started), or the exit code of `gossamer start`."""
        with suppress(FileNotFoundError, ValueError):
            if not (lock := _try_lock(self.folder / "lock")):
                return "running"
            lock.close()
            if (code := int((self.folder / "exit").read_text())) <= STOPPED:
                return code
        return "killed"

    def read(self, offset: int | None) -> tuple[list[str], int]:
        """Return whole lines of the log from an offset, or its last ones, and the next offset."""
        with (self.folder / LOG).open("a+b") as log:
            log.seek(max(0, log.tell() - _TAIL_BYTES) if offset is None else offset)
            if offset is None and log.tell():
                log.readline()
            offset = log.tell()
            lines = [line for line in log if line.endswith(b"\n")]
        return [line[:-1].decode(errors="replace") for line in lines], offset + sum(map(len, lines))

    def signal(self, number: int, spares_ended: bool = False) -> None:
        """Signal `gossamer start`, unless `spares_ended` and its program has seen the run's end."""
        has_ended = any(map(read_outcome, self.folder.glob("run/*/worker-*.outcome")))
        if self.state() == "running" and not (spares_ended and has_ended):
            with suppress(OSError):  # it has just ended
                os.killpg(int((self.folder / f"{_HOST}.pid").read_text()), number)
                (self.folder / "exit").write_text(str(STOPPED))  # or a launcher would restart it

    def ask(self, command: str, *arguments: str) -> Any:
        """Return the JSON output of a command for the coordinator, such as `stop`, or None."""
        words = [*_GOSSAMER, command, str(self.folder / "run"), *arguments, "--json"]
        done = run(words, input=b"", capture_output=True, check=False)
        return None if done.returncode else json.loads(done.stdout)
