"""Between steps `gm.join` copies only the fragments that a method uses."""

import asyncio
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.cluster.job import Job
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.process import base, trainer
from gossamer.cluster.process.syncers.syncer import SyncerProcess
from gossamer.cluster.process.worker import WorkerProcess
from gossamer.errors import ConfigError, NonFiniteError
from gossamer.lab.replay.conductor import Replay
from gossamer.lab.replay.tapes import read_tapes
from gossamer.program.engine.engine import UserEngine
from gossamer.program.engine.handoff import EndOfPart
from gossamer.training.settings import Training
from harnesses.coordinators import running
from harnesses.engines import engine_of
from harnesses.joining import PATIENCE_S, coordinator_and_syncers
from harnesses.tiers import scheduled
from harnesses.toy_tasks import TinyMLP

SIZE = 300
FIRST, SECOND = [slice(0, SIZE)], [slice(SIZE, 2 * SIZE)]


def two_vectors() -> nn.ParameterList:
    return nn.ParameterList(torch.ones(SIZE, dtype=torch.bfloat16) for _ in range(2))


def add_one(model: nn.Module) -> None:
    for parameter in model.parameters():
        parameter.data += 1


@contextmanager
def looping(model: nn.Module, step: Callable[[nn.Module], None] = add_one) -> Iterator[UserEngine]:
    """An engine whose user's loop runs in a thread; the test is its network thread."""
    own = engine_of(model)

    def loop() -> None:
        own.begin()
        continues = own.wait()
        while continues:
            step(model)
            continues = own.step(0.0, 1)
        own.close()

    with ThreadPoolExecutor(1) as thread:
        done = thread.submit(loop)
        done.add_done_callback(lambda _: own.end(EndOfPart()))
        try:
            yield own
        finally:
            own.end(EndOfPart())
            done.result(PATIENCE_S)


def train(own: UserEngine, num_steps: int = 1) -> None:
    own.proxy.train_in_parts(num_steps, lambda: None)


def firsts(values: nn.ParameterList | Tensor) -> list[float]:
    """The first value of each parameter, in the model or in the flat vector."""
    parts = values.split(SIZE) if isinstance(values, Tensor) else values
    return [float(part.detach()[0]) for part in parts]


def test_only_refreshed_parameters_are_copied_and_their_lost_digits_stay() -> None:
    model = two_vectors()
    with looping(model) as own:
        flat = own.replica.parameters
        train(own)
        own.proxy.refresh(FIRST, to_write=True)
        assert firsts(flat) == [2, 1]
        flat[:SIZE] += 10.001  # what bf16 cannot hold
        train(own, 2)
        assert firsts(model) == [14, 4]
        for _ in range(2):  # the change is added once
            own.proxy.refresh(FIRST, to_write=False)
        assert firsts(flat) == pytest.approx([14.001, 1])
        own.proxy.refresh(None, to_write=False)
        assert firsts(flat) == pytest.approx([14.001, 4])
        train(own)
    assert firsts(model) == [15, 5]  # an end within a round keeps the steps


def test_a_donors_state_replaces_what_the_model_was_ahead_by() -> None:
    model = two_vectors()
    with looping(model) as own:
        train(own, 3)
        own.proxy.begin_method()
        own.replica.parameters.fill_(20)
        train(own)
        own.proxy.refresh(None, to_write=False)
        assert firsts(own.replica.parameters) == [21, 21]


def test_a_parameter_that_is_not_finite_is_found_when_it_is_read() -> None:
    with looping(two_vectors(), lambda model: model[1].data.fill_(torch.inf)) as own:
        train(own)
        own.proxy.refresh(FIRST, to_write=False)
        own.proxy.check_finite([own.replica.parameters])
        own.proxy.refresh(SECOND, to_write=False)
        with pytest.raises(NonFiniteError):
            own.proxy.check_finite([own.replica.parameters])


def test_an_overwritten_fragment_is_noticed_in_turns_of_one_step() -> None:
    def write_own_copies(model: nn.Module) -> None:
        for parameter, copy in zip(model.parameters(), copies, strict=True):
            parameter.data.copy_(copy.add_(0.25))

    copies = [torch.ones(SIZE) for _ in range(2)]
    with looping(two_vectors(), write_own_copies) as own:
        for fragment in (FIRST, SECOND):
            train(own)
            own.proxy.refresh(fragment, to_write=True)
            own.replica.parameters[fragment[0]] += 10
        with pytest.raises(ConfigError, match="overwritten the average"):
            train(own)


