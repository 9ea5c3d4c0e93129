"""GASLoC's accelerated form against its update with matrices, and the theory's rates of gossip."""

import math
from typing import Any

import numpy as np
import pytest
import torch

from gossamer.comm.mixing.spectra import fastest_gossip
from gossamer.comm.mixing.topologies import TOPOLOGIES
from gossamer.errors import ConfigError
from gossamer.methods import DSGD, AcceleratedGASLoC, DiLoCo, FactoredGossip, LocalSGD, Method
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.tasks.toy import Vector
from gossamer.training.layout import ParameterLayout
from gossamer.training.settings import Training
from harnesses.toy_tasks import Quadratic, TinyMLP

SGD = Training(optimizer="sgd", learning_rate=0.1, schedule="constant", clip_norm=0, weight_decay=0)
ADAMW = Training(learning_rate=0.02, clip_norm=0)
BOWL = Quadratic(12, 9, noise=0.5, heterogeneity=1.0, condition=4.0, dtype=torch.float64)
MLP = TinyMLP(dtype=torch.float64)


def run(method: Method, **given_: Any) -> SimulationResult:
    given_.setdefault("task", MLP)
    given_.setdefault("training", ADAMW)
    given_.setdefault("workers", 8)
    given_.setdefault("rounds", 4)
    given_.setdefault("measure", Measure(every=0))
    return simulate(method=method, **given_)


def distance(a: SimulationResult, b: SimulationResult) -> float:
    return float((a.parameters - b.parameters).abs().max())


def by_matrices(method: AcceleratedGASLoC, *, workers: int, rounds: int) -> np.ndarray:
    """The update as it is written, with stacked rows, Lambda and closed-form gradients."""
    x = np.zeros((workers, BOWL.num_parameters))
    curvature = BOWL.curvature.numpy()
    previous = x.copy()
    for t in range(rounds):
        end = x.copy()
        for step in range(t * method.inner_steps, (t + 1) * method.inner_steps):
            batches = [BOWL.train_batch(w, step) for w in range(workers)]
            centres, noise = (np.stack([b[k].numpy() for b in batches]) for k in (0, 1))
            end = end - 0.1 * (curvature * (end - centres) + noise)
        graph = method.graph(seed=0, round_index=t, members=tuple(range(workers)))
        u = x + method.eta * (end - x)
        x = u - method.alpha * graph.laplacian() @ u + method.gamma * (u - previous)
        previous = u
    return x


@pytest.mark.standard
@pytest.mark.sampled
@pytest.mark.parametrize("topology", sorted(set(TOPOLOGIES) - {"edges"}))
def test_the_update_on_every_topology(topology: str) -> None:
    method = AcceleratedGASLoC(
        inner_steps=3, topology=topology, eta=0.8, alpha=0.9, gamma=0.4, allow_unstable=True
    )
    result = run(method, task=BOWL, training=SGD, workers=9, rounds=4).parameters.numpy()
    expected = by_matrices(method, workers=9, rounds=4)
    np.testing.assert_allclose(result, expected, rtol=0, atol=1e-13)
    assert np.abs(expected - expected.mean(0)).max() > 1e-3


def test_an_edge_list_and_other_weights() -> None:
    edges = {"name": "edges", "pairs": [[0, 1], [1, 2], [2, 3], [3, 0], [0, 2]]}
    method = AcceleratedGASLoC(
        inner_steps=2, topology=edges, weights="laplacian", alpha=0.2, gamma=0.3
    )
    result = run(method, task=BOWL, training=SGD, workers=4, rounds=7).parameters.numpy()
    expected = by_matrices(method, workers=4, rounds=7)
    np.testing.assert_allclose(result, expected, rtol=0, atol=1e-13)


# ------------------------------------------------------------------------------- what it reduces to


