"""Systems that end a round in turn: for `pause.py`, `long_lines.py` and `predicted_rounds.py`.

A contender's processes start once and stay alive. While one exchanges the others are idle, as
their connections would be during training, and a drift of the machine's speed reaches all alike.
"""

import itertools
import json
import math
import os
import select
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path

import contender_worker
from contender_worker import TIMEOUT_S, Place, Setup

from gossamer.cluster.net.certs import issue

Figures = dict[str, float]

NAMES = """
    gossamer     `gm.join` with `diloco`
    a codec      the same with that codec, such as int4 or topk:0.01
    unguarded    the same with update_guard=false
    tls          the same with certificates
    one-port     the same with certificates, and without a data port of its own
    checkpoint   the same with a checkpoint in each round
    before       the same in the interpreter --before, which has another version of Gossamer
    gossip       `gm.join` with `gasloc`, for two workers
    plain:N      the bytes alone, over N TCP connections, for two workers
    gloo         subtraction, `all_reduce` and a Nesterov step: no checks and no fault tolerance
    pccl:N       the same with PCCL, a pool of N connections and N concurrent all-reduces, in the
                 interpreter --pccl, which has pypccl and torch
"""
_VARIANTS: dict[str, dict[str, object]] = {
    "gossamer": {},
    "before": {},
    "unguarded": {"settings": {"update_guard": False}},
    "tls": {"has_tls": True},
    "one-port": {"has_tls": True, "has_one_port": True},
    "checkpoint": {"has_checkpoints": True},
    "gossip": {"method": "gasloc"},
    "gloo": {"system": "gloo"},
    "torchft": {"system": "torchft"},
}
_ROUNDS = 1000  # more than any benchmark does: a run's last round has other work too
_PCCL_RESTARTS = 2  # now and then its peers wait for each other for ever
# Below the ports that the system picks, as seconds pass until a process opens the one it was given.
_ports = itertools.count(10_000 + 100 * (os.getpid() % 200))


def named(name: str, base: Setup, pythons: Mapping[str, str | None]) -> tuple[Setup, str]:
    """Return the setup and the interpreter of one of `NAMES`, or exit with what is wrong.

    Args:
        base: the setup of "gossamer".
        pythons: the interpreters of the systems that have their own; None: it was not given.
    """
    system, _, count = name.partition(":")
    python = pythons.get(system, sys.executable)
    if python is None:
        sys.exit(f"{name} needs --{system}, the path of an interpreter that has it")
    if system in ("plain", "gossip") and base.workers != 2:
        sys.exit(f"{name} is for two workers, not {base.workers}")
    if system not in ("plain", "pccl"):
        return replace(base, **_VARIANTS.get(name, {"settings": {"codec": name}})), python
    if not count.isdigit() or int(count) < 1:
        sys.exit(f"{name}: give the number of connections, as in {system}:8")
    return replace(base, system=system, connections=int(count)), python


@dataclass(frozen=True)
class Host:
    """The address at which a process listens, and the words that start a command on its host."""

    address: str = "127.0.0.1"
    inside: Sequence[str] = ()


def free_port() -> int:
    while True:
        port = next(_ports)
        with suppress(OSError), socket.create_server(("127.0.0.1", port)):
            return port


