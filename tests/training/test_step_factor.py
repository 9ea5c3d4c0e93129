"""The rule of the step factor, and its use in simulations."""

from types import SimpleNamespace

import pytest
import torch
from torch import nn

from gossamer.methods import DecoupledDiLoCo
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import Faults
from gossamer.training.engine import Engine
from gossamer.training.optimizers.inner import InnerOptimizer
from gossamer.training.scaling.rate_limits import safe_rate, safe_rate_of_tables
from gossamer.training.scaling.step_factor import Scaling, ScalingRule
from gossamer.training.scaling.step_plan import StepPlan
from gossamer.training.settings import Training
from harnesses.decoupled_runs import run
from harnesses.toy_tasks import TinyMLP

RATE = 1e-6
METHOD = {"inner_steps": 8, "step_factor": "auto", "merge_every": "auto", "outer": "auto"}


def matrix(rows, size, *, is_trained=True, dtype=torch.float32):
    return nn.Parameter(torch.full((rows, 10), size, dtype=dtype), requires_grad=is_trained)


@pytest.mark.parametrize("kind", [float, torch.tensor])
def test_a_rate_is_raised_by_the_speedup_as_far_as_is_safe(kind):
    safe = safe_rate(nn.ParameterList([matrix(10, 0.02)]))

    def factor(rate, peak, speedup=4):
        used = Scaling(speedup=speedup).rate(kind(rate), kind(rate), peak=peak, safe=safe)
        return float(used) / rate

    assert factor(1e-5, 1e-5) == pytest.approx(4)
    assert factor(5e-5, 5e-5) == pytest.approx(2)
    assert factor(1e-6, 5e-5) == pytest.approx(2)  # the warm-up keeps its length
    assert factor(3e-4, 3e-4) == pytest.approx(1)  # as in published pretraining
    assert factor(3e-4, 1e-6) == pytest.approx(1)  # beyond what the program has declared
    assert factor(1e-5, 1e-5, speedup=0.5) == pytest.approx(1)


@pytest.mark.parametrize("kind", [float, torch.tensor])
@pytest.mark.parametrize(
    ("peak", "safe", "auto"), [(3e-4, 1e-4, 1), (1e-6, 1e-4, 1), (3e-4, 0, 1), (3e-4, 6e-4, 4)]
)
def test_a_rate_without_headroom_decays_as_written_unless_always(kind, peak, safe, auto):
    for always, factor in (False, auto), (True, 4):
        used = Scaling(speedup=4, always=always).rate(kind(3e-5), kind(3e-4), peak=peak, safe=safe)
        assert float(used) == pytest.approx(factor * 3e-5)


@pytest.mark.parametrize("kind", [float, torch.tensor])
@pytest.mark.parametrize(
    ("safe", "always", "share", "factor"),
    [
        (1.0, False, 1, 8 / 2),
        (0, False, 1, 1 / 2),
        (0, True, 1, 1 / 2),
        (0, True, 0.25, 4 / 2),
        (0, True, 0.1, 8 / 2),
    ],
)
def test_a_divided_batch_lowers_adams_factor_and_sgds_peak(kind, safe, always, share, factor):
    scaling = Scaling(speedup=8, batch_divisor=4, always=always)
    used = scaling.rate(kind(share * RATE), kind(RATE), peak=RATE, safe=safe)
    assert float(used) / (share * RATE) == pytest.approx(factor)


