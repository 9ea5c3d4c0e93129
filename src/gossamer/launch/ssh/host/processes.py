"""A node's `gossamer start` on its host: how it begins and ends, its state and its output.

The state is in the node's folder, so any later agent finds it: `lock` is held while the command
runs, and `exit` has its exit code. With neither, the node was killed or its host has rebooted.
"""

import json
import os
import signal
import subprocess
import time
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Literal, NotRequired, TypedDict

from gossamer.launch.ssh.host import environment, gpus, ports, tunnel
from gossamer.launch.ssh.host.folders import (
    CODE,
    EXIT,
    FORWARDS,
    HOST_NAME,
    LOCK,
    LOG,
    MEMBER_PORTS,
    OUTCOMES,
    end_launch,
    is_running,
    try_lock,
    write_private,
)

State = Literal[
    "running",
    "killed",  # by a signal or a reboot, or never started; a launcher starts it
    "finished",
    "stopped",  # on request
    "refused",  # for a mistake of the user
    "failed",
    "unreachable",  # only a launcher finds a node so
]
FAILED: tuple[State, ...] = ("refused", "failed")
ENDED: tuple[State, ...] = ("finished", "stopped", *FAILED)

_PID = f"{HOST_NAME}.pid"
_STOPPED_CODE = 130  # higher exit codes mean that a signal has killed the process
_STATES_BY_CODE: dict[int, State] = {0: "finished", 2: "refused", _STOPPED_CODE: "stopped"}
_GOSSAMER = ("-P", "-m", "gossamer")  # after a Python
# Its arguments are the node's folder, the folder to work in, and a command.
_KEEPER = f"""
exec </dev/null 2>&1
trap exit TERM  # a shutdown sends it, and must not look like the end of a drained site
cd "$1" && shift && "$@"
echo $? 1<> "$0/{EXIT}"  # in place, which also works on a full disk
"""
_TAIL_BYTES = 2000
_FIRST_MEMBER_PORT = 7800
_PORTS_PER_SITE = 3  # one of its worker, and two of its syncer


class Command(TypedDict):
    """The settings with which a node starts.

    Args:
        words: those after `gossamer start FILE`.
        site: the name of the node in whose code it runs.
        import_roots: the folders of that code which come first on Python's path.
        gpus: None for the coordinator.
        is_tunnelled: it reaches the coordinator by the tunnel that is stored in its folder.
        module: runs in place of `gossamer start`, with the same arguments.
        keeps_ports: the reserved ports stay with this login, so none is free before a later start.
    """

    words: list[str]
    site: str
    variables: dict[str, str]
    import_roots: list[str]
    gpus: gpus.GpuRequest | None
    is_tunnelled: bool
    module: NotRequired[str]
    keeps_ports: NotRequired[bool]


class News(TypedDict):
    """A node's `state` and `outcome`, and the result of `read_log`."""

    state: State
    outcome: str
    lines: list[str]
    offset: int


def start(folder: Path, command: Command) -> int:
    """Run `gossamer start` detached; return the offset of its output in the log."""
    code = folder.with_name(command["site"]) / CODE
    variables = _variables_of(folder, code, command)
    (folder / "run").mkdir(exist_ok=True)  # a launcher fetches it, also after a very early stop
    program = [*_gossamer_of(folder), "start"]
    if "module" in command:
        program[-2:] = [command["module"]]
    words = ["sh", "-c", _KEEPER, str(folder), str(code), *program]
    words += [str(folder / f"{folder.name}.json"), f"--out={folder / 'run'}"]
    if command["is_tunnelled"]:
        control_port = _tunnel_port()
        bulk_port = _tunnel_port()
        words.append(f"--coordinator=127.0.0.1:{control_port}")
        variables["GOSSAMER_COORDINATOR_BULK"] = f"127.0.0.1:{bulk_port}"
        if not is_running(folder):  # or the ports of another launcher's start would be forgotten
            words += _fix_member_ports(folder)
    variables["GOSSAMER_HOST_RUN"] = str(folder.parent)
    if (folder / FORWARDS).exists():
        variables["GOSSAMER_FORWARDS"] = str(folder / FORWARDS)
    words += command["words"]
    with ExitStack() as stack:
        # A run's keeper holds them alone, as the agent of a vanished laptop can stay for hours.
        reservations = [] if command.get("keeps_ports") else ports.hand_over()
        locks = [stack.enter_context(lock).fileno() for lock in reservations]
        own_lock = try_lock(folder / LOCK)
        if own_lock is None:
            raise OSError(f"{folder} is in use; end its `gossamer start`")
        locks.append(stack.enter_context(own_lock).fileno())
        (folder / EXIT).write_text("\n")  # takes the room for the exit code
        for outdated in (folder / FORWARDS).glob("*.*"):
            outdated.unlink()
        log = stack.enter_context((folder / LOG).open("ab"))
        offset = log.tell()
        keeper = subprocess.Popen(
            words,
            stdout=log,
            pass_fds=locks,
            env=variables,
            start_new_session=True,
        )
        (folder / _PID).write_text(str(keeper.pid))
    if command["is_tunnelled"]:
        run_beside(folder, tunnel.__name__, str(control_port), str(bulk_port))
    end_launch()
    return offset


def _tunnel_port() -> int:
    port = ports.reserve(ports.DEFAULT_PORTS)
    if port is None:
        raise OSError(f"no port from {ports.DEFAULT_PORTS[0]} on is free for the tunnel")
    return port


