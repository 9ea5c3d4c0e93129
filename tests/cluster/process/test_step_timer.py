"""The time of a step with the whole batch, against loops whose clock follows a formula."""

import random
from collections.abc import Callable
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch
import torch._dynamo
from torch import Tensor, nn
from torch.nn.modules.module import _has_any_global_hook
from torch.optim.optimizer import _global_optimizer_pre_hooks
from torch.utils.checkpoint import checkpoint

from gossamer.cluster.process.timing import batch_trial, step_timer
from gossamer.cluster.process.timing.scratch import NoTrial
from gossamer.cluster.process.timing.step_timer import StepTimer, TimedTraining, WholeStep

BATCH, WIDTH, OPTIMIZER_S = 4, 8, 0.5
CLOCK = SimpleNamespace(now_s=0.0, loading_s=0.0, sizes=set())


@pytest.fixture(autouse=True)
def manual_clock(monkeypatch: pytest.MonkeyPatch) -> None:
    CLOCK.sizes.clear()
    for module in (batch_trial, step_timer):
        monkeypatch.setattr(module, "unhindered_clock", lambda: CLOCK.now_s)
    monkeypatch.setitem(torch._dynamo.utils.counters["stats"], "unique_graphs", 0)


class Model(nn.Module):
    """Its pass takes `fixed_s`, and `example_s` for each example."""

    def __init__(self, fixed_s: float = 1.0, example_s: float = 0.25) -> None:
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH), nn.Dropout())
        self.times_s = fixed_s, example_s

    def forward(self, inputs: Tensor) -> Tensor:
        fixed_s, example_s = self.times_s
        CLOCK.now_s += fixed_s + example_s * len(inputs)
        CLOCK.sizes.add(len(inputs))
        return self.compute(inputs)

    def compute(self, inputs: Tensor) -> Tensor:
        return self.layers(inputs)


class SlowOptimizer(torch.optim.Optimizer):
    def step(self, closure: Callable[[], object] | None = None) -> None:
        if closure is not None:
            closure()
        CLOCK.now_s += OPTIMIZER_S
        for parameter in self.param_groups[0]["params"]:
            parameter.data -= 0.1 * parameter.grad


def train(
    model: nn.Module,
    *,
    accumulation: int = 1,
    enlargement: int = 1,
    has_closure: bool = False,
    loading_s: float = 0.0,
    outside_s: float = 0.0,
    **changes: Any,
) -> WholeStep:
    """Train a site that has one micro-batch where the program has `accumulation` larger ones."""
    training = TimedTraining(
        model=model, device=torch.device("cpu"), divisor=accumulation * enlargement,
        micro_batch=BATCH, whole_micro_batch=enlargement * BATCH, num_steps=1000,
        free_bytes=lambda: 10**9, loading_s=lambda: CLOCK.loading_s,
    )  # fmt: skip
    timer = StepTimer(replace(training, **changes))
    optimizer = SlowOptimizer(model.parameters(), {})

    def add_gradients() -> None:
        CLOCK.loading_s += loading_s
        CLOCK.now_s += loading_s + outside_s
        model(torch.randn(BATCH, WIDTH)).square().mean().backward()

    hooks = list(_global_optimizer_pre_hooks)
    for _ in range(12):
        if not has_closure:
            add_gradients()
        optimizer.step(add_gradients if has_closure else None)
        optimizer.zero_grad()  # before the timer's turn, as in a Trainer
        timer.end_step()
        timer.begin_step()
        assert list(_global_optimizer_pre_hooks) == hooks  # other threads may iterate over them
    timer.close()
    assert not _has_any_global_hook()
    return timer.result


