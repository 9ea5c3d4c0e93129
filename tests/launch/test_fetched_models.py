"""`gossamer export` with a coordinator's file or a URL, and the model that a run leaves behind."""

import shutil
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from gossamer.cluster.model.averaging import read_average
from harnesses.command_line import folder, gossamer
from harnesses.relays import closed_address
from harnesses.tiers import scheduled
from launch.test_started_sites import Machines, machines

__all__ = ["folder", "gossamer", "machines"]
pytestmark = [pytest.mark.processes, pytest.mark.usefixtures("warm_python")]

PROGRAM = """
import os, time, torch, gossamer as gm
from safetensors.torch import save_file
model = torch.nn.Linear(400, 400, bias=False)
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
with gm.join(model=model, optimizer=optimizer) as run:
    while not run.over:
        while run.rounds_completed == 2 and os.path.exists("hold"):
            print("holds", flush=True)
            time.sleep(0.1)
        optimizer.zero_grad()
        loss = model(torch.randn(4, 400) + run.worker).square().mean()
        loss.backward()
        optimizer.step()
        run.step(loss.item(), num_samples=4)
save_file(model.state_dict(), f"trained-{run.worker}.safetensors")
"""
COORDINATOR, SITES = "run/coordinator.json", ("run/site-0.json", "run/site-1.json")
OTHERS = ("gasloc", "diloco", "decoupled_diloco", "local_mixvr")


def exported(gossamer: Any, run: str) -> tuple[dict[str, Any], dict[str, torch.Tensor]]:
    shutil.rmtree("model", ignore_errors=True)
    outcome = gossamer("export", run, "--out=model", "--json")
    assert outcome.code == 0, outcome.err
    return outcome.json, load_file("model/model.safetensors")


def model_of_sites(about: dict[str, Any], method: str, *, is_stopped: bool) -> torch.Tensor:
    name = f"round-{about['round']:06d}/worker.safetensors"
    folders = [Path(f"disk-{w}/worker-00{w}") for w in about["workers"]]
    if method != "recommended":
        return torch.stack([load_file(own / name)["parameters"] for own in folders]).mean(dim=0)
    if is_stopped:
        return load_file(max(Path("disk").glob("syncer-*/merge-*/syncer.safetensors")))["point"]
    return read_average([max(own.glob("round-*/worker.safetensors")) for own in folders])[0]


@pytest.mark.extended
@pytest.mark.parametrize("method", ["recommended", *scheduled("factored_gossip", *OTHERS[:2])])
def test_closed_sites_give_their_model_at_any_time(
    gossamer: Any, machines: Machines, method: str
) -> None:
    def start() -> None:
        machines.start(COORDINATOR, "--out=disk")
        for index, site in enumerate(SITES):
            own = f"--out=disk-{index}", f"--advertise={closed[index]}"
            machines.start(site, *own, "--", sys.executable, "train.py")

    Path("train.py").write_text(PROGRAM)
    Path("hold").touch()
    run = f"--method={method}:inner_steps=8", "--workers=2", "--rounds=8", "--out=run"
    assert gossamer("prepare", *run, "--coordinator", machines.address).code == 0
    assert "no coordinator answers" in gossamer("export", COORDINATOR).error_line
    with closed_address() as first, closed_address() as second:
        closed = first, second
        start()
        for site in SITES:
            machines.await_line(site, "holds")
        about, model = exported(gossamer, COORDINATOR)
        assert about["round"] in (1, 2) and about["workers"] == [0, 1] and not about["finished"]
        torch.testing.assert_close(
            model["weight"].flatten(), model_of_sites(about, method, is_stopped=False)
        )

        assert gossamer("stop", COORDINATOR).code == 0
        Path("hold").unlink()
        for file in (*SITES, COORDINATOR):
            machines.end(file, 130)
        about, model = exported(gossamer, COORDINATOR)
        assert about["round"] > 2
        torch.testing.assert_close(
            model["weight"].flatten(), model_of_sites(about, method, is_stopped=True)
        )

        start()
        logs = [machines.end(file, 0) for file in (*SITES, COORDINATOR)]
    assert "delivered has the model of round" in logs[-1]
    assert not any("not delivered" in log or "Traceback" in log for log in logs)
    for index in range(2):
        shutil.rmtree(f"disk-{index}")
    for source in COORDINATOR, "disk":
        about, model = exported(gossamer, source)
        assert (about["round"], about["finished"], about["workers"]) == (8, True, [0, 1])
        assert torch.equal(model["weight"], load_file("trained-1.safetensors")["weight"])


@pytest.mark.standard
@pytest.mark.parametrize(
    ("method", "has_bucket"),
    [("gasloc", False), *scheduled(("gasloc", True), *((method, False) for method in OTHERS[1:]))],
)
def test_a_recipe_leaves_the_average_of_its_sites(
    gossamer: Any, machines: Machines, method: str, has_bucket: bool
) -> None:
    recipe, url = Path("recipe.toml"), Path("bucket").absolute().as_uri()
    recipe.write_text(recipe.read_text().replace("diloco", method).partition("outer_")[0])
    run = recipe, "--workers=2", "--out=run", *[f"--bucket={url}"] * has_bucket
    assert gossamer("prepare", *run, "--coordinator", machines.address).code == 0
    machines.start(COORDINATOR)
    for site in SITES:
        machines.start(site, "recipe.toml", "--out=sites")
    for name in (*SITES, COORDINATOR):
        machines.end(name, 0)
    assert any(Path().rglob("delivered")) != has_bucket
    _, expected = exported(gossamer, "sites")
    for disk in "sites", *["runs"] * has_bucket:
        shutil.rmtree(disk)
    for source in COORDINATOR, *[url] * has_bucket:
        about, model = exported(gossamer, source)
        assert (about["round"], about["finished"], about["workers"]) == (2, True, [0, 1])
        torch.testing.assert_close(model, expected, rtol=0, atol=0)
