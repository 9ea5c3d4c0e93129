"""NoLoCo against a textbook loop, as FG-DiLoCo with a lazy pair mix, and where it is stable."""

import itertools
from typing import Any

import numpy as np
import pytest
import torch
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from gossamer.comm.mixing.matchings import (
    group_of,
    pull_of_random_groups,
    random_groups,
    random_matching,
)
from gossamer.errors import ConfigError
from gossamer.methods import FactoredGossip, Method, NoLoCo
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.tasks.toy import PureNoise
from gossamer.training.settings import Training
from harnesses.tiers import by_tier, scheduled
from harnesses.toy_tasks import TinyMLP

SGD = Training(optimizer="sgd", learning_rate=0.1, schedule="constant", clip_norm=0, weight_decay=0)
NOISE = PureNoise(30, dtype=torch.float64)


def run(method: Method, **given_: Any) -> SimulationResult:
    given_.setdefault("task", NOISE)
    given_.setdefault("training", SGD)
    given_.setdefault("workers", 8)
    given_.setdefault("rounds", 10)
    return simulate(method=method, measure=Measure(every=0), **given_)


def step(
    phi: np.ndarray, theta: np.ndarray, delta: np.ndarray, groups: Any, *,
    alpha: float, beta: float, gamma: float,
) -> np.ndarray:  # fmt: skip
    """Return all workers' next phi [M, P]; changes their momentum `delta`."""
    new_phi = phi.copy()
    for group in map(list, groups):
        outer_gradient = (theta[group] - phi[group]).mean(0)
        for i in group:
            pull = phi[i] - phi[group].mean(0)
            delta[i] = alpha * delta[i] + beta * outer_gradient - gamma * pull
            new_phi[i] = phi[i] + delta[i]
    return new_phi


def textbook(
    groups_of_round: Any, *, workers: int, rounds: int, alpha: float, beta: float, gamma: float
) -> np.ndarray:
    """NoLoCo on pure noise, H = 2: what the released optimizer does, in numpy."""
    phi = np.zeros((workers, NOISE.num_parameters))
    delta = np.zeros_like(phi)
    for r in range(rounds):
        grads = [sum(NOISE.train_batch(w, s) for s in (2 * r, 2 * r + 1)) for w in range(workers)]
        theta = phi - 0.1 * torch.stack(grads).numpy()
        phi = step(phi, theta, delta, groups_of_round(r), alpha=alpha, beta=beta, gamma=gamma)
    return phi


@pytest.mark.parametrize(("workers", "size"), [(8, 2), (7, 2), (7, 3), (6, 6)])
def test_noloco_is_the_textbook_loop(workers: int, size: int) -> None:
    method = NoLoCo(inner_steps=2, group_size=size, alpha=0.4, beta=0.6, gamma=0.8)
    result = run(method, workers=workers, rounds=4, seed=3)

    def groups(r: int) -> Any:
        return random_groups(3, r, range(workers), size, "mix1")

    expected = textbook(groups, workers=workers, rounds=4, alpha=0.4, beta=0.6, gamma=0.8)
    np.testing.assert_allclose(result.parameters.numpy(), expected, rtol=0, atol=1e-13)
    assert float(result.parameters.std(0).mean()) > 1e-3 or size == workers


@pytest.mark.parametrize("members", [range(8), range(7), (5, 0, 9), (4,)])
def test_groups_of_two_are_the_pairs(members: Any) -> None:
    for r in range(20):
        groups = random_groups(7, r, members, 2, "mix1")
        pairs = random_matching(7, r, list(members), "mix1")
        assert tuple(g for g in groups if len(g) == 2) == pairs
        assert sorted(itertools.chain(*groups)) == sorted(members)


def test_groups_are_a_partition_and_refuse_nonsense() -> None:
    groups = random_groups(1, 0, range(11), 4)
    assert sorted(map(len, groups)) == [3, 4, 4]
    assert group_of(3, groups) == next(g for g in groups if 3 in g)
    assert group_of(99, groups) == (99,)
    with pytest.raises(ConfigError, match="must differ"):
        random_groups(1, 0, (2, 2), 2)
    with pytest.raises(ConfigError, match="at least one"):
        random_groups(1, 0, (2, 3), 0)


