"""`gossamer launch --on ray` with a real Ray: three nodes on this machine."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from gossamer.errors import ConfigError
from gossamer.launch.processes.ray_backend import import_ray
from gossamer.report.run_folder import RunFolder
from harnesses import warm_python
from harnesses.launching import PROGRAM
from harnesses.polling import wait_for
from harnesses.ray_nodes import HOSTS, kill_node, needs_ray, three_nodes
from harnesses.recipes import RECIPE

pytestmark = [pytest.mark.extended, needs_ray]

PATIENCE_S = 600.0  # ends what hangs; on a busy machine Ray alone takes minutes to start a process


@pytest.fixture(scope="module")
def environment() -> Iterator[dict[str, str]]:
    """Start one cluster for all tests."""
    with three_nodes() as variables:
        yield variables


@contextlib.contextmanager
def launched(
    folder: Path, environment: dict[str, str], *arguments: str
) -> Iterator[subprocess.Popen[bytes]]:
    """Run `gossamer launch --on ray`, for which warnings are errors."""
    command = [sys.executable, "-W", "error", "-m", "gossamer", "launch", "--on", "ray"]
    with (folder / "log").open("w") as log:
        launcher = subprocess.Popen(
            [*command, "--out", "run", *arguments], cwd=folder, env=environment,
            stdout=log, stderr=log,
        )  # fmt: skip
    try:
        yield launcher
        assert launcher.wait(PATIENCE_S) == 0, (folder / "log").read_text()
    finally:
        launcher.terminate()
        launcher.wait()


@pytest.mark.scheduled
@pytest.mark.processes
def test_a_recipes_workers_are_placed(tmp_path: Path, environment: dict[str, str]) -> None:
    (tmp_path / "r.toml").write_text(RECIPE, encoding="utf-8")
    with launched(tmp_path, environment, "r.toml", "--workers", "1"):
        pass
    run = RunFolder(tmp_path / "run")
    assert run.summary()["rounds"] == 3
    (event,) = run.events("placed")
    assert re.fullmatch(r"process \d+ on 127.0.0.\d", event["place"])


@pytest.mark.standard
@pytest.mark.processes
def test_programs_have_a_node_each_and_come_back_from_one_that_is_killed(
    tmp_path: Path, environment: dict[str, str]
) -> None:
    program = [warm_python.program(), PROGRAM, "2"]
    asked = ["--method", "diloco:inner_steps=1", "--workers", "3", "--rounds", "60", "--gpus", "1"]
    log = tmp_path / "log"
    with launched(tmp_path, environment, *asked, "--", *program) as launcher:
        text = wait_for(log, lambda text: "round 2 done" in text, launcher)
        hosts = dict(re.findall(r"worker (\d) is process \d+ on (\S+)", text))
        assert sorted(hosts.values()) == [*HOSTS]
        assert len(re.findall(r"it sees GPU \d\n", text)) == 3
        lost = next(worker for worker, host in hosts.items() if host == HOSTS[-1])
        (node,) = re.findall(rf"{lost} \| its node lives by process (\d+)", text)
        os.kill(int(node), signal.SIGKILL)
    assert f"worker {lost} has died (killed by SIGKILL)" in log.read_text()
    assert f"worker {lost} takes part from round" in log.read_text()
    models = [path.read_bytes() for path in tmp_path.glob("run/worker-*/model/*.safetensors")]
    assert len(models) == 3 and len(set(models)) == 1


@pytest.mark.processes
@pytest.mark.scheduled
def test_the_runs_of_a_lost_node_start_again(tmp_path: Path, environment: dict[str, str]) -> None:
    """All come back with the bits of runs on this machine; two nodes are left by now."""
    (tmp_path / "r.toml").write_text(RECIPE, encoding="utf-8")
    asked = ["compare", "r.toml", "--set", "run.world=sim", "--set", "run.threads=1"]
    asked += ["--seeds", "6", "--json"]
    command = [warm_python.program(), "-m", "gossamer", *asked]
    log = tmp_path / "log"
    with log.open("w") as errors, (tmp_path / "spread.json").open("w") as results:
        spread = subprocess.Popen(
            [*command, "--on", "ray", "--out", "spread"], cwd=tmp_path, env=environment,
            stdout=results, stderr=errors,
        )  # fmt: skip
        try:
            wait_for(log, lambda text: "[1/6]" in text, spread)
            kill_node(HOSTS[1], environment["RAY_ADDRESS"])
            assert spread.wait(PATIENCE_S) == 0, log.read_text()
        finally:
            spread.terminate()
            spread.wait()
    assert log.read_text().count("training on cpu (PyTorch finds no GPU)") == 1
    alone = subprocess.run(command, cwd=tmp_path, capture_output=True, check=True)
    assert json.loads(alone.stdout) == json.loads((tmp_path / "spread.json").read_text())


def test_without_ray_the_extra_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "ray", None)
    with pytest.raises(ConfigError, match=r"needs ray; .* -m pip install .*'ray>="):
        import_ray()
