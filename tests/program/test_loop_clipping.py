"""A program's clipping and SGD's learning rate, when sites divide its batch."""

import math
import os
import subprocess
import sys
from contextlib import closing
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.nn.utils import clip_grad_norm_

from gossamer.program.ranks.site import ALONE
from gossamer.program.schedule.loop_scaling import LoopClipping
from gossamer.program.schedule.scaled_steps import LoopNoise, ScaledSteps
from gossamer.training.scaling.step_factor import Scaling


def clipped(parameter, gradient, max_norm=1.0):
    parameter.grad = torch.tensor([gradient])
    assert clip_grad_norm_(parameter, max_norm) == abs(gradient)
    return round(float(parameter.grad), 3)


def test_each_part_of_the_runs_model_is_clipped_by_its_whole_batch_until_the_end():
    first, second, foreign = (nn.Parameter(torch.ones(1)) for _ in range(3))
    of_pytorch = torch.nn.utils.clip_grads_with_norm_
    with closing(LoopClipping([first, second], 2)):
        assert [clipped(first, 2.0), clipped(second, 0.0), clipped(foreign, 2.0)] == [1, 0, 1]
        assert clipped(first, 100.0, math.inf) == 100
        assert [clipped(first, 6.0), clipped(second, 1.8), clipped(foreign, 6.0)] == [1.5, 1.8, 1]
    assert clipped(first, 60.0) == 1
    assert torch.nn.utils.clip_grads_with_norm_ is of_pytorch


def test_a_parameter_without_a_gradient_keeps_its_place():
    experts = [nn.Parameter(torch.ones(1)) for _ in range(2)]
    with closing(LoopClipping(experts, 2)):
        for expert, gradient in zip(experts, (6.0, 8.0), strict=True):
            experts[0].grad = None
            expert.grad = torch.tensor([gradient])
            clip_grad_norm_(experts, 1.0)
    assert float(experts[1].grad) == pytest.approx(8 / math.hypot(3, 4))


@pytest.fixture
def accelerator():
    reset = pytest.importorskip("accelerate.state").AcceleratorState._reset_state
    reset(reset_partial_state=True)
    yield pytest.importorskip("accelerate").Accelerator(cpu=True)
    reset(reset_partial_state=True)


def test_accelerate_clips_idle_experts_by_the_mean_of_the_last_gradients(accelerator):
    *experts, critic = (nn.Parameter(torch.ones(1)) for _ in range(4))
    optimizers = torch.optim.SGD(experts), torch.optim.SGD([critic])
    steps = torch.tensor([[6.0, 0, 8], [0, 2, 8], [0, 0, 4], [3, 5, 7], [9, 0, 0]])
    with closing(LoopClipping([*experts, critic], 2, optimizers)):
        for step, gradients in enumerate(steps):
            for expert, gradient in zip(experts, gradients, strict=True):
                expert.grad = gradient[None].clone() if gradient else None
            accelerator.clip_grad_norm_(experts, 1.0)
            norm = steps[: step + 1][-2:].mean(0).norm()
            found = torch.cat([expert.grad for expert in experts if expert.grad is not None])
            torch.testing.assert_close(found, gradients[gradients != 0] / norm)
            optimizers[0].zero_grad()
            assert clipped(critic, 50.0) == 1


@pytest.mark.parametrize(
    ("kind", "loss", "factor"),
    [
        (torch.optim.SGD, 100.0, 1),
        (torch.optim.SGD, 3.0, 3 / 2**2),
        (torch.optim.SGD, 0.1, 1 / 2),
        (torch.optim.SGD, None, 1 / 2),
        (torch.optim.Adagrad, None, 2),
        (torch.optim.Rprop, 100.0, 1),
    ],
)
def test_the_rate_falls_to_the_noise_limit_also_after_a_resume(kind, loss, factor):
    def stepped(state=None):
        parameter = nn.Parameter(torch.ones(1))
        optimizer = kind([parameter], 1.0)
        steps = ScaledSteps([optimizer])
        steps.scaling = Scaling(speedup=4, batch_divisor=4)
        steps.measure_noise(ALONE, 1)
        if state:
            steps.load(state)
        steps.begin()
        optimizer.step((2 * parameter).backward)
        steps.meter.stepped(loss)
        return steps

    assert stepped(stepped().state()).factor == factor


@pytest.mark.parametrize(("num_values", "squared_norm"), [(1, 9), (2, 18)], ids=["ddp", "fsdp"])
def test_ranks_count_each_value_of_the_gradient_once(num_values, squared_norm):
    parameter = nn.Parameter(torch.ones(1))
    parameter.grad = torch.tensor([3.0])
    optimizer = torch.optim.SGD([parameter])
    equal_ranks = SimpleNamespace(size=2, sum=lambda values: [2 * value for value in values])
    meter = LoopNoise([optimizer], equal_ranks, num_values)
    meter.see_gradients(optimizer)
    meter.stepped(5.0)
    assert meter.noise == (5, squared_norm)


@pytest.mark.parametrize("is_fused", [False, True])
def test_a_grad_scalers_factor_is_no_noise(is_fused):
    parameter = nn.Parameter(torch.ones(1))
    optimizer = torch.optim.SGD([parameter], fused=is_fused)
    meter = LoopNoise([optimizer], ALONE, 1)
    optimizer.register_step_pre_hook(lambda *_: meter.see_gradients(optimizer))
    scaler = torch.amp.GradScaler("cpu")
    scaler.scale(3 * parameter).backward()
    scaler.step(optimizer)
    meter.stepped(5.0)
    assert meter.noise == (5, 3**2)


RANK = """
import sys, torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from gossamer.program.schedule.loop_scaling import LoopClipping
dist.init_process_group("gloo", f"file://{sys.argv[1]}/store", rank=int(sys.argv[2]), world_size=2)
model = fully_shard(torch.nn.Linear(1, 2, bias=False))
LoopClipping(model.parameters(), 2)
for gradient in torch.tensor([[6.0, 0.0], [0.0, 8.0], [6.0, 0.0]]):
    model.zero_grad()
    (model(torch.ones(1)) @ gradient).backward()
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
print(float(model.weight.grad.full_tensor()[0]))
dist.destroy_process_group()
"""


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
def test_the_shards_of_fsdp2_are_clipped_by_the_whole_models_norm(tmp_path):
    on_cpu = os.environ | {"GLOO_SOCKET_IFNAME": "lo", "CUDA_VISIBLE_DEVICES": ""}
    words = [sys.executable, "-c", RANK, tmp_path]
    ranks = [subprocess.Popen([*words, n], stdout=subprocess.PIPE, env=on_cpu) for n in "01"]
    gradients = [float(rank.communicate()[0]) for rank in ranks]
    assert gradients == pytest.approx([6 / math.hypot(3, 4)] * 2)