@pytest.mark.parametrize("has_closure", [False, True])
@pytest.mark.parametrize(("accumulation", "enlargement"), [(4, 1), (1, 3), (2, 2)])
def test_a_whole_step_has_all_micro_batches_and_one_optimizer_step(
    accumulation: int, enlargement: int, has_closure: bool
) -> None:
    sizes = {"accumulation": accumulation, "enlargement": enlargement}
    step = train(Model(), has_closure=has_closure, loading_s=0.3, **sizes)
    whole_s = OPTIMIZER_S + accumulation * (1 + enlargement * (0.25 * BATCH + 0.3))
    assert step.site_s == pytest.approx(OPTIMIZER_S + 2.3)
    assert step.alone_s * accumulation * enlargement == pytest.approx(whole_s)


class Stateful(Model):
    """Its output depends on all that a trial could disturb."""

    def __init__(self) -> None:
        super().__init__()
        self.num_calls = 0
        self.history: list[float] = []
        self.sums = torch.zeros(())
        self.draws = random.Random(0)
        self.offset = nn.Parameter(torch.zeros(WIDTH))
        self.seen = seen = SimpleNamespace(count=0)
        self.layers[0].register_forward_hook(lambda *_: setattr(seen, "count", seen.count + 1))

    def compute(self, inputs: Tensor) -> Tensor:
        self.num_calls += 1
        self.history.append(random.random() + np.random.rand() + self.draws.random())
        self.sums += 1
        self.offset.data = self.offset.data + 0.01
        shift = self.num_calls + sum(self.history) + self.sums + self.seen.count
        with torch.autocast("cpu", torch.bfloat16):
            hidden = checkpoint(self.layers, inputs, use_reentrant=False)
        return hidden + self.offset + shift / 100


class ChangesWeights(Model):
    def compute(self, inputs: Tensor) -> Tensor:
        self.layers[0].weight.data.mul_(0.99)
        return self.layers(inputs)


class HasGenerator(Model):
    def __init__(self) -> None:
        super().__init__()
        self.generator = torch.Generator().manual_seed(0)

    def compute(self, inputs: Tensor) -> Tensor:
        return self.layers(inputs + torch.rand((), generator=self.generator))


class HasHelpers(Model):
    def __init__(self) -> None:
        super().__init__()
        self.annealing = SimpleNamespace(step=0)
        self.statistics: dict[str, list[int]] = {"sizes": []}
        self.counts = np.zeros(1)

    def compute(self, inputs: Tensor) -> Tensor:
        self.annealing.step += 1
        self.statistics["sizes"].append(len(inputs))
        self.counts += 1
        shift = self.annealing.step + sum(self.statistics["sizes"]) + self.counts.item()
        return self.layers(inputs) + shift / 100


class SometimesChangesWeights(Model):
    def compute(self, inputs: Tensor) -> Tensor:
        if random.random() < 0.4:  # not in the draw that follows the timed steps
            self.layers[0].weight.data.mul_(0.99)
        return self.layers(inputs)


class Recomputed(torch.autograd.Function):
    """Checkpointing as reversible layers do it, with a `backward` of its own."""

    @staticmethod
    def forward(ctx: Any, layer: nn.Module, inputs: Tensor) -> Tensor:
        ctx.layer, ctx.inputs = layer, inputs.detach().requires_grad_()
        return layer(inputs)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[None, Tensor]:
        with torch.enable_grad():
            ctx.layer(ctx.inputs).backward(gradient)
        return None, ctx.inputs.grad


class CallsBackward(Model):
    def __init__(self) -> None:
        super().__init__()
        self.last = nn.Linear(WIDTH, WIDTH)

    def compute(self, inputs: Tensor) -> Tensor:
        return Recomputed.apply(self.last, self.layers(inputs))


class NeedsItsBatch(Model):
    def compute(self, inputs: Tensor) -> Tensor:
        return self.layers(inputs.view(BATCH, WIDTH))


