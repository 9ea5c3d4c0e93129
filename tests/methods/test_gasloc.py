"""GASLoC against a plain loop of the paper's Algorithm 1, what it reduces to, and its cost."""

import copy
from typing import Any

import pytest
import torch
from torch import nn

from gossamer.comm.context import Context, Round
from gossamer.comm.mixing.topologies import parse_topology
from gossamer.comm.neighbours import mix_accepted_
from gossamer.comm.shown import PeerView
from gossamer.comm.slow_links.news import NOTHING, News, Row, steps_by_speed
from gossamer.errors import ConfigError
from gossamer.methods import DSGD, DiLoCo, FactoredGossip, GASLoC, LocalSGD, Method
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.tasks.toy import PureNoise, Vector
from gossamer.training.layout import ParameterLayout
from gossamer.training.settings import Training
from harnesses.simulated_workers import run_workers
from harnesses.tiers import scheduled
from harnesses.toy_tasks import TinyMLP

ADAMW = Training(learning_rate=0.02, clip_norm=0)
CONSTANT = Training(learning_rate=0.02, schedule="constant", clip_norm=0, weight_decay=0)
SGD = Training(optimizer="sgd", learning_rate=0.1, schedule="constant", clip_norm=0, weight_decay=0)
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


# ------------------------------------------------------------------------------------ the algorithm


class Started(TinyMLP):
    """The same task with start values that a test knows."""

    def __init__(self) -> None:
        super().__init__(dtype=torch.float64)
        with torch.random.fork_rng():
            torch.manual_seed(3)
            self.start = super().build()

    def build(self) -> nn.Sequential:
        return copy.deepcopy(self.start)


def neighbours_of(topology: str, worker: int, round_index: int) -> set[int]:
    """N_i with i itself; of random graphs only the draw is the package's."""
    if topology == "complete":
        return set(range(8))
    if topology == "ring":
        return {(worker - 1) % 8, worker, (worker + 1) % 8}
    edges = parse_topology(topology).edges(0, round_index, range(8))
    mine = {worker}.union(*(edge for edge in edges if worker in edge))
    assert len(mine) == {"random_pairs": 2, "random_ring": 3}[topology]
    return mine


def algorithm_1(
    task: Started, topology: str, *, steps: list[list[int]], lr: float, mu: float
) -> torch.Tensor:
    """All workers' parameters at the end [8, P], by the paper's lines and PyTorch's optimizers.

    `steps` has H_i by round and worker, of H = 3.
    """
    models = [task.build() for _ in range(8)]
    inner = [
        torch.optim.AdamW(m.parameters(), lr=0.02, betas=(0.9, 0.95), weight_decay=0)
        for m in models
    ]
    x = [nn.utils.parameters_to_vector(m.parameters()).detach().clone() for m in models]
    outer = [torch.optim.SGD([point], lr=lr, momentum=mu, nesterov=mu > 0) for point in x]
    for t, local_steps in enumerate(steps):
        y = []
        for i, model in enumerate(models):
            nn.utils.vector_to_parameters(x[i].clone(), model.parameters())
            for step in range(3 * t, 3 * t + local_steps[i]):
                inner[i].zero_grad()
                task.loss(model, task.train_batch(i, step)).backward()
                inner[i].step()
            y.append(nn.utils.parameters_to_vector(model.parameters()).detach().clone())
        for i in range(8):
            mean = torch.stack([y[j] for j in sorted(neighbours_of(topology, i, t))]).mean(0)
            x[i].grad = x[i] - mean
            outer[i].step()
    return torch.stack(x)


def assert_parameters(result: SimulationResult, expected: torch.Tensor, task: Started) -> None:
    layout = ParameterLayout.of(task.start)
    for row, theirs in zip(result.parameters, expected, strict=True):
        views = layout.views(row)
        mine = torch.cat([views[name].flatten() for name, _ in task.start.named_parameters()])
        assert float((mine - theirs).abs().max()) < 1e-14


@pytest.mark.standard
@pytest.mark.parametrize(
    ("topology", "lr", "mu"),
    [
        ("ring", 0.8, 0.7),
        ("random_pairs", 0.8, 0.7),
        ("random_ring", 1.0, 0.0),
        ("random_ring", 0.9, 0.6),
        ("complete", 0.8, 0.7),
    ],
)
def test_it_is_the_papers_algorithm(topology: str, lr: float, mu: float) -> None:
    task = Started()
    method = GASLoC(inner_steps=3, topology=topology, outer_learning_rate=lr, outer_momentum=mu)
    result = run(method, task=task, training=CONSTANT)
    expected = algorithm_1(task, topology, steps=[[3] * 8] * 4, lr=lr, mu=mu)
    assert_parameters(result, expected, task)
    assert topology == "complete" or float(expected.std(0).max()) > 1e-3


