"""A site of any pace gets each round step number once."""

from collections import Counter

import pytest

from gossamer.program.loop import StepNumbers

LAST = 999


def numbers_for(run_steps: list[int]) -> list[int]:
    numbers = StepNumbers()
    return [numbers.next(step, LAST) for step in run_steps]


@pytest.mark.parametrize(
    ("speed", "unit"), [(3, 10), (1.3, 10), (0.7, 10), (0.5, 10), (0.21, 10), (0.07, 100)]
)
def test_a_test_for_a_multiple_fires_once(speed: float, unit: int) -> None:
    run_steps = [int(step / speed) for step in range(int(LAST * speed))] + [LAST]
    numbers = numbers_for(run_steps)
    counts = Counter(numbers)
    reachable = [*range(run_steps[-3]), LAST]  # a slow site's last steps cannot catch up
    round_ones = [number for number in reachable if number % unit in (0, unit - 1)]
    assert [counts[number] for number in round_ones] == [1] * len(round_ones)
    assert numbers == sorted(numbers)
    lags = [step - number for step, number in zip(run_steps, numbers, strict=True)]
    assert min(lags) >= -2 and max(lags) <= 3 / speed


def test_a_site_at_the_runs_pace_gets_its_steps_also_after_a_rollback() -> None:
    run_steps = [*range(37, 250), *range(90, LAST + 1)]
    assert numbers_for(run_steps) == run_steps
