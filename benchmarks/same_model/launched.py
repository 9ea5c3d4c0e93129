"""The commands of a run between real processes, on hosts with shaped links.

Each host is a network namespace, so this needs root. The coordinator shares the first site's link.
"""

import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path

from gossamer.testing.namespaces import Hosts

GOSSAMER = [sys.executable, "-m", "gossamer"]
PORT = 7700  # the coordinator's


def run_commands(hosts: Hosts, lines: list[tuple[int, list[str]]], folder: Path) -> None:
    """Run each command on its host until all have ended; exit if one fails."""
    # The hosts reach only each other.
    environment = os.environ | {"OMP_NUM_THREADS": "1", "HF_HUB_OFFLINE": "1"}
    environment |= {"GLOO_SOCKET_IFNAME": "eth0"}
    environment["SAME_MODEL_DATA"] = str(Path(os.environ.get("SAME_MODEL_DATA", ".")).resolve())
    with ExitStack() as stack:
        log, processes = stack.enter_context((folder / "log").open("a")), []
        for host, line in lines:
            command = [*hosts.inside(host), *line]
            process = subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log)
            processes.append(stack.enter_context(process))
            stack.callback(process.terminate)
        while (codes := {process.poll() for process in processes}) != {0}:
            if any(codes):
                sys.exit(f"a process has failed: see {log.name}")
            time.sleep(0.1)


def site_commands(
    hosts: Hosts,
    programs: list[list[str]],
    folder: Path,
    *,
    settings: str = "",
) -> list[tuple[int, list[str]]]:
    """Prepare a run with these further options, and return its commands with their hosts."""
    address = f"{hosts.address(0)}:{PORT}"
    prepare = f"prepare --workers {len(programs)} --coordinator {address} --out files"
    subprocess.run(
        [*GOSSAMER, *prepare.split(), *settings.split()],
        cwd=folder,
        stdout=subprocess.DEVNULL,
        check=True,
    )
    start = [*GOSSAMER, "start"]
    sites = [(n, [*start, f"files/site-{n}.json", "--", *line]) for n, line in enumerate(programs)]
    return [(0, [*start, "files/coordinator.json"]), *sites]