@pytest.mark.extended
def test_without_momentum_on_the_complete_graph_it_is_diloco_without_momentum() -> None:
    one = run(AcceleratedGASLoC(inner_steps=3, topology="complete", alpha=1, gamma=0, eta=0.6))
    two = run(DiLoCo(inner_steps=3, outer_learning_rate=0.6, outer_momentum=0))
    assert distance(one, two) < 1e-14
    # with momentum it is not, and on this loss not even in the mean
    one = run(AcceleratedGASLoC(inner_steps=3, topology="complete", alpha=1, gamma=0.9, eta=0.6))
    two = run(DiLoCo(inner_steps=3, outer_learning_rate=0.6, outer_momentum=0.9))
    assert float((one.parameters.mean(0) - two.parameters[0]).abs().max()) > 1e-6


def test_one_worker_has_outer_nesterov() -> None:
    method = AcceleratedGASLoC(inner_steps=3, alpha=1, eta=0.7, gamma=0.9)
    one = run(method, workers=1, rounds=20)
    assert distance(one, run(DiLoCo(inner_steps=3), workers=1, rounds=20)) < 2e-14
    assert one.summary["bytes_sent_total"] == 0


@pytest.mark.sampled
@pytest.mark.parametrize("topology", ["ring", "random_pairs", "one_peer_exponential"])
def test_without_momentum_and_with_one_step_it_is_adapt_then_combine(topology: str) -> None:
    method = AcceleratedGASLoC(inner_steps=1, topology=topology, eta=1, alpha=1, gamma=0)
    one = run(method, training=SGD, rounds=6)
    dsgd = DSGD(inner_steps=1, topology=topology, order="adapt_then_combine")
    assert distance(one, run(dsgd, training=SGD, rounds=6)) < 1e-15
    assert float(one.parameters.std(0).max()) > 1e-4


def test_without_momentum_on_the_complete_graph_it_is_local_sgd() -> None:
    method = AcceleratedGASLoC(inner_steps=4, topology="complete", eta=1, alpha=1, gamma=0)
    assert distance(run(method, workers=4), run(LocalSGD(inner_steps=4), workers=4)) < 1e-14


def test_without_momentum_it_is_factored_gossip_with_one_matching() -> None:
    method = AcceleratedGASLoC(inner_steps=3, topology="random_pairs", eta=0.6, alpha=1, gamma=0)
    gossip = FactoredGossip(
        inner_steps=3, mix1="pair", mix2="pair", matchings="shared",
        outer_learning_rate=0.6, outer_momentum=0,
    )  # fmt: skip
    assert distance(run(method, rounds=6), run(gossip, rounds=6)) < 1e-14


# --------------------------------------------------------------------------------- gossip by itself


class Scattered:
    """Each worker is thrown somewhere by its first step, and there is no gradient afterwards.

    Opposite workers are thrown opposite ways, so that the mean stays 0 and digits are not lost
    to it while the disagreement shrinks by many orders of magnitude.
    """

    def __init__(self, num_workers: int, num_parameters: int) -> None:
        generator = torch.Generator().manual_seed(0)
        half = torch.randn(
            num_workers // 2, num_parameters, generator=generator, dtype=torch.float64
        )
        self._throws = torch.cat([half, -half])

    def build(self) -> Vector:
        return Vector(self._throws.shape[1], torch.float64)

    def train_batch(self, worker: int, step: int) -> torch.Tensor:
        throw = self._throws[worker]
        return throw if step == 0 else torch.zeros_like(throw)

    def eval_batches(self) -> list[torch.Tensor]:
        return [torch.zeros_like(self._throws[0])]

    def loss(self, model: Vector, batch: torch.Tensor) -> torch.Tensor:
        return (batch * model()).sum()


def disagreement(gamma: float | str, *, workers: int, rounds: int) -> np.ndarray:
    """Mean squared disagreement after each round, on a ring with the best `alpha`."""
    result = simulate(
        method=AcceleratedGASLoC(inner_steps=1, gamma=gamma, eta=1), task=Scattered(workers, 8),
        training=SGD, workers=workers, rounds=rounds, measure=Measure(every=1),
    )  # fmt: skip
    measured = [e for e in result.history if e["kind"] == "measure" and e["round"] >= 1]
    return np.array([event["consensus_l2"] for event in measured])


