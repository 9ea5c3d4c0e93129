"""The verdict on a run of programs, against the examples that their loops have seen."""

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
import torch._dynamo
from torch.utils.data import DataLoader

import gossamer as gm
from gossamer.cluster.process.timing import step_timer
from gossamer.report.drawing.page import Page
from gossamer.report.reading.history import read_runs
from gossamer.report.reading.records import whole_runs
from gossamer.runtime.performance.verdict import Verdict
from harnesses.joining import coordinator

EXAMPLES, BATCH = 102, 4
METHOD = gm.DiLoCo(inner_steps=5)


def train(
    folder: Path,
    *,
    steps: int = 0,
    shard: bool = True,
    end_at: int = 0,
    batch: str | None = None,
    is_batched: bool = False,
) -> tuple[Verdict, int]:
    """Train two epochs or some steps; return the report's verdict, and the examples seen."""

    def loop(worker: int) -> int:
        model = torch.nn.Linear(1, 1)
        data = torch.arange(EXAMPLES if shard else 40 + 80 * worker)
        seen = []
        with gm.join(address, model=model, worker=worker, folder=folder) as run:
            given = DataLoader(data.split(BATCH), None) if is_batched else DataLoader(data, BATCH)
            loader = run.prepare(given, shard=shard)
            endless = (examples for _ in range(99) for examples in loader)
            if steps:
                batches = (next(endless) for _ in run.steps(steps))
            else:
                batches = (examples for _ in run.epochs(2) for examples in loader)
            for examples in batches:
                seen.append(len(examples))
                run.step(1.0 + worker)
                if len(seen) == end_at:
                    run.end_early()
        return sum(seen)

    with (
        coordinator(folder, METHOD, workers=2, rounds=None, global_batch=batch) as address,
        ThreadPoolExecutor(2) as threads,
    ):
        num_seen = sum(threads.map(loop, range(2)))
    (record,) = whole_runs(read_runs([folder])[0])
    verdict = Verdict(**record.row["verdict"])
    assert record.row["goodput"] == verdict.goodput
    assert f"{verdict.trained} of {verdict.planned} planned" in Page("run", [record])._heading()
    return verdict, num_seen


@pytest.mark.extended
def test_epochs_count_their_short_last_batches(tmp_path: Path) -> None:
    verdict, seen = train(tmp_path)
    assert verdict.trained == verdict.planned == seen == 2 * EXAMPLES
    assert verdict.alone_share == 1 and verdict.is_whole and verdict.is_finished


@pytest.mark.extended
@pytest.mark.parametrize(("batch", "share"), [(None, 0.5), ("keep", 1)])
def test_a_program_that_counts_steps_would_train_less_alone(
    tmp_path: Path, batch: str | None, share: float
) -> None:
    verdict, seen = train(tmp_path, steps=10, batch=batch)
    assert verdict.trained == verdict.planned == seen == 10 * BATCH / share
    assert verdict.alone_share == share


@pytest.mark.extended
def test_sites_with_their_own_data_count_it_all(tmp_path: Path) -> None:
    verdict, seen = train(tmp_path, shard=False)
    assert verdict.trained == verdict.planned == seen


@pytest.mark.extended
def test_a_dataset_of_whole_batches_is_counted_in_batches(tmp_path: Path) -> None:
    verdict, seen = train(tmp_path, is_batched=True)
    assert seen == 2 * EXAMPLES
    assert (verdict.trained, verdict.planned, verdict.unit) == (52, 52, "batches")


@pytest.mark.extended
def test_an_early_end_keeps_the_plan(tmp_path: Path) -> None:
    verdict, seen = train(tmp_path, end_at=2)
    assert (verdict.trained, verdict.planned) == (seen, 2 * EXAMPLES)


class NotesSizes(torch.nn.Linear):
    def __init__(self, note: Callable[[int], None]) -> None:
        super().__init__(1, 1)
        self.note = note

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        self.note(len(inputs))
        return super().forward(inputs)


@pytest.mark.extended
@pytest.mark.parametrize(("accumulate", "sizes"), [(2, {BATCH}), (1, {BATCH // 2, BATCH})])
def test_a_divided_batch_is_timed_without_further_examples(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, accumulate: int, sizes: set[int]
) -> None:
    for name, value in (("TRIAL_RUN_LEAST_S", 0), ("TRIAL_SHARE", 1), ("_UNEXPLAINED_MAX", 1)):
        monkeypatch.setattr(step_timer, name, value)
    monkeypatch.setitem(torch._dynamo.utils.counters["stats"], "unique_graphs", 0)
    passes: set[int] = set()

    def loop(worker: int) -> list[float]:
        model = NotesSizes(passes.add)
        seen = []
        with gm.join(address, model=model, worker=worker, folder=tmp_path) as run:
            assert run.accumulation(accumulate) == 1
            loader = run.prepare(DataLoader(torch.arange(160.0).view(-1, 1), BATCH))
            for examples in (examples for _ in run.epochs(1) for examples in loader):
                seen += examples.flatten().tolist()
                run.step(model(examples).mean())
        assert model.weight.grad is None
        return seen

    with (
        coordinator(tmp_path, METHOD, workers=2, rounds=None, global_batch="keep") as address,
        ThreadPoolExecutor(2) as threads,
    ):
        first, second = threads.map(loop, range(2))
    (record,) = whole_runs(read_runs([tmp_path])[0])
    verdict = Verdict(**record.row["verdict"])
    assert sorted(first + second) == list(range(160)) and passes == sizes
    assert verdict.alone_least_s == verdict.alone_most_s
    assert verdict.answer() in Page("run", [record])._heading()