@pytest.mark.parametrize(("workers", "size"), [(8, 3), *scheduled((8, 2), (7, 2), (5, 5), (9, 4))])
def test_the_pull_is_what_random_groups_show_of_a_vectors_disagreement(
    workers: int, size: int
) -> None:
    x = np.random.default_rng(0).normal(size=workers)
    x -= x.mean()
    seen = 0.0
    for order in np.stack([np.random.default_rng(k).permutation(workers) for k in range(4000)]):
        for chunk in np.array_split(x[order], range(size, workers, size)):
            seen += float(((chunk - chunk.mean()) ** 2).sum())
    assert seen / 4000 / float(x @ x) == pytest.approx(
        pull_of_random_groups(workers, size), rel=0.02
    )


@pytest.mark.parametrize(("workers", "gamma"), [(5, 0.3), *scheduled((8, 0.7), (5, 1.0))])
def test_without_momentum_noloco_is_factored_gossip_with_a_lazy_pair_mix(
    workers: int, gamma: float
) -> None:
    task = TinyMLP(dtype=torch.float64)
    adamw = Training(learning_rate=0.02, clip_norm=0)
    noloco = NoLoCo(inner_steps=3, alpha=0, beta=0.8, gamma=gamma)
    gossip = FactoredGossip(
        inner_steps=3, mix1="pair", mix2="pair", mix1_weight=gamma, matchings="shared",
        outer_learning_rate=0.8, outer_momentum=0,
    )  # fmt: skip
    one = run(noloco, task=task, training=adamw, workers=workers, rounds=4).parameters
    other = run(gossip, task=task, training=adamw, workers=workers, rounds=4).parameters
    assert float((one - other).abs().max()) < 2e-14
    assert float(one.std(0).mean()) > 1e-4  # they do not agree by agreeing on everything
    momentum = noloco.model_copy(update={"alpha": 0.5})
    third = run(momentum, task=task, training=adamw, workers=workers, rounds=4).parameters
    assert float((third - other).abs().max()) > 1e-3


def test_a_lazy_first_mix_is_its_matrix() -> None:
    method = FactoredGossip(
        inner_steps=1, mix1="pair", mix2="none", mix1_weight=0.25, outer_momentum=0,
        outer_learning_rate=1,
    )  # fmt: skip
    z = torch.zeros(8, NOISE.num_parameters, dtype=torch.float64)
    for r in range(5):
        mixed = z.clone()
        for a, b in random_matching(0, r, range(8), "mix1"):
            mixed[a] = 0.875 * z[a] + 0.125 * z[b]
            mixed[b] = 0.875 * z[b] + 0.125 * z[a]
        z = mixed - 0.1 * torch.stack([NOISE.train_batch(w, r) for w in range(8)])
    assert torch.allclose(run(method, rounds=5).parameters, z, rtol=0, atol=1e-14)
    with pytest.raises(ConfigError, match="mix1_weight needs"):
        FactoredGossip(mix1="none", mix1_weight=0.5)


def mean_square_rate(alpha: float, gamma: float, pull: float) -> float:
    """Growth per round of E||phi||^2 of the pure gossip part, from its 3 second moments.

    With d the part of phi that the group sees: E<d, phi> = E<d, d> = pull E<phi, phi>, and
    E<d, delta> = pull E<phi, delta>.
    """
    columns = []
    for phi_phi, phi_delta, delta_delta in np.eye(3):
        new_delta = (
            alpha**2 * delta_delta
            - 2 * alpha * gamma * pull * phi_delta
            + gamma**2 * pull * phi_phi
        )
        cross = alpha * phi_delta - gamma * pull * phi_phi
        columns.append([phi_phi + 2 * cross + new_delta, cross + new_delta, new_delta])
    return float(np.abs(np.linalg.eigvals(np.array(columns).T)).max())


@pytest.mark.parametrize(
    ("alpha", "published"), [(0.0, 0.48), (0.3, 0.505), (0.5, 0.669), (0.7, 0.865), (0.9, 1.072)]
)
def test_the_rates_of_the_pure_gossip_part(alpha: float, published: float) -> None:
    assert mean_square_rate(alpha, 0.7, 4 / 7) == pytest.approx(published, abs=1e-3)


