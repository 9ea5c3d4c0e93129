"""Between real processes, the run's model has its program's bounds and its kept weights."""

import shutil
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from harnesses.command_line import folder, gossamer
from harnesses.tiers import scheduled
from launch.test_fetched_models import COORDINATOR, SITES, exported
from launch.test_started_sites import Machines, machines

__all__ = ["folder", "gossamer", "machines"]
pytestmark = [
    pytest.mark.processes,
    pytest.mark.extended,
    pytest.mark.usefixtures("warm_python", "folder"),
]

PROGRAM = """
import os, sys, time, torch, gossamer as gm
def main():
    model = torch.nn.Linear(2, 2, bias=False)
    run = gm.join(model=model)
    for step in run.steps(8):
        run.step(1.0)
    print("has trained", flush=True)
    while not run.worker and os.path.exists("hold"):
        time.sleep(0.1)
    model.weight.data.fill_(3 + run.worker)
    if sys.argv[1] == "0":
        run.keep_model()
    return int(sys.argv[1])
sys.exit(main())
"""

SHARDED = """
import sys, torch, torch.distributed as dist, gossamer as gm
from torch.distributed.fsdp import fully_shard
dist.init_process_group("gloo")
torch.manual_seed(0)
model = fully_shard(torch.nn.Linear(4, 5).bfloat16())
weight, bias = model.weight, model.bias
optimizer = torch.optim.SGD(model.parameters(), 0.5)
run = gm.join(model=model, optimizer=optimizer, site=dist.group.WORLD)
best = None
for _ in run.steps(24):
    optimizer.zero_grad()
    output = model(torch.eye(4).bfloat16().roll(run.worker, 0))
    (output + 1 + torch.eye(4, 5)).square().mean().backward()
    optimizer.step()
    with torch.no_grad():
        bias.clamp_(min=0.125)
        weight.div_(weight.norm())
    run.step(1.0)
    assert bias.full_tensor().min() >= 0.125 and abs(weight.full_tensor().float().norm() - 1) < 0.02
    best = best or {name: value.clone() for name, value in model.state_dict().items()}
if sys.argv[1:]:
    run.keep_model()  # which the second call replaces
model.load_state_dict(best)
if dist.get_rank() == 1:
    bias.data.to_local().fill_(7)
whole = {name: value.full_tensor() for name, value in model.state_dict().items()}
if (run.worker, dist.get_rank()) == (0, 0):
    from safetensors.torch import save_file
    save_file(whole, "best.safetensors")
model(torch.eye(4).bfloat16())
run.keep_model()
bias.data.to_local().zero_()
dist.destroy_process_group()
"""


@pytest.mark.parametrize("code", scheduled(0, 5))
def test_the_coordinator_gets_what_the_first_program_keeps(
    gossamer: Any, machines: Machines, code: int
) -> None:
    Path("train.py").write_text(PROGRAM)
    Path("hold").touch()
    run = "--method=diloco:inner_steps=4", "--workers=2", "--out=run"
    assert gossamer("prepare", *run, "--coordinator", machines.address).code == 0
    machines.start(COORDINATOR, "--out=disk")
    for site, own in zip(SITES, (code, 0), strict=True):
        program = sys.executable, "train.py", str(own)
        machines.start(site, "--out=sites", "--restarts=0", "--", *program)
    machines.end(SITES[1], 0)  # which does not wait for the first
    machines.await_line(COORDINATOR, "waiting until the first site's program ends")
    Path("hold").unlink()
    machines.end(COORDINATOR, 0)
    last = load_file("sites/worker-001/model/model.safetensors")["weight"]
    if not code:
        assert "now the run's model" in machines.end(SITES[0], 0)
        kept = load_file("disk/delivered/worker-000/last_merge/model.safetensors")
        assert torch.equal(kept["weight"], last)
    shutil.rmtree("sites")
    _, model = exported(gossamer, "disk")
    assert torch.equal(model["weight"], last if code else torch.full((2, 2), 3.0))


@pytest.mark.parametrize(
    ("method", "words"), [("recommended", []), *scheduled(("diloco", ["keeps"]))]
)
def test_sharded_bf16_weights_keep_their_bounds_and_their_best_state(
    gossamer: Any, method: str, words: list[str]
) -> None:
    Path("train.py").write_text(SHARDED)
    torchrun = sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"
    run = f"--method={method}:inner_steps=4", "--workers=2", "--restarts=0", "--out=run"
    outcome = gossamer("launch", *run, "--", *torchrun, "train.py", *words)
    assert outcome.code == 0, outcome.err
    assert "after its loop" in outcome.err.partition("the trained model is in")[2]
    assert "cannot be repeated" not in outcome.err
    best, (_, model) = load_file("best.safetensors"), exported(gossamer, "run")
    assert all(torch.equal(model[name], best[name]) for name in ("weight", "bias"))
    merged = load_file("run/worker-000/last_merge/model.safetensors")
    assert merged["bias"].min() >= 0.125 and abs(merged["weight"].float().norm() - 1) < 0.02
    assert not list(Path("run").glob("worker-*/.after-loop*"))


@pytest.mark.parametrize(
    ("ending", "said"), [("main()", "was then refused: gm.join"), ("1 / 0", "ZeroDivisionError")]
)
def test_a_second_fold_or_a_crash_fails_the_launch_and_leaves_the_model(
    gossamer: Any, ending: str, said: str
) -> None:
    Path("train.py").write_text(PROGRAM.replace("sys.exit(main())", f"main(); {ending}"))
    run = "--method=diloco:inner_steps=4", "--workers=1", "--out=run"
    outcome = gossamer("launch", *run, "--", sys.executable, "train.py", "0")
    assert outcome.code == 3 and said in outcome.err
    assert load_file("run/worker-000/model/model.safetensors")["weight"].shape == (2, 2)
