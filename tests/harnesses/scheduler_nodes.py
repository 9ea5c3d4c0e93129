"""Named nodes for a real scheduler on one machine, in namespaces that end with the check."""

import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from gossamer.testing.namespaces import HUB_ADDRESS, Hosts, missing, shaped_hosts

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
PROGRAM = Path(__file__).resolve().with_name("scheduled_site.py")
TIMEOUT_S = 600.0
_ISOLATED = "CHECK_IS_ISOLATED"


class Failed(Exception):
    """Raised if a check fails."""


def require(is_so: object, what: str) -> None:
    if not is_so:
        raise Failed(what)
    print(time.strftime("%T"), what, flush=True)


def wait_until(is_so: Callable[[], object], what: str) -> None:
    due = time.monotonic() + TIMEOUT_S
    while not (found := is_so()) and time.monotonic() < due:
        time.sleep(1)
    require(found, what)


def call(*command: str | Path) -> str:
    """Return the output of a command that must succeed."""
    return subprocess.check_output(command, text=True).strip()


def text_of(file: str | Path) -> str:
    """Return the text of a log that may not exist yet."""
    return Path(file).read_text(errors="replace") if Path(file).exists() else ""


def isolate(*programs: str) -> None:
    """Run this script again with its own network, mounts and process ids, so nothing outlives it.

    Args:
        programs: those that it needs.
    """
    if _ISOLATED in os.environ:
        call("mount", "-t", "tmpfs", "tmpfs", "/run")
        return
    if lacking := [name for name in programs if not shutil.which(name)]:
        sys.exit(f"needs {', '.join(lacking)}, which `make sites` installs")
    if reason := missing():
        sys.exit(reason)
    kept = {name: value for name, value in os.environ.items() if "proxy" not in name.lower()}
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    unshare = ["unshare", "--net", "--uts", "--pid", "--mount-proc", "--kill-child"]
    init = ["bash", "-c", '"$@"; exit', "init"]  # reaps the daemons' orphans
    variables = {**kept, _ISOLATED: "1", "PATH": path, "OMP_NUM_THREADS": "1"}
    os.execvpe("unshare", [*unshare, *init, sys.executable, *sys.argv], variables)


class Nodes:
    """Hosts with a name and an address each. This process is on a further one, `login`."""

    def __init__(self, hosts: Hosts, names: Sequence[str]) -> None:
        self._namespaces = {n.partition(".")[0]: hosts.name(i) for i, n in enumerate(names)}
        lines = [f"{hosts.address(i)} {n} {n.partition('.')[0]}" for i, n in enumerate(names)]
        login = HUB_ADDRESS.replace(".254", ".253")
        Path("hosts").write_text("\n".join(["127.0.0.1 localhost", f"{login} login", *lines, ""]))
        for command in (
            "mount --bind hosts /etc/hosts",
            "hostname login",
            f"ip link add eth0 type veth peer name login netns {hosts.hub_name}",
            f"ip -n {hosts.hub_name} link set login master br0 up",
            f"ip addr add {login}/24 dev eth0",
            "ip link set eth0 up",
            "ip link set lo up",
        ):
            call(*command.split())

    def on(self, name: str) -> list[str]:
        """Return the command prefix to run something on a node."""
        enter = ["nsenter", f"--net=/run/netns/{self._namespaces[name]}", "unshare", "--uts"]
        return [*enter, "sh", "-c", 'hostname "$0" && exec "$@"', name]


def background(name: str, *command: str) -> subprocess.Popen[bytes]:
    """Start a command whose output goes to NAME.log."""
    with Path(f"{name}.log").open("ab") as log:
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)


@contextmanager
def named_nodes(names: Sequence[str]) -> Iterator[Nodes]:
    """Yield nodes, after `isolate`. They share a new working directory, which a failure keeps."""
    folder = tempfile.mkdtemp(prefix="scheduler-")
    os.chdir(folder)
    print(f"logs are in {folder}", flush=True)
    with shaped_hosts(len(names), mbit=1000, mtu=1500) as hosts:
        yield Nodes(hosts, names)
    shutil.rmtree(folder, ignore_errors=True)


def run_cases(cases: Mapping[str, Callable[[], None]], chosen: Sequence[str]) -> None:
    """Run the chosen cases, or all, each in its own folder. Exits with 1 at the first failure."""
    if unknown := set(chosen) - set(cases):
        sys.exit(f"no case {', '.join(sorted(unknown))}; choose from {', '.join(cases)}")
    top = Path.cwd()
    for name in chosen or cases:
        print(f"--- {name}", flush=True)
        (top / name).mkdir()
        os.chdir(top / name)
        shutil.copy(PROGRAM, "train.py")
        try:
            cases[name]()
        except Failed as error:
            sys.exit(f"FAILED: {error}; see {Path.cwd()}")


def steps_of(site: int) -> list[list[int]]:
    """Return the steps that a site of `PROGRAM` has taken, for each time that it has joined."""
    starts = text_of(f"steps-{site}").split("joined")[1:]
    return [[int(step) for step in start.split()] for start in starts]


def trains(site: int, start: int = 0) -> bool:
    """Return whether a site of `PROGRAM` has trained some rounds, after this start or a later."""
    return any(len(steps) >= 12 for steps in steps_of(site)[start:])


def require_one_model() -> None:
    """Check that two sites of `PROGRAM` have ended with the same weights, and have learned."""
    first, second = (text_of(f"model-{site}").split() for site in range(2))
    require(first and first == second, f"the sites end with one model: {first}, {second}")
    require(float(first[1]) < 0.01, "it has found the weights that made the data")