class Contender:
    """The processes of one system, which start at once, and end with `stack`.

    Args:
        hosts: of the workers; default: this one.
        server: the host at which they meet; default: worker 0's.
    """

    def __init__(
        self,
        stack: ExitStack,
        setup: Setup,
        python: str = sys.executable,
        hosts: Sequence[Host] = (),
        server: Host | None = None,
    ) -> None:
        self.setup = setup
        self._stack, self._python = stack, python
        self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        self._processes: list[subprocess.Popen[bytes]] = []
        self._ended_s = time.monotonic()
        self._last_value = math.nan
        self._hosts = hosts or [Host()] * setup.workers
        self._server = server or self._hosts[0]
        self._start_all()

    def _start_all(self) -> None:
        while self._processes:
            self._processes.pop().kill()
        setup, server = self.setup, self._server
        place = Place(f"{server.address}:{free_port()}", str(self._folder))
        if setup.system == "gossamer":
            self._start(server, self._coordinator(place.server))
        elif setup.system in ("torchft", "pccl"):
            self._start(server, self._part(place))
        self._workers = []
        for index, host in enumerate(self._hosts):
            own = replace(place, worker=index, host=host.address, port=free_port())
            self._workers.append(self._start(host, self._part(own), answers=True))

    def wait_until_ready(self) -> None:
        """Wait until the workers have met. Call it once, before the first round."""
        for _ in range(_PCCL_RESTARTS if self.setup.system == "pccl" else 0):
            with suppress(SystemExit):
                self._answers()
                return
            print("PCCL's peers have not met; starting them again", file=sys.stderr)
            self._start_all()
        self._answers()

    def round(self, training_s: float = 0.0) -> Figures:
        """Do a round, at least `training_s` after the last; return each figure's worst worker's."""
        time.sleep(max(0.0, self._ended_s + training_s - time.monotonic()))
        self._ask()  # the inner step
        idle_s = time.monotonic() - self._ended_s
        answers = self._ask()
        self._ended_s = time.monotonic()
        if self.setup.system != "plain":
            self._check([answer.pop("last_value") for answer in answers])
        return {name: max(row[name] for row in answers) for name in answers[0]} | {"idle_s": idle_s}

    def _check(self, values: list[float]) -> None:
        """Exit unless the workers have mixed: a failed exchange may be quick, and raise nothing."""
        agree = math.isclose(min(values), max(values), abs_tol=1e-6)
        if not agree or (values[0] == self._last_value and "codec" not in self.setup.settings):
            self._fail(f"has not mixed: a parameter went from {self._last_value} to {values}")
        self._last_value = values[0]

    def _coordinator(self, address: str) -> list[str]:
        setup = self.setup
        settings = {"inner_steps": 1, **setup.settings}
        listed = ",".join(f"{name}={value}".lower() for name, value in settings.items())
        words = ["-m", "gossamer", "coordinator", "--method", f"{setup.method}:{listed}"]
        words += ["--workers", str(setup.workers), "--rounds", str(_ROUNDS), "--listen", address]
        words += ["--store", str(self._folder / "store.sqlite")]
        words += ["--set", f"network.deadline={TIMEOUT_S}s"]  # one step lasts all others' turns
        if setup.has_tls:
            issue(self._folder / "certs", setup.workers)
            words += ["--certs", str(self._folder / "certs")]
        return words

    def _part(self, place: Place) -> list[str]:
        return [contender_worker.__file__, *(json.dumps(asdict(x)) for x in (self.setup, place))]

    def _start(
        self, host: Host, words: list[str], *, answers: bool = False
    ) -> subprocess.Popen[bytes]:
        variables = {"OMP_NUM_THREADS": str(self.setup.threads), "TORCHFT_USE_OTEL": "false"}
        if host.inside:
            variables["GLOO_SOCKET_IFNAME"] = "eth0"
        with (self._folder / "log.txt").open("ab") as log:
            process = subprocess.Popen(
                [*host.inside, self._python, *words],
                bufsize=0,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE if answers else log,
                stderr=log,
                env=os.environ | variables,
            )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)
        self._processes.append(process)
        return process

    def _ask(self) -> list[Figures]:
        for worker in self._workers:
            assert worker.stdin is not None
            try:
                worker.stdin.write(b"\n")
            except BrokenPipeError:
                self._fail("has ended")
        return self._answers()

    def _answers(self) -> list[Figures]:
        until_s = time.monotonic() + TIMEOUT_S
        answers = []
        for worker in self._workers:
            assert worker.stdout is not None
            while not select.select([worker.stdout], [], [], 1.0)[0]:
                if any(process.poll() is not None for process in self._processes):
                    self._fail("has ended")
                if time.monotonic() > until_s:
                    self._fail(f"has not answered for {TIMEOUT_S:g} s")
            if not (line := worker.stdout.readline()):
                self._fail("has ended")
            answers.append(json.loads(line))
        return answers

    def _fail(self, what: str) -> None:
        log = (self._folder / "log.txt").read_text("utf-8", errors="replace")
        sys.exit(f"{log[-3000:]}\n{self.setup} {what}")
