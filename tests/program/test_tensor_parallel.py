"""Ranks that read the same batch count its tokens once."""

import math
import subprocess
import sys
from pathlib import Path

import pytest
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module
from torch.testing._internal.distributed.fake_pg import FakeStore

import gossamer as gm
from gossamer.program.ranks.tensor_parallel import ranks_per_batch
from harnesses.joining import PATIENCE_S, with_syncers


@pytest.mark.parametrize(
    ("sizes", "cut_over", "sharded_over", "expected"),
    [
        ({"a": 4}, None, (), 1),
        ({"a": 4}, None, ("a",), 1),
        ({"a": 2, "b": 4}, None, ("a", "b"), 1),
        ({"a": 4}, "a", (), 4),
        ({"a": 2, "b": 4}, "b", (), 4),
        ({"a": 2, "b": 4}, "b", ("a",), 4),
        ({"a": 1, "b": 4}, "b", ("a",), 4),
        ({"a": 3, "b": 2, "c": 4}, "c", ("a", "b"), 4),
        ({"dp": 4, "tp": 2}, "tp", ("dp",), 2),
        ({"ep": 4}, "ep", (), 1),
    ],
)
def test_the_degree_is_read_from_the_meshes(
    sizes: dict[str, int], cut_over: str | None, sharded_over: tuple[str, ...], expected: int
) -> None:
    size = math.prod(sizes.values())
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=size)
    try:
        mesh = init_device_mesh("cpu", tuple(sizes.values()), mesh_dim_names=tuple(sizes))
        model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8), nn.LayerNorm(8))
        if cut_over:
            plan = {"0": ColwiseParallel(), "1": RowwiseParallel()}
            parallelize_module(model, mesh[cut_over], plan)
        if sharded_over:
            fully_shard(model, mesh=mesh[sharded_over])
        assert ranks_per_batch(model, size) == expected
    finally:
        dist.destroy_process_group()


SITE = """
import os, sys, torch, torch._dynamo, torch.distributed as dist, gossamer as gm
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module
child = os.fork()
dist.init_process_group("gloo", f"file://{sys.argv[2]}", rank=int(not child), world_size=2)
mesh = dist.init_device_mesh("cpu", (2,))
model = parallelize_module(torch.nn.Linear(2, 2), mesh, ColwiseParallel())
sgd = torch.optim.SGD(model.parameters(), lr=1.0)
decay = torch.optim.lr_scheduler.LambdaLR(sgd, lambda step: 4 - step)
method = gm.DecoupledDiLoCo(inner_steps=2, fragments=1, due_steps=0, waits=True)
given = dict(model=model, optimizer=sgd, scheduler=decay, site=dist.group.WORLD)
with gm.join(sys.argv[1], method=method, **given) as run:
    while not run.over:
        assert sgd.param_groups[0]["lr"] == 4 - int(4 * run.progress)
        sgd.step()
        decay.step()
        run.step(0.0, num_samples=5)
assert run.summary["samples"] == 5 * run.steps_completed >= 50
os._exit(bool(child and os.wait()[1]))
"""


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
def test_a_site_counts_its_tokens_once_and_all_its_ranks_follow_them(tmp_path: Path) -> None:
    method = gm.DecoupledDiLoCo(inner_steps=2, fragments=1, due_steps=0, waits=True)
    with with_syncers(tmp_path, method, 1, 2, tokens=50) as (address, _):
        command = [sys.executable, "-c", SITE, address, str(tmp_path / "store")]
        subprocess.run(command, check=True, timeout=PATIENCE_S)