@pytest.mark.parametrize(
    ("kind", "reason"),
    [
        (Stateful, ""),
        (ChangesWeights, "change its state"),
        (HasGenerator, "change its state"),
        (HasHelpers, ""),
        (SometimesChangesWeights, ""),
        (CallsBackward, "calls `backward` itself"),
        (NeedsItsBatch, "has raised RuntimeError"),
    ],
)
def test_a_trial_changes_no_bit_of_the_training(kind: type[Model], reason: str) -> None:
    def trained(enlargement: int) -> tuple[WholeStep, dict[str, Tensor]]:
        torch.manual_seed(0)
        random.seed(0)
        np.random.seed(0)
        model = kind()
        return train(model, enlargement=enlargement), model.state_dict()

    _, expected = trained(1)
    step, state = trained(2)
    torch.testing.assert_close(state, expected, rtol=0, atol=0)
    assert reason in step.why_unknown and bool(step.site_s) != bool(reason)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"free_bytes": lambda: 5000}, "may not fit"),  # enough for the gradients alone
        ({"free_bytes": lambda: None}, "may not fit"),
        ({"num_steps": 100}, "too short"),
        ({"micro_batch": 2}, "first dimension"),
    ],
)
def test_no_whole_batch_is_tried_that_is_costly_or_unsafe(
    changes: dict[str, Any], reason: str
) -> None:
    assert reason in train(Model(), enlargement=16, **changes).why_unknown
    assert CLOCK.sizes == {BATCH}


def test_indices_that_a_model_shifts_in_place_are_not_shifted_again() -> None:
    class Shifting(nn.Embedding):
        def forward(self, ids: Tensor) -> Tensor:
            return super().forward(ids.add_(5))

    model, ids, cpu = Shifting(6, 1), torch.zeros(BATCH, dtype=torch.int64), torch.device("cpu")
    model(ids)
    call = batch_trial.ModuleCall(model, ((ids,), {}), None)
    with pytest.raises(NoTrial, match="change its state"):
        batch_trial.BatchTrial(model, [call], cpu, lambda: 10**9).times(BATCH, 2 * BATCH, 1)


def test_a_large_table_is_not_copied() -> None:
    class WithTable(Model):
        def compute(self, inputs: Tensor) -> Tensor:
            assert self.table is table
            return self.layers(inputs)

    model = WithTable()
    model.table = table = torch.zeros(()).expand(10**8)
    assert train(model, enlargement=2).site_s


def test_a_compiled_program_is_not_compiled_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(torch._dynamo.utils.counters["stats"], "unique_graphs", 1)
    assert "compiled" in train(Model(), enlargement=2).why_unknown
    assert train(Model(), accumulation=2).site_s == pytest.approx(2.5)


def test_a_model_that_is_compiled_after_the_recording_gets_no_trial() -> None:
    class CompiledLater(Model):
        def compute(self, inputs: Tensor) -> Tensor:
            if self.layers[1].num_batches_tracked == step_timer.WARM_UP_STEPS + 1:
                torch._dynamo.utils.counters["stats"]["unique_graphs"] = 1
            return self.layers(inputs)

    assert "compiled" in train(CompiledLater(), enlargement=2).why_unknown
    assert CLOCK.sizes == {BATCH}


@pytest.mark.extended
@pytest.mark.parametrize("calls_itself", [True, False])
def test_lightnings_step_under_ddp_is_timed_by_the_calls_within_it(calls_itself: bool) -> None:
    from pytorch_lightning.strategies.strategy import _ForwardRedirection

    class Redirected(nn.Sequential):
        def training_step(self, batch: Tensor, index: int) -> Tensor:
            return super().__call__(batch) if calls_itself else self[0](batch)

        def __call__(self, batch: Tensor) -> Tensor:
            return _ForwardRedirection()(super().__call__, self, "training_step", batch, 0)

    step = train(Redirected(Model()), enlargement=2)
    assert 2 * step.alone_s == pytest.approx(OPTIMIZER_S + 1 + 0.25 * 2 * BATCH)


def test_time_outside_the_model_is_not_guessed() -> None:
    assert train(Model(), enlargement=2, outside_s=7.5).why_unknown.startswith("75% of a step")
