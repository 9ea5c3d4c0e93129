"""DAdam and Local-DAdam against a plain loop, and what they reduce to."""

import copy
from typing import Any

import pytest
import torch
from torch import nn

from gossamer.comm.mixing.topologies import mixing_graph, parse_topology
from gossamer.errors import ConfigError
from gossamer.methods import DSGD, DAdam, DataParallel, LocalDAdam, Method
from gossamer.runtime.measure.settings import Measure
from gossamer.sim.compute import Timing
from gossamer.sim.network.links import Network
from gossamer.sim.simulate import SimulationResult, simulate
from gossamer.training.layout import ParameterLayout
from gossamer.training.settings import Training
from harnesses.toy_tasks import Quadratic, TinyMLP

ADAMW = Training(learning_rate=0.02, schedule="constant", clip_norm=0, weight_decay=0.1)
SGD = Training(optimizer="sgd", learning_rate=0.1, schedule="constant", clip_norm=0, weight_decay=0)
WORKERS = 4
MLP = TinyMLP(dtype=torch.float64)


def run(method: Method, **given_: Any) -> SimulationResult:
    given_ = {"task": MLP, "training": ADAMW, "workers": WORKERS, "rounds": 3} | given_
    return simulate(method=method, measure=Measure(every=0), **given_)


def distance(a: SimulationResult, b: SimulationResult) -> float:
    return float((a.parameters - b.parameters).abs().max())


class Started(TinyMLP):
    """The same task with start values that a test knows."""

    def __init__(self) -> None:
        super().__init__(dtype=torch.float64)
        with torch.random.fork_rng():
            torch.manual_seed(3)
            self.start = super().build()

    def build(self) -> nn.Sequential:
        return copy.deepcopy(self.start)


def appendix_c(
    task: Started, topology: str, *, rounds: int, steps: int, lr: float, mu: float
) -> torch.Tensor:
    """All workers' parameters at the end [M, P], with stacked points and PyTorch's optimizers."""
    models = [task.build() for _ in range(WORKERS)]
    inner = [torch.optim.AdamW(m.parameters(), lr=0.02, betas=(0.9, 0.95), weight_decay=0)
             for m in models]  # fmt: skip
    x = torch.stack([nn.utils.parameters_to_vector(m.parameters()).detach() for m in models])
    velocity = torch.zeros_like(x)
    for t in range(rounds):
        graph = mixing_graph(
            parse_topology(topology), "metropolis", seed=0, round_index=t, members=range(WORKERS)
        )
        disagreement = torch.from_numpy(graph.laplacian()) @ x
        for i, model in enumerate(models):
            nn.utils.vector_to_parameters(x[i].clone(), model.parameters())
            for step in range(steps * t, steps * t + steps):
                inner[i].zero_grad()
                task.loss(model, task.train_batch(i, step)).backward()
                inner[i].step()
            x[i] = nn.utils.parameters_to_vector(model.parameters()).detach()
        velocity = mu * velocity + disagreement
        x = x - lr * (disagreement + mu * velocity)
    return x


@pytest.mark.parametrize("topology", ["ring", "random_pairs", "random_ring", "complete"])
def test_local_dadam_is_the_papers(topology: str) -> None:
    task = Started()
    choice = {"outer_learning_rate": 0.8, "outer_momentum": 0.5}
    method = LocalDAdam(inner_steps=3, topology=topology, **choice)
    training = Training(learning_rate=0.02, schedule="constant", clip_norm=0, weight_decay=0)
    result = run(method, task=task, training=training)
    expected = appendix_c(task, topology, rounds=3, steps=3, lr=0.8, mu=0.5)
    layout = ParameterLayout.of(task.start)
    for row, theirs in zip(result.parameters, expected, strict=True):
        views = layout.views(row)
        mine = torch.cat([views[name].flatten() for name, _ in task.start.named_parameters()])
        assert float((mine - theirs).abs().max()) < 1e-13
    assert float(expected.std(0).max()) > 1e-3


@pytest.mark.sampled
@pytest.mark.parametrize("topology", ["ring", "random_pairs"])
def test_local_dadam_with_one_step_and_a_plain_outer_step_is_dadam(topology: str) -> None:
    local = run(LocalDAdam(inner_steps=1, topology=topology), rounds=6)
    assert distance(local, run(DAdam(inner_steps=3, topology=topology), rounds=2)) < 1e-14
    assert distance(local, run(LocalDAdam(inner_steps=3, topology=topology), rounds=2)) > 1e-3


def test_dadam_without_weight_decay_is_dsgd_that_combines_first() -> None:
    plain = Training(learning_rate=0.02, clip_norm=0, weight_decay=0)
    dadam, dsgd = DAdam(inner_steps=2, topology="ring"), DSGD(inner_steps=2, topology="ring")
    assert distance(run(dadam, training=plain), run(dsgd, training=plain)) < 1e-14
    assert distance(run(dadam), run(dsgd)) > 1e-6


def test_on_the_complete_graph_the_mean_of_dadam_is_data_parallel() -> None:
    """It is so with plain SGD on a quadratic loss: gradients are linear, and their mean is one."""
    bowl = Quadratic(12, 9, noise=0.5, heterogeneity=1.0, condition=4.0, dtype=torch.float64)
    dadam = run(
        DAdam(inner_steps=5, topology="complete"), task=bowl, training=SGD, rounds=2
    ).parameters
    parallel = run(DataParallel(inner_steps=5), task=bowl, training=SGD, rounds=2).parameters
    assert float((dadam.mean(0) - parallel[0]).abs().max()) < 1e-13
    assert float(dadam.std(0).max()) > 1e-3


@pytest.mark.parametrize("kind", [DAdam, LocalDAdam])
def test_the_mix_is_hidden_behind_the_steps(kind: type[Method]) -> None:
    timing = Timing(step_time=1.0, parameters=0.5e6, payload_dtype="fp32")
    network = Network(bandwidth="4MB/s")  # half a second to one peer
    method = kind(inner_steps=10, topology="random_pairs")
    summary = run(method, rounds=2, timing=timing, network=network).summary
    assert summary["time_s"] == pytest.approx(20)
    mixes = 20 if kind is DAdam else 2
    assert summary["bytes_by_kind"] == {"mix": WORKERS * mixes * 2_000_000}


def test_an_outer_step_with_which_workers_drift_apart_is_refused() -> None:
    method = LocalDAdam(topology="random_pairs", outer_learning_rate=1, outer_momentum=0.9)
    with pytest.raises(ConfigError, match="drift apart: on random_pairs with 8 workers"):
        run(method, workers=8)
