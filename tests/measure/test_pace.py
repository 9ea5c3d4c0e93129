"""The time left of work whose steps take known times."""

from collections.abc import Iterable

import pytest
from rich.progress import Progress

from gossamer.report.progress import _TimeLeftColumn
from gossamer.runtime.performance.pace import Pace


def estimates(seconds: Iterable[float], num_steps: int = 1000) -> dict[int, float]:
    """Return the estimates that there are, by the steps that are done."""
    pace = Pace()
    now_s = 0.0
    found = {}
    for step, step_s in enumerate(seconds, 1):
        now_s += step_s
        pace.note(step / num_steps, now_s)
        if (left_s := pace.left_s()) is not None:
            found[step] = left_s
    return found


def test_neither_a_warm_up_nor_a_stall_inflates_it() -> None:
    found = estimates([5, 5, 5, *[1] * 200, 300, *[1] * 796])
    assert min(found) <= 15
    assert found == pytest.approx({step: 1000 - step for step in found})


def test_waits_that_come_again_count() -> None:
    found = estimates(([1] * 19 + [21]) * 50)
    for step in range(200, 900):
        assert found[step] == pytest.approx(2 * (1000 - step), rel=0.15)


def test_it_follows_a_lasting_change_within_a_fifth_of_the_work() -> None:
    found = estimates([1] * 300 + [3] * 700)
    assert found[300] == pytest.approx(700)
    assert found[500] == pytest.approx(3 * 500, rel=0.01)


@pytest.mark.parametrize(("step_s", "first"), [(0.01, 101), (1, 21), (600, 4)])
def test_it_comes_after_a_tenth_or_20_seconds_and_three_steps(step_s: float, first: int) -> None:
    assert min(estimates([step_s] * 200, num_steps=999)) == first


def test_work_of_few_steps_keeps_its_estimate() -> None:
    assert estimates([60] * 6, num_steps=6) == pytest.approx({4: 120, 5: 60, 6: 0})


def test_undone_work_is_to_do_again_at_the_usual_pace() -> None:
    pace = Pace()
    for now_s, step in enumerate([*range(200), *range(150, 160)]):
        pace.note(step / 1000, now_s)
    assert pace.left_s() == pytest.approx(1000 - 159)


def test_a_long_run_keeps_few_points() -> None:
    pace = Pace()
    for step in range(100_000):
        pace.note(step / 200_000, step)
    assert pace.left_s() == pytest.approx(100_001) and len(pace._points) < 500


def test_a_simulations_bar_shows_it() -> None:
    now_s = 0
    bars = Progress(get_time=lambda: now_s)
    bar = bars.add_task("a run", total=1000)
    column = _TimeLeftColumn()
    shown = {}
    for now_s in range(1, 101):
        bars.update(bar, completed=now_s)
        shown[now_s] = str(column.render(bars.tasks[0]))
    assert (shown[1], shown[100]) == ("-:--:--", "0:15:00")
