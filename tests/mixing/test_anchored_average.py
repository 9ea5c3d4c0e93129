"""The final model of the default rule: the newest anchors, and the progress that they lack."""

import json
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import gossamer as gm
from gossamer.cluster.model.averaging import read_average
from gossamer.cluster.model.results import write_final
from gossamer.decoupled.anchored_average import final_model
from gossamer.methods import DecoupledDiLoCo
from gossamer.runtime.ending.final_average import average_replicas
from gossamer.sim.faults.settings import Faults, SlowPhase
from harnesses.final_models import CASES, Case, learner
from harnesses.goodput_cases import LoadedLinks
from harnesses.simulated_workers import run_workers
from harnesses.toy_tasks import TinyMLP


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_the_rule(case: Case) -> None:
    vectors, anchored = zip(*case.learners, strict=True)
    case.check(final_model(vectors, anchored, case.shares, case.num_rounds))


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
@pytest.mark.parametrize("kind", ["result", "checkpoint", "simulation"])
def test_files_give_the_same_model(tmp_path: Path, case: Case, kind: str) -> None:
    settings = {"train": {"rounds": case.num_rounds}}
    name, label = {
        "result": ("summary.json", {"rounds_completed": case.num_rounds}),
        "checkpoint": ("state.json", {"settings": settings}),
        "simulation": ("state.json", {"header": settings}),
    }[kind]
    for worker, ((parameters, buffers, counters), anchored) in enumerate(case.learners):
        replica = SimpleNamespace(
            parameters=parameters, buffers=buffers, counters=counters, ema_shapes={}, kept={}
        )
        write_final(tmp_path / str(worker), replica, anchored)
        (tmp_path / str(worker) / name).write_text(json.dumps(label))
    paths = sorted(tmp_path.glob("*/final.safetensors"))
    case.check(whole := read_average(paths, weights=case.shares))
    assert torch.equal(read_average(paths, slice(1, 2), case.shares)[0], whole[0][1:])


class TwoValues:
    def build(self):
        model = torch.nn.Linear(2, 1, bias=False)
        model.register_buffer("mean", torch.zeros(1))
        model.register_buffer("count", torch.zeros(1, dtype=torch.int64))
        return model

    def loss(self, model, batch):
        return model(batch).sum()

    def train_batch(self, worker, step):
        return torch.ones(1, 2)

    def eval_batches(self):
        return [torch.ones(1, 2)]


@pytest.mark.parametrize("name", CASES)
def test_programs_agree_on_the_same_model(name: str) -> None:
    case, ended = CASES[name], []

    async def work(ctx, round_):
        (vectors, anchored), replica = case.learners[ctx.worker], ctx.replica
        own = replica.parameters, replica.buffers, replica.counters
        for target, values in zip(own, vectors, strict=True):
            target.copy_(values)
        ctx.end_method()
        ctx.data_weights = case.shares
        ctx.num_rounds = case.num_rounds
        ended.append((await average_replicas(ctx, round_, False, anchored=anchored), own))
        ctx.num_rounds = 1  # or `work` would be called again

    assert not run_workers(2, work, task=TwoValues()).lost
    (workers, first), (_, second) = ended
    case.check(first)
    assert all(map(torch.equal, first, second, strict=True))
    in_model = {"apart": (0,), "cut off in a short run": (1,), "cut off for long": (1,)}
    assert workers == in_model.get(name, (0, 1))


def test_programs_average_different_weights_of_one_version() -> None:
    """A syncer that has lost its disk may use a version twice."""
    learners = learner([1, 2], [9, 9], 0), learner([1, 4], [9, 9], 0)

    async def work(ctx, round_):
        ctx.end_method()
        await average_replicas(ctx, round_, False, anchored=learners[ctx.worker][1])
        return ctx.replica.parameters.tolist()

    assert run_workers(2, work, task=TwoValues()).results == {0: [1, 3], 1: [1, 3]}


def test_workers_that_never_joined_add_nothing_to_the_final_traffic() -> None:
    case = CASES["cut off for long"]

    def sent(num_peers: int) -> int:
        async def work(ctx, round_):
            ctx.end_method()
            await average_replicas(ctx, round_, False, num_peers, case.learners[ctx.worker][1])

        return run_workers(2, work, task=TwoValues()).ledger.total()

    assert sent(1000) == sent(2) > 0


def test_a_simulation_ends_with_the_syncers_model(monkeypatch: pytest.MonkeyPatch) -> None:
    states, run_syncer = [], DecoupledDiLoCo.run_syncer

    def watched(method, ctx, state):
        states.append(state)
        return run_syncer(method, ctx, state)

    monkeypatch.setattr(DecoupledDiLoCo, "run_syncer", watched)
    faults = Faults(slow=(SlowPhase(worker=1, start=1, duration=1000, factor=3),))
    result = LoadedLinks(workers=2, rounds=3, tensors=2).run(faults=faults)
    assert not torch.allclose(result.parameters[0], states[0].point)
    assert torch.equal(torch.cat([t.flatten() for t in result.averaged.values()]), states[0].point)


@pytest.mark.extended
@pytest.mark.parametrize("unit", ["worker", "transfer"])
def test_links_that_often_fail_do_not_keep_many_learners_from_their_model(unit: str) -> None:
    sound, lossy = (
        gm.simulate(
            method=DecoupledDiLoCo(inner_steps=2, fragments=1),
            task=TinyMLP(num_hidden=2, batch_size=2),
            workers=8,
            rounds=3,
            network=gm.Network(failure_probability=probability, failure_unit=unit),
        )
        for probability in (0, 0.6)
    )
    assert lossy.summary["time_s"] > 2 * sound.summary["time_s"]  # the rounds' transfers do fail
    assert len(lossy.workers) == 8 and lossy.summary["retries"] == 0
