"""What a program's process reports of its work, for the verdict."""

from types import SimpleNamespace

import pytest

from gossamer.cluster.process import trainer
from gossamer.cluster.process.data.position import DataPlan
from gossamer.cluster.process.program_hooks import ProgramHooks, program_workload
from gossamer.runtime.order.division import Batching
from gossamer.runtime.progress import tally_of
from gossamer.training.settings import Training


def test_a_larger_batch_counts_for_more_also_without_a_loader() -> None:
    training = Training(workers=2, batch_sizes=(6, 2))
    given = {"run_steps": 10, "step": 0, "share_done": 0}
    works = [program_workload(ProgramHooks(), training, site=site, **given) for site in (0, 1)]
    assert [work.step_examples for work in works] == [1.5, 0.5]


@pytest.mark.parametrize(("kind", "own_s"), [("own work", 5), ("step", 0), ("overhead", 0)])
def test_only_the_programs_own_work_counts_for_a_run_alone(kind, own_s, monkeypatch) -> None:
    now_s = 0
    monkeypatch.setattr(trainer, "time", SimpleNamespace(monotonic=lambda: now_s))
    progress = trainer.ProcessProgress(began_s=0.0)
    with progress.busy("outer", 60, kind), progress.busy("inner", 60):
        now_s = 5
        assert progress.own_work_s() == own_s
    now_s = 9
    assert progress.own_work_s() == own_s


def test_a_declared_evaluation_and_a_wait_between_turns_are_no_pauses(monkeypatch) -> None:
    now_s = 0
    monkeypatch.setattr(trainer, "time", SimpleNamespace(monotonic=lambda: now_s))
    progress = trainer.ProcessProgress(began_s=0.0)
    progress.trainings = 1
    loop = SimpleNamespace()
    owner = SimpleNamespace(_parts=loop, _progress=progress, _step_time_s=0)
    for _ in range(3):
        time_step = trainer.ThreadTrainer._step_timer(owner)
        now_s += 100
        loop.loop_began_s = now_s
        for declared_s, undeclared_s in ((0, 0), (20, 0), (0, 7), (0, 0)):
            with progress.busy("evaluation", 60):
                now_s += declared_s
            now_s += undeclared_s + 1
            time_step()
    tally = tally_of(progress, 1, alive_s=now_s, bytes_sent=0, transfer_s=0)
    assert (tally.own_work_s, tally.pauses_s) == (3 * 20, 3 * 7)


def test_positions_that_are_batches_count_with_all_their_examples() -> None:
    batches, batch_size, missing = 20, 8, 3
    plan = DataPlan(
        batching=Batching(batches, (1, 1)), size=1, prefetched=0, steps=10, rounds=2,
        inner_steps=5, is_by_epochs=True, is_asynchronous=True, shares_data=True,
        examples_per_place=batch_size,
    )  # fmt: skip
    position = SimpleNamespace(data_plan=plan, missing=missing)
    program = ProgramHooks(position=position)
    given = {"site": 0, "run_steps": 10, "step": 10, "share_done": 1}
    work = program_workload(program, Training(workers=2), **given)
    assert (work.unit, work.step_examples) == ("examples", batch_size)
    assert (work.planned, work.missing) == (batches * batch_size, missing * batch_size)
