"""GASLoC's rules for a slow link: "by_time" exchanges during training, "by_link" cuts steps."""

from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from gossamer.comm.slow_links.news import Row
from gossamer.comm.slow_links.stragglers import TimedSwap, link_seconds, slices_of, steps_by_link
from gossamer.methods import GASLoC, Method
from gossamer.methods.gasloc import GASLoCState
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.faults.settings import CrashAt, Faults
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.tasks.toy import PureNoise
from gossamer.training.replica import Replica
from gossamer.training.settings import Training
from harnesses.stops import assert_same, stopped_again_and_again
from harnesses.tiers import scheduled

SGD = Training(optimizer="sgd", learning_rate=0.1, schedule="constant", clip_norm=0, weight_decay=0)
STEPS = 10  # of a second each; the model takes one more over a healthy link
SIZE = 200


def by_time(**given_: Any) -> GASLoC:
    return GASLoC(inner_steps=STEPS, local_steps="by_time", **given_)


def by_link(**given_: Any) -> GASLoC:
    return GASLoC(inner_steps=STEPS, local_steps="by_link", **given_)


def run(
    method: Method, rates: dict[int, float], failing: float = 0.0, **given_: Any
) -> SimulationResult:
    """`rates` has the slow links by worker, as shares of the healthy rate."""
    slow = [{"worker": worker, "bandwidth": f"{rate}MB/s"} for worker, rate in rates.items()]
    defaults = {
        "task": PureNoise(SIZE, dtype=torch.float64),
        "network": Network(bandwidth="1MB/s", workers=slow, failure_probability=failing),
        "timing": Timing(step_time=1.0, parameters=250e3, payload_dtype="fp32"),
        "workers": 4,
        "rounds": 8,
    }
    return simulate(method=method, training=SGD, measure=Measure(every=0), **defaults | given_)


def per_round(result: SimulationResult, name: str) -> list[float]:
    return [event[name] for event in result.history if event["kind"] == "round"]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("topology", "workers", "rates", "num_peers"),
    [
        ("random_ring", 4, {3: 0.1}, 2),
        ("random_ring", 8, {3: 0.1}, 2),
        ("random_ring", 4, {0: 0.02}, 2),
        ("random_ring", 8, {5: 0.05, 7: 0.2}, 2),
        ("random_pairs", 4, {3: 0.1}, 1),
        ("complete", 4, {3: 0.1}, 3),
    ],
)
def test_from_the_second_round_on_a_slow_link_costs_neither_time_nor_steps(
    topology: str, workers: int, rates: dict[int, float], num_peers: int
) -> None:
    result = run(by_time(topology=topology), rates, workers=workers, numerics="none")
    assert per_round(result, "local_steps") == [STEPS] * 8
    assert np.diff(per_round(result, "time_s")).mean() <= 1.02 * (STEPS + num_peers)


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("workers", "rates", "settings"),
    [
        (4, {}, {}),
        (4, dict.fromkeys(range(4), 0.1), {}),
        (5, dict.fromkeys(range(5), 0.1), {"topology": "star"}),
        (2, {1: 0.1}, {}),
        (4, {3: 0.1}, {"round_budget": 3.5}),
    ],
)
def test_with_equal_edges_or_within_the_budget_it_is_the_paper_s_algorithm(
    workers: int, rates: dict[int, float], settings: dict[str, Any]
) -> None:
    method = by_time(**settings)
    plain = GASLoC(inner_steps=STEPS, topology=method.topology)
    timed, equal = (run(one, rates, workers=workers, rounds=4) for one in (method, plain))
    assert torch.equal(timed.parameters, equal.parameters)
    assert timed.summary["time_s"] < 1.01 * equal.summary["time_s"]


@pytest.mark.sampled
@pytest.mark.parametrize("settings", [{}, {"topology": "complete"}, {"codec": "int8"}])
def test_the_mean_has_every_worker_s_steps_whatever_fails(settings: dict[str, Any]) -> None:
    result = run(by_time(**settings), {1: 0.01, 3: 0.02}, failing=0.1, workers=5)
    assert sum(per_round(result, "slow_edges")) > 0 < result.summary["failed_exchanges"]
    task = PureNoise(SIZE, dtype=torch.float64)
    mean, velocity = np.zeros(SIZE), np.zeros(SIZE)
    for first in range(0, 8 * STEPS, STEPS):
        batches = [task.train_batch(w, first + k).numpy() for w in range(5) for k in range(STEPS)]
        delta = 0.1 * sum(batches) / 5
        velocity = 0.6 * velocity + delta
        mean -= 0.9 * (delta + 0.6 * velocity)
    assert np.allclose(result.parameters.mean(0).numpy(), mean, rtol=0, atol=1e-12)


class OnePush(PureNoise):
    """Only worker 3 has a gradient, in one step after its link is known to be slow."""

    def train_batch(self, worker: int, step: int) -> torch.Tensor:
        return torch.full((SIZE,), float((worker, step) == (3, 2 * STEPS)), dtype=torch.float64)


@pytest.mark.extended
@pytest.mark.parametrize(("topology", "rate"), [("random_ring", 0.1), *scheduled(("ring", 0.03))])
def test_a_straggler_s_work_reaches_every_value_of_every_replica(
    topology: str, rate: float
) -> None:
    task = OnePush(SIZE, dtype=torch.float64)
    result = run(by_time(topology=topology), {3: rate}, task=task, rounds=30)
    # A quarter of the step, times lr / (1 - mu) of the outer optimizer.
    assert np.allclose(result.parameters.numpy(), -0.1 / 4 * 0.9 / 0.4, rtol=0.1)


