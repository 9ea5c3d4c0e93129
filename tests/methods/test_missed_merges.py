"""Steps that a merge of Decoupled DiLoCo has missed reach the model, or are read again."""

import pytest

from gossamer.core.metrics import EFFECTIVE_STEPS, OVERWRITTEN_STEPS
from gossamer.report.site_tables import merge_interval_lines
from gossamer.sim.faults.settings import Faults, Outage
from gossamer.sim.simulate import SimulationResult
from harnesses.decoupled_runs import mean, total
from harnesses.goodput_cases import LoadedLinks, marked_steps
from harnesses.listeners import Warnings

CASE = LoadedLinks(workers=2, inner_steps=12, rounds=8, tensors=3, busy=0.1)
STEPS = 2 * 12 * 8


def cut_off_for(seconds: float, listener: Warnings) -> SimulationResult:
    faults = Faults(outages=(Outage(worker=1, start=14.5, duration=seconds),))
    return CASE.run(faults=faults, listener=listener)


def test_a_learner_that_misses_a_merge_keeps_its_steps() -> None:
    result = cut_off_for(14, warnings := Warnings())
    assert mean(result, "merged_learners") < 2
    assert marked_steps(result) == STEPS and not warnings.said


def test_long_work_beside_the_merges_is_overwritten_and_reported() -> None:
    result = cut_off_for(54, warnings := Warnings())
    assert STEPS - marked_steps(result) == pytest.approx(total(result, OVERWRITTEN_STEPS) / 3)
    assert marked_steps(result) < STEPS
    assert any("worker 1 has missed merges" in text for text in warnings.said)


@pytest.mark.extended
def test_the_effective_h_grows_on_overloaded_links_and_is_shown() -> None:
    runs = (LoadedLinks(busy=busy, rounds=16).run(numerics="none") for busy in (0.1, 3))
    fast, slow = (mean(result, EFFECTIVE_STEPS) for result in runs)
    assert fast == pytest.approx(24, abs=1) and slow > 2 * 24
    rows = [{"alive": steps != 99, EFFECTIVE_STEPS: steps} for steps in (30.0, 10.0, 99, None)]
    (line,) = merge_interval_lines(rows)
    assert "takes 20 steps" in line and "10 to 30" in line
    assert not merge_interval_lines(rows[2:])