def test_a_learner_answers_with_whole_steps_and_their_counts(tmp_path: Path) -> None:
    """With an outer rate of 1 a merge returns the values that were pulled."""
    method = gm.DecoupledDiLoCo(
        inner_steps=4, fragments=2, waits=True, due_steps=0, outer_learning_rate=1.0,
        outer_momentum=0.0, merge="average",
    )  # fmt: skip
    model = two_vectors()
    with (
        coordinator_and_syncers(tmp_path, method, workers=1, rounds=2) as address,
        gm.join(address, method=method, model=model) as run,
    ):
        assert run._process._ctx.rules.answers_between_steps
        while not run.over:
            add_one(model)
            run.step(0.0, num_samples=3)
    assert firsts(model) == [9, 9]
    discarded, pending = (run.summary["records"][f"{n}_tokens"] for n in ("discarded", "pending"))
    assert (discarded, pending["mean"]) == ({"count": 4, "mean": 0.0}, 2 * 3)


def overhead_of_a_round(folder: Path) -> float:
    method, model = gm.DecoupledDiLoCo(inner_steps=4), two_vectors()
    with (
        coordinator_and_syncers(folder, method, workers=1, rounds=1) as address,
        gm.join(address, method=method, model=model) as run,
    ):
        progress = run._process.progress
        while not run.over:
            add_one(model)
            run.step(0.0, num_samples=3)
    return progress.overhead_s()


def test_the_loops_time_for_copies_counts_as_a_merges_cost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossamer.program.engine.turns.seconds_between", lambda *_: 1e6)
    assert overhead_of_a_round(tmp_path) >= 1e6  # at least for the last merge


@pytest.mark.parametrize(("trains_on_cpu", "cost_s"), [(True, 2), (False, 0)])
def test_arithmetic_beside_a_cpu_loop_counts_as_a_merges_cost_and_steady_work_does_not(
    monkeypatch: pytest.MonkeyPatch, trains_on_cpu: bool, cost_s: float
) -> None:
    spent_s = [100.0]
    clocks = SimpleNamespace(thread_time=lambda: sum(spent_s), monotonic=lambda: 3 * sum(spent_s))
    monkeypatch.setattr(trainer, "time", clocks)
    progress = trainer.ProcessProgress(trains_on_cpu=trains_on_cpu)
    progress.compute(lambda: spent_s.append(2))
    spent_s.append(50)  # as for reports and checkpoints between two merges
    assert progress.overhead_s() == cost_s
    assert progress.arithmetic().total_s == 6  # with the time in which it had no core


@pytest.mark.parametrize("long_vector", [1, 1 << 20], ids=["in a thread", "at once"])
def test_a_merges_arithmetic_is_timed_wherever_it_runs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, long_vector: int
) -> None:
    monkeypatch.setattr("gossamer.program.engine.turns.seconds_between", lambda *_: 0.0)
    monkeypatch.setattr(base, "LONG_VECTOR", long_vector)
    assert overhead_of_a_round(tmp_path) > 0


@pytest.mark.extended
@pytest.mark.parametrize(
    "settings",
    [{"codec": "int8", "codec_down": "int8"}, {"due_steps": 2}, *scheduled({"quorum": 2}, {})],
)
async def test_learners_that_answer_between_steps_are_replayed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settings: dict[str, Any]
) -> None:
    monkeypatch.setattr(trainer, "LARGE_MODEL_BYTES", 0)
    monkeypatch.setattr(base, "LONG_VECTOR", 0)  # arithmetic is on the tape, as for a large model
    method = gm.DecoupledDiLoCo(inner_steps=4, fragments=2, **settings)
    job = Job(method, TinyMLP(), Training(workers=2, rounds=3), step_time_s=0.02)
    about: dict[str, Any] = {"workers": 2, "rounds": 3, "syncers": 1, "deadline": 60.0}
    async with running(tmp_path, configuration=job.configuration, **about) as (_, address):
        link, folder = ProcessLink(address), tmp_path / "run"
        workers = [WorkerProcess(job, link, worker=index, folder=folder) for index in range(2)]
        processes = [*workers, SyncerProcess(job, link, folder=folder)]
        await asyncio.gather(*(process.run() for process in processes))
    assert all(worker._ctx.rules.answers_between_steps for worker in workers)
    for outcome in await asyncio.to_thread(Replay(read_tapes(folder), job).run):
        assert outcome.differs_at is None
        assert torch.equal(outcome.vectors[0], workers[outcome.worker]._replica.parameters)
