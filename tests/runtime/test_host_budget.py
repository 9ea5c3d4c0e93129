"""A host's budget, in bytes for each parameter of a model with AdamW."""

from dataclasses import replace

import pytest

from gossamer.runtime.host_budget import (
    Needs,
    budget_line,
    checkpoints_wanted,
    fit,
    refusal,
    total,
)

WORKER = Needs(
    result=4, final_save=4, worker_checkpoint=16, checkpoints=5, worker_log=8, memory_copy=16
)
SYNCER = Needs(syncer_checkpoint=3, checkpoints=5, syncer_log=2, memory_copy=3)
HOST = total([WORKER, SYNCER])


@pytest.mark.parametrize("program", [0, 12, 24])
def test_no_budget_exceeds_its_disk_and_each_leaves_less_than_a_checkpoint(program: int) -> None:
    needs = replace(HOST, program=program)
    for disk in range(8 + program, 150):
        budget = fit(needs, disk)
        kept = 16 * budget.worker_checkpoints + 3 * budget.syncer_checkpoints
        used = 8 + program + kept + 8 * budget.worker_log_share + 2 * budget.syncer_log_share
        assert disk - 16 < used <= disk
        is_whole = disk >= 8 + program + 5 * 19 + 10
        assert (budget_line(needs, budget, disk, "out") is None) == is_whole


def test_a_host_keeps_what_fits_beside_a_trainer_and_says_so() -> None:
    needs = replace(HOST, program=12)
    budget = fit(needs, 32, memory=37)
    assert (budget.worker_checkpoints, budget.syncer_checkpoints) == (0, 2)
    assert (budget.worker_log_share, budget.syncer_log_share) == (0.5, 1.0)
    assert not budget.copies_in_memory and fit(needs, 32, memory=38).copies_in_memory
    line = budget_line(needs, budget, 32, "out") or ""
    assert "weights-only checkpoints of the worker, 2 of 5 checkpoints of the syncer, a sh" in line
    assert "training waits" in line


def test_only_a_host_without_room_for_the_least_is_refused() -> None:
    assert refusal(HOST, 4, None, "out") is None
    assert "at least 4 B" in (refusal(HOST, 3, None, "out") or "")
    assert "save_total_limit" in (refusal(replace(HOST, program=12), 15, None, "out") or "")
    assert "host memory" in (refusal(replace(HOST, memory=4), 99, 3, "out") or "")


def test_the_checkpoints_that_settings_ask_for() -> None:
    assert checkpoints_wanted(1000, 1) == 3 + 2 + 1  # the newest, the older, the one being written
    assert checkpoints_wanted(1000, 10, 400.0) == 2 + 1 + 1
    assert checkpoints_wanted(11, 10) == 2
    assert checkpoints_wanted(1000, 1, newest=10, milestone_every=100) == 10 + 2 + 1 + 10
    assert checkpoints_wanted(1000, 0) == 0


def test_two_checkpoints_of_the_weights_come_before_the_syncer_and_the_logs() -> None:
    needs = replace(HOST, worker_weights=4)
    for disk in range(4, 150):
        budget = fit(needs, disk)
        count = budget.worker_checkpoints
        worker = 16 * count + 4 * max(0, 2 - count)
        logs = 8 * budget.worker_log_share + 2 * budget.syncer_log_share
        others = 3 * budget.syncer_checkpoints + logs
        assert 8 + worker + others <= disk if disk >= 16 else not (count or others)
        assert budget.saves_in_turns == (disk < 8)
    assert fit(needs, 8 + 5 * 19 + 10).worker_checkpoints == 5
