"""Held-out loss, disagreement and early stopping in users' loops."""

import random
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn

import gossamer as gm
from gossamer.cluster.model.selection import Selection, select_models
from gossamer.decoupled.work_account import Unmerged
from gossamer.methods import Method
from gossamer.program.engine.evaluation import sums_of
from gossamer.report.exporting import export_selected
from gossamer.runtime.measure.consensus import sketch_parameters
from gossamer.runtime.membership.lineage import Retention
from gossamer.runtime.membership.protocol import BestRound
from harnesses.joining import PATIENCE_S, with_syncers
from harnesses.tiers import scheduled

HELD_OUT = torch.linspace(-1, 2, 20).view(5, 4)
METHODS = [
    gm.DiLoCo(inner_steps=4),
    gm.FactoredGossip(inner_steps=4),
    gm.GASLoC(inner_steps=4),
    gm.DecoupledDiLoCo(inner_steps=4),
    gm.LocalMixVR(inner_steps=4),
]


class Events(defaultdict[str, list[dict[str, Any]]]):
    """A listener that keeps events by kind."""

    def __call__(self, kind: str, fields: dict[str, Any]) -> None:
        self[kind].append(fields)


class Loop:
    """A site that notes what it evaluates, and asks for the run's end when `ends_at(rounds)`."""

    def __init__(
        self, method: Method, worker: int, ends_at: Callable[[int], bool] = lambda _: False
    ) -> None:
        self.method, self.worker, self.ends_at = method, worker, ends_at
        self.model = nn.Sequential(nn.Dropout(0.2), nn.Linear(4, 3))
        self.events = Events(list)
        self.options: dict[str, Any] = {}
        self.rounds_seen: list[int] = []
        self.asked_at: int | None = None
        self.evaluated: list[tuple[Tensor, Tensor]] = []  # weights and logits

    def weights(self) -> Tensor:
        return nn.utils.parameters_to_vector(self.model.parameters()).detach()

    def evaluate(self, model: nn.Module) -> tuple[Tensor, int]:
        torch.rand(1), random.random(), np.random.rand()  # as a shuffling loader does
        self.evaluated.append((self.weights(), model(HELD_OUT)))
        rounds = self.run.steps_completed // self.method.inner_steps
        self.rounds_seen.append(self.run.rounds_completed)
        if self.asked_at is None and self.ends_at(rounds):
            self.asked_at = rounds
            self.run.end_early("good enough")
        return model(HELD_OUT).square().sum(), len(HELD_OUT)

    def closure(self) -> Any:
        self.model.zero_grad()
        loss = self.model(torch.randn(8, 4) + random.random() - np.random.rand()).square().mean()
        loss.backward()
        return loss

    def train(self, address: str, folder: Path) -> None:
        optimizer = torch.optim.SGD(self.model.parameters(), 0.01)
        self.run = gm.join(
            address, method=self.method, model=self.model, optimizer=optimizer, folder=folder,
            worker=self.worker, evaluate=self.evaluate, predict=lambda model: model(HELD_OUT),
            events=self.events, **self.options,
        )  # fmt: skip
        with self.run as run:
            while not run.over:
                is_own = self.method.makes_own_steps
                run.step(self.closure if is_own else optimizer.step(self.closure), num_samples=8)


def together(folder: Path, loops: list[Loop], rounds: int, every: int) -> Events:
    """Train, and return the coordinator's events."""
    events = Events(list)
    folder.mkdir(exist_ok=True)
    size = loops[0].method, len(loops), rounds
    with (
        ThreadPoolExecutor() as threads,
        with_syncers(folder, *size, measure_every=every, listener=events) as (address, _),
    ):
        for done in [threads.submit(loop.train, address, folder) for loop in loops]:
            done.result(PATIENCE_S)
    return events


@pytest.fixture
def unmerged(monkeypatch: pytest.MonkeyPatch) -> set[int]:
    """Which of two learners have had no merge yet. They may outrun their syncer by many rounds."""
    learners, merged = {0, 1}, Unmerged.merged

    def noted(self: Unmerged, part: int = 0) -> None:
        merged(self, part)
        learners.discard(self._ctx.worker)

    monkeypatch.setattr(Unmerged, "merged", noted)
    return learners


