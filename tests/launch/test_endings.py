"""What each ending of a run leaves, for each way to start it."""

import json
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch.testing import assert_close

from gossamer.events import Summary
from harnesses.command_line import folder, gossamer
from harnesses.polling import wait_until
from harnesses.ports import reserve_address
from harnesses.processes import PATIENCE_S
from harnesses.recipes import RECIPE
from harnesses.tiers import scheduled

__all__ = ["folder", "gossamer"]
pytestmark = [
    pytest.mark.processes,
    pytest.mark.extended,
    pytest.mark.usefixtures("warm_python", "folder"),
]

RUN = Path("run")
ROUNDS = 3
STEPS = 4
METHOD = f"diloco:inner_steps={STEPS},outer_learning_rate=0.7,outer_momentum=0.9"
PROGRAM = """
import sys, time, torch, gossamer as gm
from pathlib import Path
from unittest.mock import Mock
from gossamer.cluster.model.mirror import ModelFiles
way, ending, home = sys.argv[1:]
options = {}
if (way, ending) == ("program", "undelivered"):
    options["folder"] = "elsewhere"
elif ending == "undelivered":
    ModelFiles.answer = Mock(side_effect=OSError("unreadable"))
model = torch.nn.Linear(3, 1, bias=False)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
with gm.join(model=model, optimizer=optimizer, **options) as run:
    while not run.over:
        if ending == "failed":
            raise KeyError("a typo")
        if ending == "stopped":
            time.sleep(0.05)
        optimizer.zero_grad()
        loss = (model.weight - torch.arange(3.0) - run.worker).square().sum()
        loss.backward()
        optimizer.step()
        run.step(loss, num_samples=5)
while way == "hosts" and not any(Path(home).glob("**/worker-*/model/model.safetensors")):
    time.sleep(0.05)  # until the launcher has fetched the model beside this program
assert way != "hosts" or not Path(home, "model").exists()
if ending == "revised":
    model.weight.data.fill_(7 + run.worker)
    run.keep_model()
"""

ALL = {"summary.json", "model", "report.html"}
NONE: set[str] = set()
# The exit code, words on the console, and results in the run's folder. A local recipe delivers
# nothing, and has no program that could revise its model.
TABLE = {
    ("program", "finished"): (0, "the trained model is in", ALL),
    ("program", "stopped"): (130, "launch --resume run", NONE),
    ("program", "failed"): (3, "a typo", NONE),
    ("program", "undelivered"): (0, "that the program gave to `gm.join`", ALL - {"model"}),
    ("program", "revised"): (0, "after its loop", ALL),
    ("recipe", "finished"): (0, "the trained model is in", ALL),
    ("recipe", "stopped"): (130, "launch --resume run", NONE),
    ("recipe", "failed"): (3, "the run has diverged", ALL),
    ("files", "finished"): (0, "the run has finished", ALL),
    ("files", "stopped"): (130, "the same command continues", NONE),
    ("files", "failed"): (3, "a typo", NONE),
    ("files", "undelivered"): (3, "keep the sites' folders", ALL - {"model"}),
    ("files", "revised"): (0, "after its loop", ALL),
    ("hosts", "finished"): (0, "the trained model is in", ALL),
    ("hosts", "stopped"): (130, "launch --resume run", {"model", "report.html"}),
    ("hosts", "failed"): (3, "a typo", NONE),
    ("hosts", "undelivered"): (0, "the trained model is in", ALL),
    ("hosts", "revised"): (0, "after its loop", ALL),
}
IN_CI = [("recipe", "failed"), ("files", "revised")]


def diloco(rounds: int) -> torch.Tensor:
    """Return the program's weights after some rounds; its inner steps have a closed form."""
    weight = torch.zeros(1, 3)
    outer = torch.optim.SGD([weight], 0.7, momentum=0.9, nesterov=True)
    mean_target = torch.arange(3.0) + 0.5
    for _ in range(rounds):
        weight.grad = (weight - mean_target) * (1 - 0.98**STEPS)
        outer.step()
    return weight


