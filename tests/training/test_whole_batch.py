"""A divided batch is clipped as the whole one is, and SGD's rate goes by its noise."""

import json
import math

import pytest
import torch
from torch import nn

from gossamer.comm.state import progress_of, set_progress
from gossamer.training.engine import Engine
from gossamer.training.scaling.rate_limits import GradientNoise
from gossamer.training.scaling.step_factor import ScalingRule
from gossamer.training.scaling.whole_batch import RecentParts, sketch_of, whole_norm
from gossamer.training.settings import Training


def estimated_norm(gradients, divisor):
    recent = RecentParts(divisor)
    for gradient in gradients:
        norm = whole_norm(recent, gradient.norm(), sketch_of(gradient.chunk(3), gradient.device))
    return float(norm)


@pytest.mark.parametrize("signal", [0, 0.5, 10])
@pytest.mark.parametrize(("size", "tolerance"), [(100, 1e-5), (100_000, 0.15)])
def test_the_norm_is_that_of_the_latest_gradients_mean(signal, size, tolerance):
    gradients = signal + torch.randn(6, size, generator=torch.Generator().manual_seed(0))
    expected = float(gradients[-4:].mean(dim=0).norm())
    assert estimated_norm(gradients, 4) == pytest.approx(expected, rel=tolerance)


def test_oscillating_gradients_are_still_clipped_and_zeros_have_no_norm():
    assert estimated_norm(torch.tensor([[8.0], [-8.0]] * 2), 4) == 2
    assert estimated_norm(torch.zeros(2, 3), 4) == 0


def test_means_leave_out_missing_and_overflowing_steps_and_take_a_share_of_the_oldest():
    recent = RecentParts(2.5)
    means = [float(recent.mean_with(torch.tensor([x]))) for x in (2, 4, math.inf, 10)]
    assert means == [2, 3, math.inf, (10 + 4 + 2 / 2) / 2.5]


class RareClass:
    """One logit, and batches of eight labels of which one is 1."""

    def build(self):
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        return model

    def train_batch(self, worker, step):
        return torch.eye(8)[3]

    def loss(self, model, labels):
        logits = model.weight.view(1).expand_as(labels)
        return nn.functional.binary_cross_entropy_with_logits(logits, labels)


def worker_of_four(*, optimizer="sgd", **given):
    training = Training(
        workers=4, batch_size=8, global_batch="keep", optimizer=optimizer, schedule="constant",
        warmup_steps=0, weight_decay=0, device="cpu", **given,
    )  # fmt: skip
    engine = Engine(RareClass(), training, seed=0, total_steps=200, real=True)
    _, (replica,) = engine.new_replicas(1)
    replica.scaling_rule = ScalingRule(is_on=True)
    return engine, replica


# By its own norm, the rare part's gradient is 0.2, against three of the probability's size.
def test_a_recipe_that_clips_learns_a_rare_class():
    """Clipping each part of the batch on its own would give 0.2 / 3."""
    engine, replica = worker_of_four(learning_rate=0.1, momentum=0.9, clip_norm=0.2)
    engine.train(replica, 200)
    assert float(replica.parameters.sigmoid()) == pytest.approx(1 / 8, abs=0.005)


# The first part has a loss of ln 2 and a gradient of 1/2.
@pytest.mark.parametrize(
    ("optimizer", "rate", "used"),
    [
        ("sgd", 0.01, 0.01),
        ("sgd", 4.0, math.log(2) * 4),
        ("sgd", 40.0, 20.0),
        ("torch.optim:Adagrad", 40.0, 80.0),
        ("torch.optim:Adadelta", 40.0, 80.0),
    ],
)
def test_only_a_rate_of_sgd_above_its_noise_limit_is_lowered(optimizer, rate, used):
    engine, replica = worker_of_four(optimizer=optimizer, learning_rate=rate)
    engine.train(replica, 2)
    assert replica.learning_rate == pytest.approx(used)


def test_momentum_lowers_the_limit_as_it_lengthens_the_steps():
    assert GradientNoise(6.0, 2.0).limit({"momentum": 0.9}) == pytest.approx(0.3)


@pytest.mark.parametrize("loss", [math.nan, -1.0])
def test_without_a_positive_loss_no_rate_is_known_to_be_harmless(loss):
    assert GradientNoise().after(loss, 1e-9).limit({"momentum": 0}) == 0


def test_a_worker_resumes_exactly_within_a_batch():
    settings = {"learning_rate": 20.0, "clip_norm": 0.2, "momentum": 0}
    engine, replica = worker_of_four(**settings)
    engine.train(replica, 2)
    later_engine, later = worker_of_four(**settings)
    later.parameters.copy_(replica.parameters)
    set_progress(later, json.loads(json.dumps(progress_of(replica))))
    engine.train(replica, 3)
    later_engine.train(later, 3)
    assert torch.equal(later.parameters, replica.parameters)