@pytest.mark.extended
def test_workers_agree_on_a_ring_as_fast_as_its_eigenvalues_allow() -> None:
    """`test_gossip_stability.py` has the ring of 32, and random graphs."""
    low, high = 2 - 2 * math.cos(2 * math.pi / 8), 4
    squares = disagreement(0, workers=8, rounds=60)
    rate = (squares[-1] / squares[39]) ** (0.5 / 20)
    assert rate == pytest.approx((high - low) / (high + low), abs=1e-3)
    squares = disagreement("auto", workers=8, rounds=60)
    # Both ends of the spectrum are double roots: x_t goes as t rate^t, and t is divided out.
    rate = (squares[-1] / squares[39] * (40 / 60) ** 2) ** (0.5 / 20)
    low, high = math.sqrt(low), math.sqrt(high)
    assert rate == pytest.approx((high - low) / (high + low), abs=2e-3)


# ---------------------------------------------------------------------------------- what it refuses


def refused(workers: int = 8, **given_: Any) -> str:
    method = AcceleratedGASLoC(**given_)
    with pytest.raises(ConfigError) as caught:
        method.validate_for(ParameterLayout.of(Vector(3, torch.float32)), workers)
    return str(caught.value)


def test_an_unstable_choice_is_refused_with_its_rate_and_a_stable_one() -> None:
    pairs = {"topology": "random_pairs", "alpha": 1, "gamma": 0.9}
    assert refused(**pairs) == (
        "method.gamma = 0.9 with alpha = 1 lets the workers drift apart: on random_pairs with 8 "
        "workers their squared disagreement changes by a factor of 1.17 in a round; alpha = 1 with "
        "gamma = 0.6 is stable (0.851); or set method.allow_unstable = true"
    )
    # twice the Laplacian of a ring: no momentum helps, a smaller alpha does
    assert "alpha = 0.25 with gamma = 0 is stable" in refused(weights="laplacian", alpha=2, gamma=0)
    layout = ParameterLayout.of(Vector(3, torch.float32))
    AcceleratedGASLoC(**pairs, allow_unstable=True).validate_for(layout, 8)
    AcceleratedGASLoC(**pairs).validate_for(layout, 1)
    AcceleratedGASLoC().validate_for(layout, 1)


@pytest.mark.parametrize(
    ("given_", "message"),
    [
        ({"alpha": 0}, "^alpha: a number above 0 expected, got 0$"),
        ({"gamma": 1}, "^gamma: a number from 0 to below 1 expected, got 1$"),
        ({"topology": "random_pairs"}, '^alpha and gamma: "auto" needs a fixed graph, and random_'),
        ({"eta": 0}, "^eta: .*greater than 0; got 0$"),
    ],
)
def test_mistakes_are_named(given_: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        AcceleratedGASLoC(**given_)


def test_auto_is_the_best_pair_of_the_rounds_graph() -> None:
    method = AcceleratedGASLoC(topology="star")
    for members in ((0, 1, 2, 3, 4), (0, 2, 4)):
        graph = method.graph(seed=0, round_index=0, members=members)
        assert method.choice(graph) == fastest_gossip(graph.laplacian())
    method.validate_for(ParameterLayout.of(Vector(3, torch.float32)), 5)
    one = AcceleratedGASLoC(gamma=0.3)
    graph = one.graph(seed=0, round_index=0, members=tuple(range(6)))
    assert one.choice(graph).gamma == 0.3


def test_cost_is_a_vector_to_each_neighbour() -> None:
    result = run(AcceleratedGASLoC(inner_steps=2), workers=6, rounds=5)
    sent = result.summary["bytes_by_kind"]
    assert sent == {"mix": 8 * result.summary["parameters"] * 2 * 6 * 5}