@pytest.mark.extended
def test_evaluation_changes_no_bit_of_the_training(tmp_path: Path) -> None:
    results = []
    for every, due in ((0, [5]), (2, [2, 4, 5])):
        for seed in (torch.manual_seed, random.seed, np.random.seed):
            seed(0)
        loop = Loop(METHODS[0], 0)
        together(tmp_path / str(every), [loop], 5, every)
        assert [event["round"] for event in loop.events["held_out"]] == due == loop.rounds_seen
        results.append(loop.weights())
    assert torch.equal(*results)


@pytest.mark.extended
@pytest.mark.parametrize(
    "method", [*METHODS[1::2], *scheduled(*METHODS[::2])], ids=lambda method: method.name
)
def test_one_site_ends_the_run_for_all(tmp_path: Path, method: Method, unmerged: set[int]) -> None:
    def ends_at(rounds: int) -> bool:
        return rounds >= 8 and not (method.num_syncers and unmerged)

    loops = [Loop(method, 0), Loop(method, 1, ends_at)]
    (end,) = together(tmp_path, loops, 10_000, 2)["ended_early"]
    assert (end["worker"], end["reason"]) == (1, "good enough") and 8 <= end["round"] < 10_000
    assert torch.equal(loops[0].weights(), loops[1].weights())
    selection = select_models(tmp_path, result="model")
    assert selection.is_final and selection.rounds == end["round"]
    if not method.num_syncers:  # whose first merges come at no fixed time
        assert loops[1].events["held_out"][0]["replica"] != method.workers_agree
    for loop in loops:
        last = loop.events["held_out"][-1]
        assert (last["round"], last["count"], last["replica"]) == (end["round"], 5, False)
        assert last["loss_sum"] == loop.model.eval()(HELD_OUT).square().sum().item()


@pytest.mark.extended
def test_merged_weights_are_evaluated_and_a_best_rounds_export_has_them(tmp_path: Path) -> None:
    def has_evaluated_merged(_: int) -> bool:
        return all(len(merged_rounds(loop)) > 1 for loop in loops)

    def merged_rounds(loop: Loop) -> list[int]:
        return [event["round"] for event in loop.events["held_out"] if not event["replica"]]

    method = gm.DecoupledDiLoCo(inner_steps=4)
    loops = [Loop(method, worker, has_evaluated_merged) for worker in range(2)]
    for loop in loops:
        loop.options = {"checkpoint_every": 1}
    with patch.object(Retention, "kept", lambda _, labels: set(labels)):
        together(tmp_path, loops, 10_000, 1)
    number = merged_rounds(loops[0])[0]
    evaluated, _ = loops[0].evaluated[loops[0].rounds_seen.index(number)]
    path = tmp_path / f"worker-000/round-{number:06d}/worker.safetensors"
    assert torch.equal(evaluated, load_file(path)["state.anchor"])
    best = BestRound(round=number, loss=0.0, workers=(0,))
    export_selected(Selection(number, False, {0: path}, best=best), tmp_path / "best", None)
    exported = load_file(tmp_path / "best/model.safetensors")
    assert torch.equal(torch.cat([exported["1.weight"].view(-1), exported["1.bias"]]), evaluated)


@pytest.mark.extended
def test_disagreement_is_that_of_the_evaluated_replicas(tmp_path: Path) -> None:
    loops = [Loop(gm.FactoredGossip(inner_steps=4), worker) for worker in range(3)]
    first, last = together(tmp_path, loops, 3, 2)["disagreement"]
    assert (first["round"], last["round"]) == (2, 3) and first["l2"] > 0
    weights, logits = zip(*(loop.evaluated[0] for loop in loops), strict=True)
    assert first["l2"] == pytest.approx(
        torch.pdist(torch.stack(weights)).square().mean().item(), 1e-4
    )
    p = torch.stack(logits).double().softmax(-1)
    q = p.roll(1, 0)
    bits = (p * (2 * p / (p + q)).log2() + q * (2 * q / (p + q)).log2()).sum(-1) / 2
    assert first["js"] == pytest.approx(bits.sqrt().mean().item(), 1e-2)