@pytest.mark.parametrize(
    ("global_batch", "steps", "batch"), [(None, 1000 // 4, 4 * 8), ("keep", 1000, 8)]
)
def test_a_recipe_with_tokens_is_as_much_faster_with_either_batch(global_batch, steps, batch):
    training = Training(workers=4, batch_size=8, tokens=8000, global_batch=global_batch)
    plan = StepPlan.of_recipe(training, steps)
    assert plan.describe() == (
        f"{steps} steps for each of 4 sites, with a global batch of {batch} "
        "(the program alone: 1000 steps, with a batch of 8)"
    )
    assert (plan.speedup(), plan.speedup(2.5)) == (4, 2.5)


@pytest.mark.parametrize(
    ("given", "is_named"),
    [({}, True), ({"global_batch": "grow"}, False), ({"batch_size": 3}, False)],
)
def test_a_recipe_that_loses_steps_is_told_how_to_keep_them(given, is_named):
    training = Training(**{"workers": 2, "batch_size": 4, "tokens": 80} | given)
    engine = Engine(TinyMLP(), training, seed=0, total_steps=10, real=True)
    note = engine.opening_note(ScalingRule(is_on=True))
    assert ('"keep" would keep the steps' in note) == is_named


@pytest.mark.parametrize(("size", "dtype"), [(0.01, torch.bfloat16), (100, torch.int8)])
def test_adapters_go_by_the_frozen_weights_even_if_those_are_quantised(size, dtype):
    model = nn.Module()
    model.tokens = nn.Embedding.from_pretrained(torch.full((1000, 10), 0.01))
    model.base = matrix(48, size, is_trained=False, dtype=dtype)
    model.down, model.up = matrix(1, 0.5), matrix(1, 0.0)
    assert safe_rate(model) == pytest.approx(5 * safe_rate(nn.ParameterList([matrix(1, 0.01)])))


def test_a_tiny_adapter_gains_at_most_tenfold():
    model = nn.ParameterList([matrix(9999, 0.004, is_trained=False), matrix(1, 0.004)])
    assert safe_rate(model) == pytest.approx(10 * safe_rate(nn.ParameterList([matrix(1, 0.004)])))


@pytest.mark.parametrize("is_packed", [False, True])
def test_lora_and_qlora_have_the_same_cap(is_packed):
    model = nn.Module()
    model.tokens = nn.Embedding.from_pretrained(torch.full((10, 10), 0.011))
    model.base, model.up = matrix(100, 0.02, is_trained=False), matrix(1, 0.0)
    if is_packed:
        model.base = matrix(50, 7, is_trained=False, dtype=torch.uint8)
        model.base.quant_state = SimpleNamespace(shape=(100, 10))
    assert safe_rate(model) == 5e-4


def test_embeddings_have_a_safe_rate_of_their_own():
    table = nn.EmbeddingBag.from_pretrained(torch.full((10, 10), 2.0), freeze=False)
    assert safe_rate_of_tables(nn.Sequential(table, nn.Linear(10, 100))) == 0.01


def simulated_factors(monkeypatch, settings, tokens, train=None, **more):
    """Return the factors of all workers' steps, in order."""
    factors = []
    monkeypatch.setattr(InnerOptimizer, "step", lambda _, rate: factors.append(rate / RATE))
    training = Training(learning_rate=RATE, tokens=tokens, **train or {"schedule": "constant"})
    run(DecoupledDiLoCo(**METHOD | settings), workers=2, training=training, **more)
    return [round(factor, 2) for factor in factors]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("settings", "tokens", "speeds", "factor"),
    [
        ({}, 1000, (1, 0.25), 1.25),
        ({"due_steps": 2}, 1000, (1, 1), 2),
        ({"step_factor": "off"}, 1000, (1, 1), 1),
        ({}, None, (1, 1), 1),
    ],
)
def test_workers_that_divide_tokens_have_the_speedup_of_the_fastest(
    monkeypatch, settings, tokens, speeds, factor
):
    factors = simulated_factors(monkeypatch, settings, tokens, timing=Timing(speeds=speeds))
    assert max(factors) == factor and set(factors[-30:-10]) == {factor}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("settings", "last"),
    [
        ({}, 0.2),
        ({"merge_every": "round"}, 0.1),
        ({"merge_every": "round", "step_factor": "always"}, 0.2),
    ],
)
def test_frequent_merges_delay_the_decay_of_any_optimizer(monkeypatch, settings, last):
    train = {"optimizer": "sgd", "schedule_steps": 10}
    factors = simulated_factors(monkeypatch, settings, 1000, train)
    assert (max(factors), factors[-10]) == (1, last)


@pytest.mark.extended
def test_the_factor_follows_workers_that_join_and_leave(monkeypatch):
    faults = Faults(joins=[{"start": "12s"}], crashes=[{"worker": 1, "start": "45s"}])
    factors = simulated_factors(monkeypatch, {}, 4000, timing=Timing(step_time=1), faults=faults)
    assert (factors[15], max(factors), factors[-10]) == (2, 3, 2)


def test_a_resumed_simulation_has_the_same_factor(tmp_path):
    method, training = DecoupledDiLoCo(**METHOD), Training(learning_rate=RATE, tokens=1000)
    given = {"workers": 2, "training": training, "checkpoint_every": 3}
    whole = run(method, checkpoint_dir=tmp_path, **given)
    resumed = run(method, resume=min(tmp_path.iterdir()), checkpoint_dir=tmp_path / "new", **given)
    assert torch.equal(whole.parameters, resumed.parameters)