@pytest.mark.parametrize(("topology", "fewer"), [("random_pairs", 2), ("random_ring", 1)])
def test_by_link_is_the_papers_algorithm_with_fewer_steps_for_the_straggler_alone(
    topology: str, fewer: int
) -> None:
    """A round may take 4.5 s, and each of worker 7's exchanges takes 2 s. Two rounds measure."""
    task = Started()
    result = run(
        GASLoC(inner_steps=3, topology=topology, local_steps="by_link"),
        task=task,
        training=CONSTANT,
        timing=Timing(step_time=1.0, parameters=1e6, payload_dtype="fp32"),
        network=Network(bandwidth="20MB/s", workers=[{"worker": 7, "bandwidth": "2MB/s"}]),
    )
    steps = 2 * [[3] * 8] + 2 * [[3] * 7 + [fewer]]
    assert_parameters(result, algorithm_1(task, topology, steps=steps, lr=0.9, mu=0.6), task)


def test_where_degrees_differ_the_mean_of_all_is_kept() -> None:
    """On a star the hub's y would count for more with plain means."""
    task = PureNoise(40, dtype=torch.float64)
    method = GASLoC(inner_steps=2, topology="star", outer_learning_rate=1, outer_momentum=0)
    result = run(method, task=task, training=SGD, rounds=5).parameters
    noise = sum(task.train_batch(w, s) for w in range(8) for s in range(10))
    assert float((result.mean(0) + 0.1 * noise / 8).abs().max()) < 1e-14
    assert float(result.std(0).max()) > 1e-3


# ------------------------------------------------------------------------------- what it reduces to


@pytest.mark.standard
def test_on_the_complete_graph_it_is_diloco() -> None:
    given_ = {"inner_steps": 3, "outer_learning_rate": 0.7, "outer_momentum": 0.9}
    diloco = run(DiLoCo(**given_))
    assert distance(run(GASLoC(topology="complete", **given_)), diloco) < 1e-14
    assert distance(run(GASLoC(topology="ring", **given_)), diloco) > 1e-3


@pytest.mark.standard
def test_on_the_complete_graph_without_an_outer_optimizer_it_is_local_sgd() -> None:
    method = GASLoC(inner_steps=4, topology="complete", outer_learning_rate=1, outer_momentum=0)
    assert distance(run(method), run(LocalSGD(inner_steps=4))) < 1e-14


@pytest.mark.parametrize(
    "topology", ["random_pairs", *scheduled("ring", "one_peer_exponential", "star")]
)
def test_with_one_step_and_no_outer_optimizer_it_is_adapt_then_combine(topology: str) -> None:
    method = GASLoC(inner_steps=1, topology=topology, outer_learning_rate=1, outer_momentum=0)
    dsgd = DSGD(inner_steps=1, topology=topology, order="adapt_then_combine")
    gasloc = run(method, rounds=6)
    assert distance(gasloc, run(dsgd, rounds=6)) < 1e-14
    assert float(gasloc.parameters.std(0).max()) > 1e-4


@pytest.mark.standard
def test_without_an_outer_optimizer_it_is_factored_gossip_with_one_matching() -> None:
    pairs = GASLoC(inner_steps=3, topology="random_pairs", outer_learning_rate=1, outer_momentum=0)
    gossip = FactoredGossip(
        inner_steps=3, mix1="pair", mix2="pair", matchings="shared",
        outer_learning_rate=1, outer_momentum=0,
    )  # fmt: skip
    assert distance(run(pairs, rounds=6), run(gossip, rounds=6)) < 1e-14


# ---------------------------------------------------------------------------------- what it refuses


def test_an_unstable_choice_is_refused_with_its_rate_and_a_stable_one() -> None:
    layout = ParameterLayout.of(Vector(3, torch.float32))
    pairs = {"topology": "random_pairs", "outer_learning_rate": 1, "outer_momentum": 0.9}
    with pytest.raises(ConfigError) as caught:
        GASLoC(**pairs).validate_for(layout, 8)
    assert str(caught.value) == (
        "method.outer_momentum = 0.9 with outer_learning_rate = 1 lets the workers drift apart: on "
        "random_pairs with 8 workers their squared disagreement changes by a factor of 1.05 in a "
        "round; outer_learning_rate = 1 with outer_momentum = 0.8 is stable (0.937); or set "
        "method.allow_unstable = true"
    )
    GASLoC(**pairs, allow_unstable=True).validate_for(layout, 8)
    GASLoC(**pairs).validate_for(layout, 1)
    for topology in ("random_pairs", "random_ring", "ring"):
        diloco = {"outer_learning_rate": 0.7, "outer_momentum": 0.9}
        GASLoC(topology=topology, **diloco).validate_for(layout, 8)
        GASLoC(topology=topology).validate_for(layout, 32)
    with pytest.raises(ConfigError, match="worker 9 is not in this run"):
        GASLoC(topology={"name": "edges", "pairs": [[0, 9]]}).validate_for(layout, 8)
    with pytest.raises(ConfigError, match="drift apart"):
        run(GASLoC(**pairs))