def test_a_sketch_keeps_the_norm_of_a_vector_with_unequal_layers() -> None:
    vector = torch.randn(100_003, generator=torch.Generator().manual_seed(0))
    vector[70_000:] *= 10
    assert sketch_parameters(vector).norm().item() == pytest.approx(vector.norm().item(), 0.1)


@pytest.mark.parametrize("returned", [None, {"error": 1.0}, torch.ones(3), (1, -1), (1, 2, 3)])
def test_another_result_of_evaluate_is_refused(returned: object) -> None:
    with pytest.raises(gm.ConfigError, match="loss_sum, count"):
        sums_of(returned)


class Straggler(Loop):
    """A site that stands still once both have had a merge, until the run's end is decided."""

    def __init__(self, unmerged: set[int]) -> None:
        super().__init__(METHODS[3], 0)
        self.unmerged = unmerged
        self.stands_at = float("inf")

    def closure(self) -> Any:
        process: Any = self.run._process
        while not self.unmerged and process.member.last_round == self.run.num_rounds:
            self.stands_at = self.run.rounds_completed
            with self.run.busy("straggling", at_most=PATIENCE_S):
                time.sleep(0.05)
        return super().closure()


@pytest.mark.extended
def test_a_slow_learner_does_not_catch_up_before_an_early_end(
    tmp_path: Path, unmerged: set[int]
) -> None:
    slow = Straggler(unmerged)
    loops = [slow, Loop(METHODS[3], 1, lambda rounds: rounds >= slow.stands_at + 9)]
    together(tmp_path, loops, 10_000, 3)
    assert not loops[0].run.summary["retries"] and not loops[1].run.summary["retries"]
    assert slow.run.rounds_completed <= slow.stands_at + 1
    assert loops[1].run.rounds_completed == loops[1].asked_at
    assert torch.equal(loops[0].weights(), loops[1].weights())


SHARDED = """
import os, sys, torch, torch.distributed as dist, gossamer as gm
from torch.distributed.fsdp import fully_shard
children = [os.fork()]
children += [os.fork()] if children[0] else []
index = sum(map(bool, children))  # 0 and 1 are a site, 2 is alone
model, site, found = torch.nn.Linear(101, 51), None, []
if index < 2:
    dist.init_process_group("gloo", f"file://{sys.argv[2]}", rank=index, world_size=2)
    fully_shard(model, mesh=dist.init_device_mesh("cpu", (2,)))
    site = dist.group.WORLD
optimizer = torch.optim.SGD(model.parameters(), 1e-4)
predict = lambda model: model(torch.ones(3, 101))
with gm.join(
    sys.argv[1], method=gm.FactoredGossip(inner_steps=4), model=model, optimizer=optimizer,
    site=site, worker=index // 2, predict=predict,
    evaluate=lambda model: (predict(model).sum(), 3 + index),
    events=lambda kind, fields: kind == "held_out" and found.append(fields),
) as run:
    while not run.over:
        optimizer.zero_grad()
        model(torch.full((2, 101), 1.0 + index)).square().mean().backward()
        optimizer.step()
        if site and run.rounds_completed == 2:
            run.end_early()
        run.step()
total = predict(model).sum().item()
assert index or (found[-1]["loss_sum"], found[-1]["count"]) == (2 * total, 7), found
os._exit(index == 2 and any(os.waitpid(child, 0)[1] for child in children))
"""


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
def test_a_sharded_site_is_evaluated_and_compared_with_a_plain_one(tmp_path: Path) -> None:
    events = Events(list)
    with with_syncers(tmp_path, METHODS[1], 2, 50, measure_every=2, listener=events) as (
        address,
        _,
    ):
        command = [sys.executable, "-c", SHARDED, address, str(tmp_path / "store")]
        subprocess.run(command, check=True, timeout=PATIENCE_S)
    # Samples of different weights would be about 34 apart, twice the squared norm.
    assert events["disagreement"][0]["l2"] < 0.01 and events["disagreement"][0]["js"] < 0.01
    assert events["ended_early"][0]["worker"] == 0
