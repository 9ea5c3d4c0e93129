"""Gossip between processes: a slow worker keeps mixing, and a run that does not mix fails."""

import json
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from gossamer import cli
from gossamer.cluster.model.results import read_summary
from gossamer.errors import RunFailed
from gossamer.methods import GASLoC
from gossamer.report.outcomes import row_of
from gossamer.report.run_folder import RunFolder
from gossamer.sim.simulate import simulate
from harnesses.joining import coordinator, own_worker
from harnesses.notices import noticed
from harnesses.processes import PATIENCE_S, Cluster
from harnesses.programs import make_job

pytestmark = pytest.mark.extended

CUT_OFF = '''
from gossamer.errors import LinkFailed
from gossamer.methods import GASLoC


class Broken:
    async def delivered(self):
        raise LinkFailed("the firewall has dropped it")

    def cancel(self):
        pass


class CutOff(GASLoC):
    """No message gets from or to the last worker."""

    name = "cut_off"

    async def run(self, ctx, state):
        dispatch, last = ctx.dispatch, ctx.num_workers - 1
        ctx.dispatch = lambda sent: Broken() if last in (ctx.worker, sent.dst) else dispatch(sent)
        await super().run(ctx, state)
'''
CAUSE = "has not mixed with any other at all"


@pytest.fixture
def recipe(folder: Path) -> list[str]:
    """Return the arguments for three rounds of gossip without the last worker."""
    (folder / "cut_off.py").write_text(CUT_OFF)
    return ["r.toml", "--set", "method.name=cut_off.py:CutOff"]


def test_a_slow_process_is_waited_for_and_the_result_is_the_simulators(
    cluster: Callable[..., Cluster],
) -> None:
    """A round of worker 2 takes more than two deadlines."""
    options = {
        "method": "gasloc",
        "hyperparameters": {"inner_steps": 14},
        "workers": 3,
        "rounds": 1,
        "deadline_s": 3.0,
    }
    run = cluster(**options)
    for worker in range(3):
        run.start(worker, step_time_s=0.5 if worker == 2 else 0.0)
    job = make_job(options, lambda point, round_index: None)
    expected = simulate(method=job.method, task=job.task, training=job.training, seed=job.seed)
    for worker, end in run.finish().items():
        assert end["summary"]["failed_exchanges"] == 0
        assert end["parameters"] == bytes(expected.parameters[worker].numpy()).hex()
    assert "Worker 2 makes progress" in run.workers[0].wait("warning")["message"]


def test_a_process_behind_a_slow_link_takes_fewer_steps(cluster: Callable[..., Cluster]) -> None:
    """Worker 2's exchanges take seconds, and the others' steps and exchanges milliseconds."""
    settings = {"inner_steps": 4, "local_steps": "by_link"}
    run = cluster(method="gasloc", hyperparameters=settings, workers=3, rounds=3, hidden=2000)
    for worker in range(3):
        run.start(worker, rate=1e5 if worker == 2 else None)
    summaries = {worker: end["summary"] for worker, end in run.finish().items()}
    assert not any(summary["failed_exchanges"] for summary in summaries.values())
    assert summaries[2]["records"]["local_steps"]["mean"] < 4


@pytest.mark.usefixtures("warm_python")
def test_a_launched_run_leaves_out_a_worker_that_has_drifted_and_exits_with_3(
    recipe: list[str], folder: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert cli.run(["launch", *recipe, "--workers", "3", "--out", "run"]) == 3
    told = capsys.readouterr().err
    assert f"its result is spoilt: worker 2 {CAUSE}" in told and "started again" not in told
    assert "has failed in round 0: the firewall has dropped it" in told
    assert f"in the final model, worker 2 is left out: worker 2 {CAUSE}" in told
    run = RunFolder(folder / "run")
    assert len(run.worker_parameters()) == 2 and CAUSE in row_of(run)["failure"]
    own = [read_summary(run.path / f"worker-{worker:03d}") for worker in range(3)]
    assert [summary["failed_exchanges"] for summary in own] == [3, 3, 6]
    assert [summary["failure"] is None for summary in own] == [True, True, False]
    assert run.summary()["failed_exchanges"] == 12


@pytest.mark.usefixtures("warm_python")
def test_workers_and_coordinator_of_a_run_that_never_mixed_exit_with_3(
    recipe: list[str], folder: Path
) -> None:
    def start(*words: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-m", "gossamer", *words, *recipe, "--json"]
        return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)

    processes = [start("coordinator", "--listen", "127.0.0.1:0")]
    try:
        assert processes[0].stderr is not None
        address = next(line for line in processes[0].stderr if "coordinator at" in line).split()[-1]
        processes += [start("worker", "--join", address, "--out", "run") for _ in range(2)]
        told = [process.communicate(timeout=PATIENCE_S) for process in processes]
    finally:
        for process in processes:
            process.kill()
    assert [process.returncode for process in processes] == [3, 3, 3]
    for out, err in told:
        assert CAUSE in json.loads(out)["failure"] and CAUSE in err.splitlines()[-1]
    assert len(list(folder.glob("run/worker-*/final.safetensors"))) == 2


def test_own_loops_that_never_mixed_write_their_results_and_raise(tmp_path: Path) -> None:
    """Each refuses the other's values, as no norm is within so narrow a bound of its own."""
    method = GASLoC(inner_steps=2, norm_ratio_max=1 + 1e-12)
    with (
        coordinator(tmp_path, method, workers=2, rounds=3) as address,
        ThreadPoolExecutor(2) as threads,
        noticed("failed_exchanges"),
    ):
        loops = [
            threads.submit(own_worker, address, method, lambda: 9, worker=w, folder=tmp_path)
            for w in range(2)
        ]
        errors = [loop.exception(PATIENCE_S) for loop in loops]
    assert any(isinstance(error, RunFailed) and CAUSE in str(error) for error in errors), errors
    assert len(list(tmp_path.glob("worker-*/summary.json"))) == 2
