"""A run between sites in network namespaces, started with the commands of the how-to."""

import os
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from gossamer.cluster.net.certs import issue
from gossamer.testing.namespaces import HUB_ADDRESS, Hosts, distant_hosts

COORDINATOR = f"{HUB_ADDRESS}:7700"
ROUND_TRIP_S = 0.04
MTU = 1500


@dataclass
class Sites:
    """The processes of one run. Each writes its output to NAME.log in `folder`."""

    folder: Path
    hosts: Hosts
    stack: ExitStack
    processes: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)

    def start_coordinator(self, flags: Sequence[str]) -> None:
        """Start the coordinator with the run's flags."""
        flags = [*flags, "--certs", "certs"]
        command = ["-m", "gossamer", "coordinator", *flags, "--listen", COORDINATOR]
        self._start("coordinator", self.hosts.hub, command)

    def start_site(self, index: int, program: Sequence[str]) -> None:
        """Start a Python program whose `gm.join` needs no address, index or certificates."""
        self._start(
            f"site-{index}",
            self.hosts.inside(index),
            program,
            GOSSAMER_COORDINATOR=COORDINATOR,
            GOSSAMER_WORKER=str(index),
            GOSSAMER_HOST=self.hosts.address(index),
            GOSSAMER_CERTIFICATES="certs",
            GOSSAMER_FOLDER="run",
        )

    def wait(self) -> None:
        """Wait until all processes have ended; raise if one has failed."""
        while True:
            codes = {name: process.poll() for name, process in self.processes.items()}
            for name, code in codes.items():
                if code:
                    raise RuntimeError(f"exit code {code}: see {self.folder / name}.log")
            if None not in codes.values():
                return
            time.sleep(0.1)

    def _start(self, name: str, host: list[str], words: Sequence[str], **variables: str) -> None:
        with (self.folder / f"{name}.log").open("a") as log:
            process = subprocess.Popen(
                [*host, sys.executable, "-u", *words],
                cwd=self.folder,
                env=os.environ | {"OMP_NUM_THREADS": "1"} | variables,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
            )
        self.processes[name] = self.stack.enter_context(process)
        self.stack.callback(process.kill)


@contextmanager
def sites_on(mbits: Sequence[float], folder: Path) -> Iterator[Sites]:
    """Yield a site for each rate, with certificates. The coordinator's link has their sum."""
    folder.mkdir(parents=True)
    issue(folder / "certs", len(mbits))
    network = distant_hosts(
        len(mbits), mbit=[*mbits, sum(mbits)], round_trip_s=ROUND_TRIP_S, mtu=MTU
    )
    with network as hosts, ExitStack() as stack:
        yield Sites(folder, hosts, stack)