def _fix_member_ports(folder: Path) -> list[str]:
    """Choose the ports to which `site_tunnels` may lead, and return the options that set them."""
    site = json.loads((folder / f"{folder.name}.json").read_bytes())
    # Peers first dial these ports on their own hosts, where they should find nobody.
    lowest = _FIRST_MEMBER_PORT + _PORTS_PER_SITE * site["worker"]
    first = ports.reserve_consecutive(lowest, 1 + 2 * len(site["syncers"]))
    by_member = {f"worker-{site['worker']}": first}
    for position, index in enumerate(site["syncers"]):
        by_member[f"syncer-{index}"] = first + 1 + 2 * position
    write_private(folder / MEMBER_PORTS, json.dumps(by_member))
    words = [f"--listen=127.0.0.1:{first}"]
    if site["syncers"]:
        words.append(f"--syncer-port={first + 1}")
    return words


def run_beside(folder: Path, module: str, *arguments: str) -> None:
    """Run a module that serves a node, in a session of its own, so that it outlasts a signal."""
    words = [environment.python_of(folder), "-P", "-m", module, str(folder), *arguments]
    with (folder / LOG).open("ab") as log:
        subprocess.Popen(
            words, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
        )


def run_module(folder: Path, import_roots: list[str], words: list[str]) -> None:
    """Run a module of a site's Gossamer in the site's folder. Raises `OSError` if it fails."""
    command = Command(
        words=words,
        site=folder.name,
        variables={},
        import_roots=import_roots,
        gpus=None,
        is_tunnelled=False,
    )
    done = subprocess.run(
        [environment.python_of(folder), "-P", "-m", *words],
        cwd=folder,
        env=_variables_of(folder, folder / CODE, command),
        input="",
        capture_output=True,
        text=True,
        check=False,
    )
    if done.returncode:
        last_line = done.stderr.strip().rpartition("\n")[2]
        raise OSError(last_line or f"{words[0]} has exited with {done.returncode}")


def _gossamer_of(folder: Path) -> list[str]:
    return [environment.python_of(folder), *_GOSSAMER]


def _variables_of(folder: Path, code: Path, command: Command) -> dict[str, str]:
    variables = os.environ | command["variables"]
    own = environment.variables_of(folder, code, command["import_roots"])
    if "PYTHONPATH" in own and variables.get("PYTHONPATH"):
        own["PYTHONPATH"] += os.pathsep + variables["PYTHONPATH"]
    if command["gpus"] is not None:
        own |= gpus.take(folder, command["gpus"])
    return variables | own


def state(folder: Path) -> State:
    """Return the state of a node."""
    return "running" if is_running(folder) else last_end(folder)


def last_end(folder: Path) -> State:
    """Return the state of a node that does not run."""
    try:
        code = int((folder / EXIT).read_text().partition("\n")[0])
    except FileNotFoundError, ValueError:
        return "killed"
    if code > _STOPPED_CODE:
        return "killed"
    return _STATES_BY_CODE.get(code, "failed")


def ended_ago_s(folder: Path) -> float:
    """Return the time since a node's end, or its last output if it was killed; 0 if it runs."""
    if is_running(folder):
        return 0.0
    ended_s = max((folder / name).stat().st_mtime for name in (EXIT, LOG))
    return max(0.0, time.time() - ended_s)


def outcome(folder: Path) -> str:
    """Return the line of `gossamer.cluster.outcome` that a node's main process has left, if any."""
    text = "".join(path.read_text("utf-8", "replace") for path in folder.glob(OUTCOMES))
    return text.strip().partition("\n")[0].strip()


def read_log(folder: Path, offset: int | None) -> tuple[list[str], int]:
    """Return whole lines of the log from an offset, or its last ones, and the next offset."""
    with (folder / LOG).open("a+b") as log:
        if offset is None:
            log.seek(max(0, log.tell() - _TAIL_BYTES))
            if log.tell() > 0:
                log.readline()  # the rest of a line
            offset = log.tell()
        log.seek(offset)
        lines = [line for line in log if line.endswith(b"\n")]
    texts = [line[:-1].decode(errors="replace") for line in lines]
    return texts, offset + sum(map(len, lines))


def news(folder: Path, offset: int | None) -> News:
    """Return all that a console follows, in one request: each costs the host CPU time."""
    now = state(folder)  # first, so that a node that has ended has no further lines
    lines, offset = read_log(folder, offset)
    return News(state=now, outcome=outcome(folder), lines=lines, offset=offset)


def send_signal(folder: Path, number: int, spares_ended: bool = False) -> None:
    """Signal `gossamer start`, unless `spares_ended` and its program has seen the run's end."""
    if state(folder) != "running":
        return
    outcomes = (path.read_bytes().strip() for path in folder.glob("run/*/worker-*.outcome"))
    if spares_ended and any(outcomes):
        return
    with suppress(OSError):  # it has just ended
        os.killpg(int((folder / _PID).read_text()), number)
        (folder / EXIT).write_text(str(_STOPPED_CODE))  # or a launcher would restart it


def kill(folder: Path) -> None:
    """End a node at once, as a reboot would."""
    if is_running(folder):
        with suppress(OSError):  # it has just ended
            os.killpg(int((folder / _PID).read_text()), signal.SIGKILL)


def ask(folder: Path, command: str, *arguments: str) -> dict[str, Any]:
    """Return the JSON output of a command for the coordinator, such as `stop`; empty: it failed."""
    words = [*_gossamer_of(folder), command, str(folder / "run"), *arguments, "--json"]
    done = subprocess.run(words, input=b"", capture_output=True, check=False)
    if done.returncode != 0:
        return {}
    return dict(json.loads(done.stdout))
