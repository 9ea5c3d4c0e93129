"""Ordinary programs get the same weights at one site as alone, in about the same memory."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import accumulate
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.autograd.profiler import profile
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.checkpoint import checkpoint

import gossamer as gm
from harnesses.joining import coordinator_and_syncers

pytestmark = pytest.mark.extended

WIDTH = 16
ROWS = 2048
BATCH_BYTES = 4 * ROWS * WIDTH  # sixty times the trained weights, of which a site has copies
STEPS = 8


class FourBitProduct(torch.autograd.Function):
    """Multiplies by packed weights, which each pass unpacks anew, as bitsandbytes does."""

    @staticmethod
    def unpack(packed: Tensor) -> Tensor:
        return (torch.cat([packed & 15, packed >> 4]) - 7.5) / 20

    @staticmethod
    def forward(ctx: Any, inputs: Tensor, packed: Tensor) -> Tensor:
        ctx.packed = packed
        return inputs @ FourBitProduct.unpack(packed)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return gradient @ FourBitProduct.unpack(ctx.packed).T, None


class QLoraLayer(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        packed = torch.randint(256, (WIDTH // 2, WIDTH), dtype=torch.uint8)
        self.packed = nn.Parameter(packed, requires_grad=False)
        self.adapter = nn.Sequential(nn.Linear(WIDTH, 2), nn.Linear(2, WIDTH))

    def forward(self, inputs: Tensor) -> Tensor:
        return FourBitProduct.apply(inputs, self.packed) + self.adapter(inputs)


def mlp() -> nn.Sequential:
    return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, WIDTH))


class Loop:
    """A program's objects, and the kinds of steps that it may make."""

    def __init__(self, program: Program) -> None:
        torch.manual_seed(0)
        self.model = program.model().to(program.dtype)
        self.trained = [weight for weight in self.model.parameters() if weight.requires_grad]
        self.optimizer = program.optimizer(self.trained, lr=0.01)
        self.ema = AveragedModel(self.model, multi_avg_fn=get_ema_multi_avg_fn(0.9))
        generator = torch.Generator().manual_seed(1)
        self.batch = lambda: torch.rand(ROWS, WIDTH, generator=generator).to(program.dtype)

    def loss(self, forward: Callable[[Tensor], Tensor] | None = None) -> Tensor:
        batch = self.batch()
        return ((forward or self.model)(batch) - batch).square().mean()

    def plain(self, forward: Callable[[Tensor], Tensor] | None = None) -> None:
        self.loss(forward).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()

    def autocast(self) -> None:
        self.plain(torch.autocast("cpu", torch.bfloat16)(self.model))

    def checkpointed(self) -> None:
        self.plain(partial(checkpoint, self.model, use_reentrant=False))

    def accumulated(self) -> None:
        for _ in range(3):
            self.loss().backward()
        nn.utils.clip_grad_norm_(self.trained, 0.1)
        self.optimizer.step()
        self.optimizer.zero_grad()

    def twice(self) -> None:
        self.accumulated()
        self.accumulated()

    def compiled(self) -> None:
        model = torch.compile(self.model, backend="eager")
        self.loss(model).backward()
        torch.compile(self.optimizer.step, backend="eager")()
        self.optimizer.zero_grad()

    def compiled_validation(self) -> None:
        self.plain()
        self.validate(torch.compile(self.model, backend="eager", fullgraph=True))

    @torch.no_grad()
    def validate(self, model: Callable[[Tensor], Tensor]) -> float:
        return sum(float(self.loss(model)) for _ in range(8))

    def validated(self) -> None:
        self.plain()
        self.validate(self.model)

    def clamp(self) -> None:
        self.trained[0].data.clamp_(-0.1, 0.1)

    def clamped(self) -> None:
        self.plain()
        self.clamp()
        self.validate(self.model)

    def decayed(self) -> None:
        self.plain()
        self.trained[0].data.mul_(1 - 8e-6)

    def averaged(self) -> None:
        self.plain()
        self.ema.update_parameters(self.model)


@dataclass(frozen=True)
class Program:
    step: Callable[[Loop], None] = Loop.plain
    model: Callable[[], nn.Module] = mlp
    optimizer: Callable[..., torch.optim.Optimizer] = torch.optim.AdamW
    dtype: torch.dtype = torch.float32
    options: Callable[[Loop], dict[str, Any]] = lambda loop: {}
    codec: str = "none"  # the rounding of any other would hide small differences
    tolerance: float = 1e-5  # for a merge's rounding; Adam moves a weight by 0.01 in a step


def held_out(model: nn.Module) -> Tensor:
    return model(torch.ones(ROWS, WIDTH)).square().mean()


SGD = partial(torch.optim.SGD, momentum=0.9)
PROGRAMS = {
    "validation in the loop": Program(Loop.validated),
    "evaluate=": Program(options=lambda _: {"evaluate": held_out}),
    "default codec": Program(codec="auto", tolerance=0.02),
    "bf16": Program(dtype=torch.bfloat16, tolerance=4e-3),
    "autocast": Program(Loop.autocast, tolerance=1e-3),
    "QLoRA, two updates": Program(Loop.twice, lambda: nn.Sequential(QLoraLayer(), QLoraLayer())),
    "compiled step": Program(Loop.compiled, optimizer=torch.optim.SGD),
    "compiled validation": Program(Loop.compiled_validation),
    "activation checkpoints": Program(Loop.checkpointed),
    "batch norm": Program(Loop.accumulated, lambda: mlp().append(nn.BatchNorm1d(WIDTH)), SGD),
    "EMA": Program(Loop.averaged, options=lambda loop: {"ema": loop.ema}),
    "decay by hand": Program(Loop.decayed, optimizer=SGD, tolerance=5e-7),
    "clamp": Program(Loop.clamped),
    "project=": Program(options=lambda loop: {"project": loop.clamp}),
}


def allocations(profiler: profile) -> Iterator[int]:
    """Yield the bytes of each tensor that this thread has allocated; negative if it was freed."""
    events = sorted(profiler.kineto_results.events(), key=lambda event: event.start_ns())
    return (event.nbytes() for event in events if event.name() == "[memory]")


def train(program: Program, address: str | None, **options: Any) -> tuple[Any, int]:
    """Return the trained tensors, and the peak bytes of those that the loop's thread has made."""
    torch.compiler.reset()
    loop = Loop(program)
    options |= program.options(loop)
    run = gm.join(address, model=loop.model, optimizer=loop.optimizer, **options)
    with profile(profile_memory=True) as profiler:
        for _ in run.steps(STEPS):
            program.step(loop)
            run.step(1.0)
    return (loop.model.state_dict(), loop.ema.state_dict()), max(accumulate(allocations(profiler)))


@pytest.mark.filterwarnings("ignore:.*torch.jit.script_method")  # an import of the compiler
@pytest.mark.parametrize("name", PROGRAMS)
def test_one_site_trains_as_the_program_alone(name: str, tmp_path: Path) -> None:
    program = PROGRAMS[name]
    alone, alone_bytes = train(program, None, folder=tmp_path / "alone")
    method = gm.build_method("recommended", {"codec": program.codec, "codec_down": program.codec})
    with coordinator_and_syncers(tmp_path, method, workers=1, rounds=None) as address:
        at_site, site_bytes = train(program, address, method=method)
    assert alone_bytes > BATCH_BYTES
    assert site_bytes < alone_bytes + BATCH_BYTES / 2
    torch.testing.assert_close(at_site, alone, rtol=0, atol=program.tolerance)
