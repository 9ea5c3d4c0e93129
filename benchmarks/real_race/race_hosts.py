"""The real race's hosts: each has an sshd, a home folder, a slow link and a share of the CPU."""

import json
import os
import shlex
import signal
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from cpu_shares import CpuShare, cpu_share
from huggingface_hub.constants import HF_HUB_CACHE
from race_runs import HOSTS, LATENCY_S, Run

from gossamer.testing.namespaces import distant_hosts
from harnesses.ssh_hosts import FOUR_NAMES, Command, SshHosts

MTU = 1500
LOOK_S = 1.0
SILENCE_S = 3600  # without a step, after which a run is given up
ENVIRONMENT = "my env"  # the file in each home of `SshHosts`

Mark = dict[str, Any]  # a line of the program's `Stopwatch`


class RunFailed(Exception):
    """A run gave no usable result."""


@dataclass
class RaceHosts:
    """The hosts of one run, and the launcher's machine."""

    ssh: SshHosts
    shares: list[CpuShare]
    launcher_share: CpuShare

    @property
    def addresses(self) -> list[str]:
        return [self.ssh.network.address(host) for host in range(HOSTS)]

    def home(self, host: int) -> Path:
        """Return a host's `HOME`. A login does not start there, but in root's true home."""
        return self.ssh.root / FOUR_NAMES[host]

    def start(self, *words: str) -> Command:
        """Start a command on the launcher's machine."""
        command = self.ssh.run(*words)
        self.launcher_share.add(command.process.pid)
        return command

    def marks(self, host: int) -> list[Mark]:
        text = (self.ssh.root / f"steps-{host}").read_text()
        *whole_lines, _ = text.split("\n")
        return [json.loads(line) for line in whole_lines]

    def clear_marks(self, host: int) -> None:
        (self.ssh.root / f"steps-{host}").write_text("")

    def wait(self, commands: Sequence[Command], kills: Mapping[int, float]) -> list[float]:
        """Return the times at which the commands end. Raises `RunFailed`.

        Args:
            kills: by host, the progress at which its program is killed.
        """
        kills = dict(kills)
        ended_s: dict[int, float] = {}
        look_at_s = 0.0
        while len(ended_s) < len(commands):
            time.sleep(0.05)
            for index, command in enumerate(commands):
                if code := command.process.poll():
                    raise RunFailed(f"a command has exited with {code}: see {command.log}")
                if code == 0:
                    ended_s.setdefault(index, time.time())
            if time.monotonic() >= look_at_s:
                look_at_s = time.monotonic() + LOOK_S
                self._look(kills)
        if kills:
            raise RunFailed(f"the run has ended before the kill of hosts {list(kills)}")
        return [ended_s[index] for index in range(len(commands))]

    def _look(self, kills: dict[int, float]) -> None:
        for share in (*self.shares, self.launcher_share):
            share.look()
        for host, progress in list(kills.items()):
            marks = self.marks(host)
            is_due = marks and marks[-1]["progress"] >= progress
            if is_due and marks[-1]["pid"] in self.shares[host].pids():
                os.kill(marks[-1]["pid"], signal.SIGKILL)
                del kills[host]
        last_step_s = max(path.stat().st_mtime for path in self.ssh.root.glob("steps-*"))
        if time.time() > last_step_s + SILENCE_S:
            raise RunFailed(f"no host has taken a step for {SILENCE_S} s: see {self.ssh.root}")


def _prepare_home(ssh: SshHosts, host: int) -> None:
    home = ssh.root / FOUR_NAMES[host]
    steps = ssh.root / f"steps-{host}"
    steps.touch()
    (home / ".bashrc").write_text("")  # its banner would break a plain rsync
    variables = {
        "HF_HUB_CACHE": HF_HUB_CACHE,
        "TOKENIZERS_PARALLELISM": "false",
        "RACE_STEPS": steps,
    }
    with (home / ENVIRONMENT).open("a") as file:
        for name, value in variables.items():
            print(f"export {name}={shlex.quote(str(value))}", file=file)


@contextmanager
def race_hosts(root: Path, run: Run) -> Iterator[RaceHosts]:
    """Yield running hosts for a run's link and condition, with their files in `root`."""
    mbits = [run.mbit] * HOSTS + [HOSTS * run.mbit]  # the launcher's link never limits a host's
    with ExitStack() as stack:
        shares = [
            stack.enter_context(cpu_share(str(host), cores)) for host, cores in enumerate(run.cores)
        ]
        launcher_share = stack.enter_context(cpu_share("launcher", None))
        links = distant_hosts(HOSTS, mbit=mbits, round_trip_s=2 * LATENCY_S, mtu=MTU)
        ssh = SshHosts(root, stack.enter_context(links), FOUR_NAMES)
        try:
            for host, name in enumerate(FOUR_NAMES):
                _prepare_home(ssh, host)
                ssh.boot(name)
                shares[host].add(ssh.started[-1].pid)
            yield RaceHosts(ssh, shares, launcher_share)
        finally:
            for name in ("laptop", *FOUR_NAMES):
                ssh.power_off(name)
            for process in ssh.started:
                process.wait()
