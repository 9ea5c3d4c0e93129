"""`gossamer export --best` after runs of processes, and the exit codes of a failed delivery."""

import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from gossamer.report.run_folder import RunFolder
from harnesses.command_line import folder, gossamer
from harnesses.polling import wait_until
from launch.test_fetched_models import COORDINATOR, SITES
from launch.test_fetched_models import exported as newest
from launch.test_started_sites import Machines, machines
from program.test_best_round import exported

__all__ = ["folder", "gossamer", "machines"]
pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("warm_python")]

PROGRAM = """
import os, time, torch, gossamer as gm
model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
with gm.join(model=model, evaluate=lambda model: (model.weight.item() - 12) ** 2) as run:
    while not run.over:
        while run.rounds_completed == 18 and os.path.exists("hold"):
            print("holds", flush=True)
            time.sleep(0.1)
        if run.worker and run.rounds_completed == 5 and os.path.exists("lose"):
            os._exit(1)
        with torch.no_grad():
            model.weight += 1
        run.step(1.0 + run.worker)
"""


def start(gossamer: Any, machines: Machines, *options: str) -> None:
    Path("train.py").write_text(PROGRAM)
    method = "--method=diloco:inner_steps=1,outer_learning_rate=1,outer_momentum=0"
    run = method, "--workers=2", "--rounds=24", "--out=run", *options
    assert gossamer("prepare", *run, "--coordinator", machines.address).code == 0
    machines.start(COORDINATOR, "--out=disk")
    for site in SITES:
        machines.start(site, "--out=sites", "--", sys.executable, "train.py")


@pytest.mark.extended
def test_the_coordinator_gets_the_best_model(gossamer: Any, machines: Machines) -> None:
    Path("hold").touch()
    start(gossamer, machines)
    for site in SITES:
        machines.await_line(site, "holds")
    wait_until(
        lambda: any('"loss"' in own.read_text() for own in Path("sites").glob("*/best.json"))
    )
    assert exported(gossamer, COORDINATOR) == (10, 10.0, 4.0)
    Path("hold").unlink()
    logs = [machines.end(file, 0) for file in (*SITES, COORDINATOR)]
    assert logs[-1].count("well above its lowest") == 1
    shutil.rmtree("sites")
    assert exported(gossamer, COORDINATOR) == exported(gossamer, "disk") == (10, 10.0, 4.0)
    assert newest(gossamer, COORDINATOR)[1]["weight"].item() == 24


@pytest.mark.scheduled
def test_the_coordinator_gets_the_last_round_of_all(gossamer: Any, machines: Machines) -> None:
    Path("lose").touch()
    start(gossamer, machines, "--set=train.data_weights=equal", "--set=cluster.restarts=0")
    logs = [machines.end(file, 3) for file in (*SITES, COORDINATOR)]
    named = int(re.findall(r"--round\s+(\d+)", logs[-1])[-1])
    shutil.rmtree("sites")
    outcome = gossamer("export", COORDINATOR, f"--round={named}", "--out=model", "--json")
    assert outcome.code == 0, outcome.err
    assert load_file("model/model.safetensors")["weight"].item() == named <= 6
    assert [own["worker"] for own in outcome.json["left_out"]] == [1]


@pytest.mark.scheduled
def test_sites_fail_if_nobody_takes_their_model(gossamer: Any, machines: Machines) -> None:
    Path("hold").touch()
    start(gossamer, machines)
    for site in SITES:
        machines.await_line(site, "holds")
    for own in Path("sites").glob("worker-*"):
        (own / "rollbacks.json").write_text("damaged")
    Path("hold").unlink()
    assert all("not delivered" in machines.end(file, 3) for file in (*SITES, COORDINATOR))


@pytest.mark.scheduled
def test_a_rollback_chooses_the_best_round_again(gossamer: Any, folder: Path) -> None:
    def best_of(run: str) -> tuple[int, dict[str, torch.Tensor]]:
        shutil.rmtree("model", ignore_errors=True)
        outcome = gossamer("export", run, "--best", "--out=model", "--json")
        assert outcome.code == 0, outcome.err
        losses = {e["round"]: e["eval_loss"] for e in RunFolder(Path(run)).events("measure")}
        assert outcome.json["eval_loss"] == losses[outcome.json["round"]] == min(losses.values())
        return outcome.json["round"], load_file("model/model.safetensors")

    changes = "train.workers=2", "train.rounds=8", "measure.every=1", "method.outer_learning_rate=1"
    run = "recipe.toml", *(f"--set={change}" for change in changes)
    gossamer("train", *run, "--out=simulated")
    gossamer("launch", *run, "--set=cluster.milestone_every=1", "--out=real")
    expected = best_of("simulated")
    torch.testing.assert_close(best_of("real"), expected)
    assert gossamer("rollback", "real", f"--to={expected[0] - 1}").code == 0
    assert "the best," in gossamer("export", "real", "--best").error_line
    gossamer("launch", "--resume=real")
    torch.testing.assert_close(best_of("real"), expected)


ON_HOSTS = """
import sys, time, torch, gossamer as gm
model = torch.nn.Linear(100, 100, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), 1.0)
seen = []

def evaluate(model):
    seen.append(model.weight[0, 0].item())
    print(seen[-1], file=open(f"{sys.argv[1]}/evaluated-{run.worker}", "a"))
    return float(len(seen))

run = gm.join(model=model, optimizer=optimizer, evaluate=evaluate)
for step in run.steps(100_000):
    model.weight.grad = torch.full((100, 100), -1.0 - run.worker)
    optimizer.step()
    run.step(1.0 + run.worker)
    time.sleep(0.02)
"""


@pytest.mark.scheduled
@pytest.mark.skipif(not all(map(shutil.which, ("ssh", "rsync"))), reason="needs ssh and rsync")
def test_ctrl_c_leaves_the_best_round_on_the_hosts_until_it_is_wanted(
    gossamer: Any, folder: Path
) -> None:
    def is_judged() -> bool:
        records = folder.glob("hosts/*/*/*/site-?/run/worker-*/best.json")
        return sum('"loss"' in record.read_text() for record in records) == 2

    Path("project").mkdir()
    Path("project/train.py").write_text(ON_HOSTS)
    words = ["launch", "--hosts=localhost,localhost", f"--host-folder={folder}/hosts"]
    words += ["--out=../run", "--set=cluster.checkpoint_every=1", "--set=measure.every=1"]
    command = [sys.executable, "-m", "gossamer", *words, "--", "python", "train.py", str(folder)]
    with subprocess.Popen(command, cwd="project") as launcher:
        try:
            wait_until(is_judged, running=[launcher], timeout_s=600)
        finally:
            launcher.send_signal(signal.SIGINT)
    (delivered,) = folder.glob("hosts/**/delivered")
    assert not (delivered / "best").exists()
    evaluated = float(Path("evaluated-0").read_text().split()[0])
    for out in ("wanted", "kept"):
        outcome = gossamer("export", "run", "--best", f"--out={out}", "--json")
        assert outcome.code == 0, outcome.err
        assert (outcome.json["round"], outcome.json["left_out"]) == (1, [])
        assert load_file(f"{out}/model.safetensors")["weight"][0, 0].item() == evaluated
        (copy,) = folder.glob("run/fetched-best/**/*.safetensors")
        assert copy.stat().st_size < 1.1 * 4 * 100 * 100
        if out == "wanted":
            shutil.rmtree("run/fetched-best")
            assert gossamer("stop", "run").code == gossamer("clean", "run").code == 0