@pytest.mark.parametrize(
    ("given_", "message"),
    [
        ({"topology": "rink"}, r"^topology: unknown topology 'rink'; did you mean 'ring'\?$"),
        ({"outer_learning_rate": 0}, "^outer_learning_rate: .*greater than 0; got 0$"),
        ({"outer_momentum": 1}, "^outer_momentum: .*less than 1; got 1$"),
        (
            {"gamma": 0.5, "outer_momentum": 0.5},
            "^unknown setting 'gamma'; allowed: .*, outer_momentum",
        ),
        ({"round_budget": 2}, '^round_budget: needs .* "by_link" or "by_time", got "equal"'),
        ({"local_steps": "fast"}, "^local_steps: .*'equal', 'by_speed', 'by_link' or 'by_time'"),
    ],
)
def test_mistakes_are_named(given_: dict[str, Any], message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        GASLoC(**given_)


# --------------------------------------------------------------------------------------------- cost


@pytest.mark.parametrize(("topology", "degree"), [("random_pairs", 1), ("random_ring", 2)])
def test_cost_is_a_vector_to_each_neighbour_and_the_news(topology: str, degree: int) -> None:
    result = run(GASLoC(inner_steps=2, topology=topology), workers=6, rounds=5)
    sent = result.summary["bytes_by_kind"]
    assert sent == {
        "mix": 8 * result.summary["parameters"] * degree * 6 * 5,
        "news": 32 * 6 * degree * 6 * 5,
    }


def test_without_numerics_it_takes_the_same_time_and_bytes() -> None:
    given_ = {"workers": 6, "rounds": 5}
    real, none = (
        run(GASLoC(inner_steps=2), numerics=kind, **given_).summary for kind in ("real", "none")
    )
    same = ("time_s", "bytes_by_kind", "utilization", "records", "samples")
    assert {k: real[k] for k in same} == {k: none[k] for k in same}


# -------------------------------------------------------------------------------------- local steps


def test_steps_by_speed_is_the_ratio_of_speeds_rounded_down() -> None:
    rows = {0: Row(3, 0.1), 1: Row(3, 0.4), 2: Row(3, 0.15), 3: Row(3, 100.0)}
    assert [steps_by_speed(50, w, rows) for w in range(5)] == [50, 12, 33, 1, 50]
    # a ratio that is just below a whole number by rounding
    assert steps_by_speed(10, 1, {0: Row(0, 0.1), 1: Row(0, 0.1 * 3)}) == 3
    assert steps_by_speed(30, 1, {0: Row(0, 0.1), 1: Row(0, 0.1 * 3)}) == 10


# Table of section 4.2: (peers, bandwidth of the slow worker's link) -> its steps, of 30.


@pytest.mark.parametrize("local_steps", ["equal", "by_link", "by_time"])
def test_vectors_are_mixed_beside_the_network(
    local_steps: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A worker that encodes or adds up a large model must hear the others meanwhile."""
    beside: list[object] = []
    compute = WorkerContext.compute

    async def noted(ctx: WorkerContext, work: Any, *args: Any, **kwargs: Any) -> object:
        beside.append(work)
        return await compute(ctx, work, *args, **kwargs)

    monkeypatch.setattr(WorkerContext, "compute", noted)
    run(GASLoC(inner_steps=2, local_steps=local_steps), workers=2, rounds=1)
    assert PeerView in beside and mix_accepted_ in beside


def test_news_keeps_what_is_newest() -> None:
    numbers: list[float] = []
    news = News(numbers, 3)
    assert news.known(range(3), since=-5) == {} and news.row(1).round_index == NOTHING
    news.note(1, Row(4, 0.5, 2.0, 7.0))
    assert News(numbers, 3).row(1) == Row(4, 0.5, 2.0, 7.0)
    news.note(0, Row(1, 0.1))
    assert sorted(news.known(range(3), since=2)) == [1]
    assert sorted(news.known([0, 2], since=0)) == [0]
    # of 3 members nothing may be older than 3 rounds
    assert [news.num_reached([0, 1, 2], r) for r in (2, 4, 5, 7, 8)] == [3, 2, 1, 1, 0]


def test_news_spreads_from_peer_to_peer_and_old_news_does_not() -> None:
    async def work(ctx: Context, round_: Round) -> list[float]:
        numbers: list[float] = []
        news = News(numbers, 3)
        news.note(ctx.worker, Row(5.0 + ctx.worker, 0.5))
        news.note(1, Row(9.0 if ctx.worker == 0 else 3.0, 0.25 * (1 + ctx.worker)))
        peer = {0: 1, 1: 0, 2: 2}[ctx.worker]
        if ctx.worker < 2:
            assert await news.swap(ctx, round_, "news", peer)
        return [x for worker in range(3) for x in news.row(worker)[:2]]

    results = run_workers(3, work).results
    assert results[0] == results[1] == [5.0, 0.5, 9.0, 0.25, NOTHING, 0.0]
    assert results[2] == [NOTHING, 0.0, 3.0, 0.75, 7.0, 0.5]