def test_the_others_close_the_ring_around_a_straggler() -> None:
    class Unshared(GASLoC):
        _stale_gain = property(lambda _: 0.0)

    plain = {"outer_learning_rate": 1.0, "outer_momentum": 0.0}
    result = run(Unshared(inner_steps=STEPS, local_steps="by_time", **plain), {3: 0.1}, rounds=4)
    first, *others = result.parameters  # a ring of three is an exact average, and a chain is not
    assert [torch.allclose(first, other) for other in others] == [True, True, False]


class Forgetful(PureNoise):
    """One step of SGD ends at its batch, wherever it starts: the worst case for stale mixing."""

    def loss(self, model: torch.nn.Module, batch: torch.Tensor) -> torch.Tensor:
        return 5 * (next(model.parameters()) - batch).square().sum()


@pytest.mark.extended
@pytest.mark.parametrize("rates", [{2: 0.1, 3: 0.1, 4: 0.1}, *scheduled({3: 0.1})])
def test_stale_differences_do_not_build_up(rates: dict[int, float]) -> None:
    task = Forgetful(SIZE, dtype=torch.float64)
    result = run(by_time(topology="complete"), rates, task=task, workers=5, rounds=25)
    assert per_round(result, "slow_edges")[-1] > 0
    assert result.parameters.std() < 4 * task.train_batch(0, 0).std()


@pytest.mark.matrix
@pytest.mark.parametrize("topology", ["random_ring", "random_pairs"])
@pytest.mark.parametrize(("before", "now"), [(0.02, 1.0), (1.0, 0.1)])
def test_a_link_that_changes_is_noticed_in_a_round(
    topology: str, before: float, now: float
) -> None:
    class Continued(GASLoC):
        def init(self, replica: Replica) -> GASLoCState:
            state = super().init(replica)
            state.news = [x for link_s in (1, 1, 1, 1 / before) for x in Row(0, 1.0, link_s)]
            return state

    method = Continued(inner_steps=STEPS, local_steps="by_time", topology=topology)
    slow_edges = per_round(run(method, {3: now}, numerics="none"), "slow_edges")
    assert [count > 0 for count in slow_edges] == [before < 1] + [now < 1] * 7


def test_only_a_clearly_slower_worker_takes_fewer_steps() -> None:
    timing = Timing(step_time=1.0, speeds=[1, 0.97, 0.9, 0.5])
    result = run(by_time(), {}, timing=timing, numerics="none")
    assert per_round(result, "local_steps")[-1] == (3 * STEPS + STEPS / 2) / 4


@pytest.mark.parametrize("worker", [3, *scheduled(0)])
def test_a_run_with_a_slow_link_and_a_crash_resumes_anywhere(worker: int, tmp_path: Path) -> None:
    faults = Faults(crashes=[CrashAt(worker=worker, start=65, return_after=5)])
    crashing = partial(run, by_time(), {3: 0.05}, faults=faults)
    whole = crashing()
    assert whole.workers == (0, 1, 2, 3)
    assert_same(stopped_again_and_again(crashing, tmp_path), whole)


def test_slices_wrap_around_and_are_never_empty() -> None:
    assert slices_of(0.75, 0.5, 8) == slices_of(1.75, 0.5, 8) == [slice(6, 8), slice(0, 2)]
    assert slices_of(0.5, 0.01, 8) == [slice(4, 5)]


def test_a_link_is_not_blamed_for_being_shared_or_for_a_slow_peer() -> None:
    assert link_seconds(0, [TimedSwap(0, 6, 1, 0)] * 2) == 3
    assert link_seconds(0, [TimedSwap(0, 60, 1, 0), TimedSwap(0, 3, 1, 0)]) == 3
    assert link_seconds(3, [TimedSwap(0, 15, 0.5, peer_s=30)]) == 3
    assert link_seconds(3, [TimedSwap(0, 15, 0.5, peer_s=3)]) == 30


def test_by_link_solves_the_papers_equation() -> None:
    """k T_comm + H_i T_comp is 36 s for the first four; the last two are not measured."""
    times = [(1, 3), (1, 10), (2, 3), (4, 8), (1, 50), (1, 0)]
    rows = {worker: Row(0, *own) for worker, own in enumerate(times)}
    steps = [steps_by_link(30, w, rows, num_peers=2, budget=1, slack=1) for w in range(7)]
    assert steps == [30, 16, 15, 5, 1, 30, 30]


@pytest.mark.parametrize(
    ("workers", "rates", "topology"),
    [
        (4, dict.fromkeys(range(4), 0.02), "random_ring"),
        (5, dict.fromkeys(range(5), 0.1), "random_pairs"),
        (2, {1: 0.1}, "random_ring"),
    ],
)
def test_by_link_cuts_no_steps_if_all_edges_are_slow(
    workers: int, rates: dict[int, float], topology: str
) -> None:
    methods = by_link(topology=topology), GASLoC(inner_steps=STEPS, topology=topology)
    timed, equal = (run(one, rates, workers=workers, rounds=4) for one in methods)
    assert torch.equal(timed.parameters, equal.parameters)


@pytest.mark.extended
def test_by_link_resumes_bit_for_bit_with_a_crash_and_failing_links(tmp_path: Path) -> None:
    faults = Faults(crashes=[CrashAt(worker=1, start=70)])
    crashing = partial(run, by_link(codec="int8"), {3: 0.1}, failing=0.05, faults=faults, rounds=6)
    whole = crashing()
    assert min(per_round(whole, "local_steps")) < STEPS and whole.summary["failed_exchanges"]
    assert_same(whole, stopped_again_and_again(crashing, tmp_path))
