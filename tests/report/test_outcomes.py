"""Losses at equal time and failed runs, on measurement series made by hand."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from gossamer.report.outcomes import failure, plain_words, row_so_far, with_equal_time
from gossamer.report.tables import remarks, table_cells

Gossamer = Callable[..., Any]


def measured(*pairs: tuple[float, float | None]) -> list[dict[str, Any]]:
    """Events of measurements at minutes, with their losses."""
    return [{"time_s": 60.0 * minute, "eval_loss": loss} for minute, loss in pairs]


def compared(**runs: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Rows of runs that end at their last measurement; a run without any ends after an hour."""
    rows = []
    for label, events in runs.items():
        last = events[-1] if events else {"time_s": 3600.0, "eval_loss": None}
        rows.append({"label": label, "failure": None, **last})
    return with_equal_time(rows, list(runs.values()))


def test_losses_are_compared_when_the_shortest_run_ends() -> None:
    rows = compared(
        quick=measured((10, 3.0), (20, 2.5)),
        slow=measured((15, 2.8), (30, 2.4), (45, 2.0)),  # 2.4 came later, 2.6 was never measured
        exact=measured((20, 2.7), (40, 2.1)),
        late=measured((21, 2.2)),
        never=measured(),
    )
    assert {row["equal_time_s"] for row in rows} == {1200.0}
    assert [row["equal_time_eval_loss"] for row in rows] == [2.5, 2.8, 2.7, None, None]
    assert [row["eval_loss"] for row in rows] == [2.5, 2.0, 2.1, 2.2, None]
    headings, body = table_cells(rows)
    column = headings.index("loss\nafter\n20.0 min")
    assert [cells[column] for cells in body] == ["2.5000", "2.8000", "2.7000", "-", "-"]


def test_a_run_that_goes_on_has_the_time_of_its_last_round() -> None:
    """It is measured more seldom."""
    settings = {"method.name": "diloco", "method.inner_steps": 2, "train.workers": 2, "seed": 0}
    rounds = [{"kind": "round", "round": n, "time_s": 60.0 * n} for n in (1, 2, 3)]
    told = {"kind": "measure", "round": 1, "time_s": 60.0, "eval_loss": 2.0}
    row = row_so_far({**settings, "run.world": "sim"}, [rounds[0], told, *rounds[1:]])
    assert (row["rounds_done"], row["time_s"], row["eval_loss"]) == (3, 180.0, 2.0)


@pytest.mark.parametrize(
    "runs",
    [
        {"alone": measured((10, 3.0), (20, 2.5))},
        {"quick": measured((10, 3.0)), "slow": measured((20, 2.0))},  # at its end only
        {"planned": [], "also": []},
    ],
)
def test_without_two_measurements_by_then_there_is_no_such_column(
    runs: dict[str, list[dict[str, Any]]],
) -> None:
    rows = compared(**runs)
    assert {row["equal_time_eval_loss"] for row in rows} == {None}
    assert not any("after" in heading for heading in table_cells(rows)[0])
    assert plain_words(rows) == []


def test_a_failed_run_does_not_choose_the_time() -> None:
    series = [measured((5, 9.0)), measured((5, 3.0), (20, 2.5)), measured((5, 4.0), (30, 2.4))]
    ends = [
        {"label": "diverged", "failure": "its loss rose", "time_s": 300.0, "eval_loss": 9.0},
        {"label": "a", "failure": None, "time_s": 1200.0, "eval_loss": 2.5},
        {"label": "b", "failure": None, "time_s": 1800.0, "eval_loss": 2.4},
    ]
    rows = with_equal_time(ends, series)
    assert [row["equal_time_eval_loss"] for row in rows] == [9.0, 2.5, 4.0]
    assert "diverged" not in " ".join(plain_words(rows))


def rounds(*losses: float | None) -> list[dict[str, Any]]:
    return [{"train_loss": loss} for loss in losses]


@pytest.mark.parametrize(
    ("trained", "evaluated", "expected"),
    [
        ([3.6, 3.0, 4.9], [2.9, 4.0, 5.4], "its eval loss rose from 2.900 to 5.400"),
        ([3.6, 3.0, 2.6], [4.5, 3.2, 4.9], "its eval loss rose from 4.500 to 4.900"),  # swings
        ([3.6, 3.0, 4.9], [5.4], "its training loss rose from 3.600 to 4.900"),
        ([3.6, 3.0, 2.5], [2.9, 2.4, None], "its eval loss is not finite"),
        ([3.6, 2.7], [2.87, 2.89], None),  # workers still far apart, and learning
        ([0.9, 0.1], [0.7, 0.8], None),  # learnt by heart
        ([0.3, 0.1], [0.8], None),  # workers with unlike samples, measured at the end only
        ([3.6], [2.9], None),
        ([2.28, 2.3], [2.31], None),  # hardly trained
        ([None, None], [], None),  # planned only
    ],
)
def test_a_run_has_failed_where_its_losses_ended_above_their_start(
    trained: list[float | None], evaluated: list[float | None], expected: str | None
) -> None:
    assert failure(rounds(*trained), measured(*enumerate(evaluated))) == expected


def test_a_failed_row_is_marked_and_explained() -> None:
    rows = compared(good=measured((10, 3.0), (20, 2.5)), bad=measured((10, 3.0), (20, 5.4)))
    rows[1]["failure"] = "its eval loss rose from 3.000 to 5.400"
    assert [cells[0] for cells in table_cells(rows)[1]] == ["good", "bad FAILED"]
    assert remarks(rows) == ["FAILED: bad, its eval loss rose from 3.000 to 5.400."]


def test_plain_words_say_what_the_numbers_show() -> None:
    rows = compared(
        quick=measured((10, 3.0), (20, 2.5)),
        slow=measured((15, 2.8), (30, 2.4), (45, 2.0)),
        endless=measured((1000, 1.5)),
        never=measured(),
    )
    assert plain_words(rows) == [
        "After 20.0 min quick has the lowest eval loss (2.5), slow has the highest (2.8).",
        "At the end of all rounds endless has the lowest (1.5), after 50 times as long.",
    ]
    rows = compared(quick=measured((20, 2.5)), slow=measured((20, 2.6), (30, 2.55)))
    assert plain_words(rows)[1] == "At the end of all rounds quick has the lowest (2.5)."
    rows = compared(one=measured((20, 2.5)), other=measured((20, 2.5)))
    assert plain_words(rows) == ["After 20.0 min all that were measured have an eval loss of 2.5."]


def test_a_difference_that_is_next_to_nothing_is_no_lead() -> None:
    rows = compared(a=measured((20, 2.4595)), b=measured((20, 2.4598)), c=measured((20, 2.52)))
    assert plain_words(rows) == [
        "After 20.0 min a and b have the lowest eval loss (2.46), c has the highest (2.52).",
        "At the end of all rounds a and b have the lowest (2.46).",
    ]


def test_a_diverged_run_is_marked_by_every_command_that_shows_it(
    gossamer: Gossamer, folder: Path, simulation: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    simulation.losses = lambda done: 2.0 + done
    said = "FAILED: diloco, its eval loss rose from 3.000 to 4.000."
    assert said in gossamer("train", "recipe.toml", "--out", "o").out
    assert said in gossamer("report", "o").out
    compared = gossamer("compare", "recipe.toml", "--method", "diloco", "--out", "c")
    assert "diloco FAILED" in compared.out
    assert said in compared.out
    assert said in gossamer("report", "c").out