@given(
    alpha=st.floats(0, 0.98),
    workers=st.integers(2, 40),
    size=st.integers(2, 6),
)
@settings(derandomize=True, max_examples=by_tier(60), phases=[Phase.generate])
def test_the_largest_gamma_is_where_the_rate_passes_one(
    alpha: float, workers: int, size: int
) -> None:
    largest = NoLoCo(alpha=alpha, group_size=size, allow_unstable=True).largest_gamma(workers)
    pull = pull_of_random_groups(workers, size)
    assert mean_square_rate(alpha, largest * 0.995, pull) < 1
    assert mean_square_rate(alpha, largest * 1.005, pull) > 1
    assert all(mean_square_rate(alpha, share * largest, pull) < 1 for share in (0.02, 0.3, 0.7))


def test_an_unstable_pull_is_refused_and_named() -> None:
    with pytest.raises(ConfigError, match=r"gamma = 0.7 .* above 0 and below 0.4361") as error:
        run(NoLoCo(alpha=0.9))
    assert "0.9 to 1.68" in str(error.value)  # the published range, which is another
    with pytest.raises(ConfigError, match=r"above 0 and below 1\.615"):
        run(NoLoCo(gamma=0))
    run(NoLoCo(alpha=0.9, gamma=0.43, inner_steps=1), rounds=1)
    run(NoLoCo(alpha=0.9), workers=1, rounds=1)
    run(NoLoCo(alpha=0.9, inner_steps=1, allow_unstable=True), rounds=1)


def growth_per_round(alpha: float, gamma: float) -> float:
    """Of the mean square of many vectors, without gradients, between rounds 5 and 20."""
    totals = {5: 0.0, 20: 0.0}
    for seed in range(100):
        phi = np.random.default_rng(seed).normal(size=(8, 20))
        phi -= phi.mean(0)
        delta = np.zeros_like(phi)
        for r in range(21):
            if r in totals:
                totals[r] += float((phi**2).sum())
            groups = random_groups(seed, r, range(8), 2)
            phi = step(phi, phi, delta, groups, alpha=alpha, beta=0, gamma=gamma)
    return float((totals[20] / totals[5]) ** (1 / 15))


@pytest.mark.extended
@pytest.mark.parametrize(("alpha", "gamma"), [(0.5, 0.7), (0.7, 1.4), *scheduled((0.9, 0.7))])
def test_disagreement_grows_or_shrinks_as_computed(alpha: float, gamma: float) -> None:
    # The last one is inside the range that is quoted from the paper, and grows.
    growth = growth_per_round(alpha, gamma)
    assert growth == pytest.approx(mean_square_rate(alpha, gamma, 4 / 7), rel=0.07)
    assert (growth < 1) == ((alpha, gamma) == (0.5, 0.7))


@given(
    seed=st.integers(0, 1000),
    size=st.integers(2, 4),
    failures=st.floats(0, 0.6),
    unit=st.sampled_from(["worker", "transfer"]),
)
@settings(derandomize=True, max_examples=by_tier(10), phases=[Phase.generate])
def test_the_mean_does_not_depend_on_the_mixing_nor_on_failures(
    seed: int, size: int, failures: float, unit: Any
) -> None:
    network = Network(failure_probability=failures, failure_unit=unit)
    method = NoLoCo(inner_steps=2, group_size=size)
    result = run(method, workers=7, rounds=6, seed=seed, network=network)
    expected = textbook(
        lambda r: [range(7)], workers=7, rounds=6, alpha=0.5, beta=0.7, gamma=0.7
    ).mean(0)
    np.testing.assert_allclose(result.parameters.mean(0).numpy(), expected, rtol=0, atol=1e-13)


def test_the_bytes_are_two_vectors_to_one_peer() -> None:
    result = run(NoLoCo(inner_steps=2), rounds=3)
    for entry in result.ledger.entries():
        assert (entry.kind, entry.num_bytes) == ("outer", 2 * 30 * 8)
    assert len(result.ledger.entries()) == 3 * 8