def commands(gossamer: Any, way: str, ending: str, hosts: Path) -> list[list[str]]:
    """Return the commands of a run; the first one has the run's folder."""
    rounds = f"--rounds={10_000 if ending == 'stopped' else ROUNDS}"
    if way == "recipe":
        Path("r.toml").write_text(RECIPE.replace("every = 1", "every = 1000"))
        diverges = ["--set=method.outer_learning_rate=50"] if ending == "failed" else []
        return [["launch", "r.toml", rounds, "--out=run", *diverges]]
    Path("train.py").write_text(PROGRAM)
    program = ["--restarts=0", "--", sys.executable, "train.py", way, ending, str(RUN.absolute())]
    run = [f"--method={METHOD}", rounds]
    if way == "program":
        return [["launch", *run, "--workers=2", "--out=run", *program]]
    run.append(f"--coordinator={reserve_address()}")
    if way == "hosts":
        places = ["--hosts=localhost,localhost", f"--host-folder={hosts}"]
        return [["launch", *run, *places, "--out=run", *program]]
    assert gossamer("prepare", *run, "--workers=2", "--out=keys").code == 0
    sites = [["start", f"keys/site-{i}.json", "--out=elsewhere", *program] for i in range(2)]
    return [["start", "keys/coordinator.json", "--out=run"], *sites]


def play(gossamer: Any, way: str, ending: str, hosts: Path) -> set[int]:
    """Bring a run to its ending, and return the exit codes of its commands."""

    def has_saved() -> bool:
        return any(any(root.glob("**/worker-001/round-*[0-9]")) for root in (Path(), hosts))

    with ExitStack() as stack, Path("console").open("ab") as log:
        started = []
        for words in commands(gossamer, way, ending, hosts):
            command = [sys.executable, "-m", "gossamer", *words]
            process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
            started.append(stack.enter_context(process))
            stack.callback(process.kill)
        if ending == "stopped":
            wait_until(has_saved, Path("console").read_text, running=started)
            stop = gossamer("stop", "keys/coordinator.json" if way == "files" else RUN)
            assert stop.code == 0, stop.err
        if (way, ending) == ("files", "failed"):
            del started[0]  # the coordinator waits for the sites to be started again
        return {process.wait(PATIENCE_S) for process in started}


@pytest.mark.parametrize(
    ("way", "ending"), [*IN_CI, *scheduled(*(cell for cell in TABLE if cell not in IN_CI))]
)
def test_an_ending_leaves_its_results(
    way: str, ending: str, gossamer: Any, tmp_path_factory: pytest.TempPathFactory
) -> None:
    if way == "hosts" and not shutil.which("rsync"):
        pytest.skip("needs rsync")
    code, words, results = TABLE[way, ending]
    codes = play(gossamer, way, ending, tmp_path_factory.mktemp("hosts"))
    console = Path("console").read_text()
    assert codes == {code}, console
    assert words in console
    assert "spoilt" not in console
    assert {name for name in ALL if (RUN / name).exists()} == results
    if "summary.json" in results:
        check_summary(way, ending)
    if ending != "failed":
        check_model(gossamer, way, ending)


def check_summary(way: str, ending: str) -> None:
    summary = json.loads((RUN / "summary.json").read_text())
    assert (summary["workers"], summary["rounds"]) == (2, ROUNDS)
    assert bool(summary["failure"]) == ((way, ending) == ("files", "undelivered"))
    fields = Summary.__annotations__
    assert {name for name in fields if "NotRequired" not in str(fields[name])} <= summary.keys()
    assert (summary["method"], summary["inner_steps"], summary["lost"]) == ("diloco", STEPS, [])
    assert summary["samples"] == 2 * ROUNDS * STEPS * (16 if way == "recipe" else 5)
    if ending != "undelivered":
        assert summary["bytes_sent_total"] == sum(summary["bytes_by_kind"].values()) > 0
        assert summary["train_time_s"] > 0


def check_model(gossamer: Any, way: str, ending: str) -> None:
    is_elsewhere = ending == "undelivered" and way != "hosts"
    about = gossamer("export", "elsewhere" if is_elsewhere else RUN, "--out=export", "--json").json
    assert about["finished"] == (ending != "stopped")
    model = load_file("export/model.safetensors")
    if (RUN / "model").exists():
        assert_close(load_file(RUN / "model/model.safetensors"), model, rtol=0, atol=0)
        # An export may replace the launcher's model, but not another export.
        assert [gossamer("export", RUN, "--out=run/model").code for _ in range(2)] == [0, 2]
    if ending == "revised":
        assert model["weight"].tolist() == [[7, 7, 7]]
    elif way != "recipe":
        assert_close(model["weight"], diloco(about["round"] if ending == "stopped" else ROUNDS))
    elif ending == "finished":
        assert gossamer("train", "r.toml", "--set=run.world=sim", "--out=sim").code == 0
        simulated = load_file("sim/model.safetensors")
        assert all(torch.equal(tensor, simulated[name]) for name, tensor in model.items())
