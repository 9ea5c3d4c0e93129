"""The scripts and manifests of the pages start what they say, with stand-ins for what runs them."""

from __future__ import annotations

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from harnesses.written_commands import ROOT, SCRIPT_FOLDERS, understand

PAGE = (ROOT / "docs/how-to/deploy.md").read_text(encoding="utf-8")

# Notes its arguments. Worker 1 is killed once; the coordinator ends when that worker has.
GOSSAMER = r"""
echo "$(printf '%q ' "$@")" >> calls
case "$*" in
    coordinator*) until [ -e done ]; do sleep 0.05; done; touch ended;;
    *"--index 1 "*) if mkdir killed 2> /dev/null; then kill -KILL $$; fi; touch done;;
esac
"""
# Runs a task on each of two nodes, or one task where it is told so.
SRUN = r"""
last=1
while [ "${1#--}" != "$1" ]; do [ "$1" = --ntasks=1 ] && last=0; shift; done
for task in $(seq 0 $last); do SLURM_PROCID=$task "$@" & tasks="$tasks $!"; done
code=0
for task in $tasks; do wait $task || code=$?; done
exit $code
"""


@pytest.fixture
def bin_folder(tmp_path: Path) -> Path:
    """Return a folder with stand-ins for `gossamer` and for Slurm's commands."""
    folder = tmp_path / "bin"
    folder.mkdir()
    scontrol = "printf 'node1\\nnode2\\n'"
    for name, text in (("gossamer", GOSSAMER), ("srun", SRUN), ("scontrol", scontrol)):
        (folder / name).write_text(f"#!/bin/bash\n{text}", encoding="utf-8")
        (folder / name).chmod(0o755)
    return folder


def calls_of(script: str, bin_folder: Path, **variables: str) -> list[list[str]]:
    """Return the arguments of each `gossamer` that a script starts; all are understood."""
    folder = bin_folder.parent
    search = f"{bin_folder}{os.pathsep}{os.environ['PATH']}"
    environment = {**os.environ, "PATH": search, **variables}
    shell = subprocess.Popen(
        ["bash", "-c", script], cwd=folder, env=environment, start_new_session=True
    )
    try:
        assert shell.wait() == 0
    finally:
        with contextlib.suppress(ProcessLookupError):  # all that it started has ended
            os.killpg(shell.pid, signal.SIGKILL)
    calls = [shlex.split(line) for line in (folder / "calls").read_text("utf-8").splitlines()]
    for words in calls:
        understand([*words])
    return sorted(calls)


@pytest.mark.processes
def test_the_slurm_script_restarts_a_killed_worker_and_waits_for_the_coordinator(
    bin_folder: Path,
) -> None:
    (script,) = re.findall(r"^```bash\n(.*?)^```", PAGE, flags=re.MULTILINE | re.DOTALL)
    calls = calls_of(script, bin_folder, SLURM_JOB_ID="7", SLURM_JOB_NODELIST="node[1-2]")
    assert (bin_folder.parent / "ended").exists()
    assert [call[0] for call in calls] == ["coordinator", "worker", "worker", "worker"]
    assert [call[call.index("--index") + 1] for call in calls[1:]] == ["0", "1", "1"]
    assert all(call[call.index("--join") + 1] == "node1:7700" for call in calls[1:])


@pytest.mark.processes
def test_the_kubernetes_jobs_start_a_coordinator_and_its_workers(bin_folder: Path) -> None:
    arguments = re.findall(r"^ +args:\n +- (.*?)^ +volumeMounts", PAGE, re.MULTILINE | re.DOTALL)
    (bin_folder.parent / "done").touch()
    script = "\n".join(f"({' '.join(text.split())})" for text in arguments)
    coordinator, worker = calls_of(script, bin_folder, JOB_COMPLETION_INDEX="3", POD_IP="10.1.2.3")
    assert coordinator[0] == "coordinator"
    assert worker[worker.index("--index") + 1] == "3"
    assert worker[worker.index("--advertise") + 1] == "10.1.2.3:7701"


@pytest.mark.parametrize("place", ["docs/how-to/own-loop.md", "examples/own_loop.py"])
def test_own_loops_join_where_the_coordinator_listens(place: str) -> None:
    text = (ROOT / place).read_text(encoding="utf-8")
    (listens,) = re.findall(r"coordinator --method .*\s+.*--listen (\S+)", text)
    assert re.search(rf"gm\.join\(\s*\"{listens}\"|own_loop\.py {listens}", text)


# Those without a parser would do their work.
SCRIPTS = [
    f"{folder}/{path.name}"
    for folder in SCRIPT_FOLDERS
    for path in (ROOT / folder).glob("*.py")
    if "argparse" in path.read_text("utf-8")
]


@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize("script", sorted(SCRIPTS))
def test_each_script_finds_its_imports(script: str, tmp_path: Path) -> None:
    """They import from `tests`, and no other test runs them as scripts."""
    command = [sys.executable, str(ROOT / script), "--help"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
