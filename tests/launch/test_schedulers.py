"""The examples for schedulers are well-formed, and workers ask them for a GPU.

`make sites` runs them on the real schedulers.
"""

import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import time
from contextlib import nullcontext
from pathlib import Path
from unittest.mock import MagicMock

import psutil
import pytest

from gossamer.cluster.settings import ClusterSettings
from gossamer.launch.local.resources import Needs, resources_of
from gossamer.launch.processes import ray_backend
from gossamer.launch.processes.rank_launchers import until_first_failure
from harnesses.written_commands import ROOT, understand

SCRIPTS, MANIFESTS, UNITS = (
    sorted((ROOT / "examples" / name).iterdir()) for name in ("slurm", "kubernetes", "systemd")
)


def test_the_page_includes_every_file() -> None:
    page = (ROOT / "docs/how-to/deploy.md").read_text(encoding="utf-8")
    included = re.findall(r"^\[(\S+)\]\(\.\./\.\./\1\)$", page, re.MULTILINE)
    assert {ROOT / name for name in included} == {*SCRIPTS, *MANIFESTS, *UNITS}


@pytest.mark.parametrize("file", [*SCRIPTS, *UNITS], ids=lambda file: file.name)
def test_commands_are_understood(file: Path) -> None:
    text = file.read_text(encoding="utf-8").replace("\\\n", " ")
    commands = re.findall(r"gossamer (start [^'&\n]*)", text)
    assert commands
    for command in commands:
        understand(shlex.split(command.replace("$@", "ARGUMENTS")))


@pytest.mark.processes
@pytest.mark.parametrize("script", SCRIPTS, ids=lambda file: file.name)
def test_job_scripts_parse_and_ask_for_their_resources(script: Path) -> None:
    subprocess.run(["bash", "-n", script], check=True)
    asked = " ".join(re.findall(r"^#SBATCH (.*)", script.read_text("utf-8"), re.MULTILINE))
    assert "--cpus-per-task" in asked and "--mem" in asked
    assert ("--gpus-per-node" in asked) == (script.stem != "coordinator")


@pytest.mark.processes
@pytest.mark.parametrize("has_step", [True, False])
def test_sigterm_goes_to_the_tasks_of_srun(has_step: bool, tmp_path: Path) -> None:
    """A real `srun` would kill them before they have saved."""
    step = f"State=RUNNING SrunHost:Pid={socket.gethostname()}:$(cat pid)"
    for name, text in {
        "srun": "echo $$ > pid; trap 'exit 9' TERM; echo; until [ -s sent ]; do sleep 0.05; done",
        "scontrol": f"echo StepId=7.0 {step}0" + f"; echo StepId=7.1 {step}" * has_step,
        "scancel": 'echo "$@" > sent',
    }.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    command = [sys.executable, "-m", "gossamer.launch.processes.reaper", ".", "srun"]
    variables = {**os.environ, "PATH": f"{tmp_path}{os.pathsep}{os.environ['PATH']}"}
    pipe = subprocess.PIPE
    with subprocess.Popen(command, cwd=tmp_path, env=variables, stdin=pipe, stdout=pipe) as reaper:
        assert reaper.stdout and reaper.stdout.readline()
        while psutil.Process(reaper.pid).num_threads() < 2:  # then its handlers are in place
            time.sleep(0.01)
        reaper.terminate()
        assert reaper.wait() == (0 if has_step else 9)
    assert not has_step or (tmp_path / "sent").read_text().split() == ["--signal=15", "7.1"]


@pytest.mark.parametrize(("end", "cause"), [("Exited with exit code 1", "why"), ("Killed",) * 2])
def test_srun_does_not_hide_why_a_task_has_ended(end: str, cause: str) -> None:
    others = "srun: Terminating StepId=2.0\nSignalException\nsrun: error: n1: task 0: Terminated"
    assert until_first_failure(f"why\nsrun: error: n2: task 1: {end}\n{others}").endswith(cause)
    report = "Root Cause (first observed failure):\n  rank : 0\n====="
    assert until_first_failure(f"{report}\nW1227 no keep-alive\n{others}") == report


@pytest.mark.parametrize("manifest", MANIFESTS, ids=lambda file: file.name)
def test_jobs_have_their_command_volumes_gpus_and_restarts(manifest: Path) -> None:
    yaml = pytest.importorskip("yaml", reason="needs PyYAML, which nothing else here does")
    text = manifest.read_text(encoding="utf-8").replace("$(JOB_COMPLETION_INDEX)", "'1'")
    (job,) = (part["spec"] for part in yaml.safe_load_all(text) if part["kind"] == "Job")
    pod = job["template"]["spec"]
    (container,) = pod["containers"]
    understand(container["command"][1:] + container.get("args", []))
    mounts = {mount["name"] for mount in container["volumeMounts"]}
    assert mounts == {volume["name"] for volume in pod["volumes"]}
    is_site = manifest.stem == "site"
    assert ("nvidia.com/gpu" in container["resources"]["limits"]) == is_site
    assert job["backoffLimit"] >= (20 if is_site else 10**6)


@pytest.mark.processes
@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd")
@pytest.mark.parametrize("unit", UNITS, ids=lambda file: file.name)
def test_systemd_accepts_the_units(unit: Path, tmp_path: Path) -> None:
    copy = tmp_path / unit.name
    copy.write_text(unit.read_text("utf-8").replace("/srv/run/.venv/bin/gossamer", sys.executable))
    command = ["systemd-analyze", "verify", str(copy)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert "gossamer-" not in done.stderr  # an unknown key or value is only a warning


@pytest.mark.parametrize(
    ("device", "given", "in_cluster", "reserved"),
    [
        ("cuda", None, 0, 1),
        ("cuda:1", None, 8, 2),
        ("auto", None, 2, 1),
        ("auto", None, 1, 0),  # two workers would wait for ever
        ("cpu", None, 8, 0),
        ("cuda", 0, 8, 0),
    ],
)
def test_ray_reserves_the_gpu_of_a_recipe_for_workers_only(
    device: str, given: int | None, in_cluster: int, reserved: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    ray = MagicMock()
    node = {"Alive": True, "NodeManagerAddress": "here", "Resources": {"GPU": float(in_cluster)}}
    ray.nodes.return_value = [node]
    monkeypatch.setattr(ray_backend, "ray_cluster", lambda: nullcontext(ray))
    needs = Needs(2, syncers=1, gpus=given, device=device)
    with resources_of("ray", needs, ClusterSettings(), Path()):
        (bundles,) = ray.util.placement_group.call_args.args
    assert [bundle.get("GPU", 0) for bundle in bundles] == [reserved, reserved, 0]


@pytest.mark.parametrize(("nodes", "reserved"), [([4], 2), ([2, 0, 2], 2), ([3, 1], 0), ([], 0)])
def test_ray_reserves_a_gpu_for_each_rank_if_the_nodes_have_them(
    nodes: list[int], reserved: int
) -> None:
    ray = MagicMock()
    alive = [{"Alive": True, "Resources": {"GPU": float(n)} if n else {}} for n in nodes]
    ray.nodes.return_value = [*alive, {"Alive": False, "Resources": {"GPU": 8.0}}]
    assert ray_backend.gpus_for(ray, "auto", at_once=2, ranks=2) == reserved
