"""The frequency and the figures of a console's progress lines, on a clock of the test's own."""

import re
from dataclasses import replace
from pathlib import Path

import pytest

from gossamer.cluster.progress_lines import (
    ProgressLines,
    ProgressPoint,
    print_progress,
)
from gossamer.core.units import format_duration
from gossamer.notices import details_to, notify


def at(step: int, inner_steps: int = 2) -> ProgressPoint:
    return ProgressPoint(step // inner_steps, 1000 // inner_steps, step, step / 1000, 2.5, 0.9)


def shown(positions: list[ProgressPoint]) -> dict[int, str]:
    """The lines by second, with one position a second."""
    lines = ProgressLines()
    return {now: line for now, each in enumerate(positions) if (line := lines.due(each, now))}


def test_short_rounds_of_a_resumed_run_get_a_line_in_five_seconds() -> None:
    lines = shown([replace(at(400 + 10 * now), left_s=60 - now) for now in range(20)])
    assert list(lines) == [0, 5, 10, 15]
    left = f"45% done · about {format_duration(55)} left"
    assert lines[5] == f"round 225 done (of 500) · step 450 · loss 2.5 · goodput 90% · {left}"


def test_a_quiet_console_gets_lines_more_and_more_rarely(tmp_path: Path) -> None:
    with details_to(tmp_path / "log"):
        assert list(shown([at(10 * second) for second in range(99)])) == [5, 15, 35, 65, 95]


def test_a_long_round_shows_its_steps_and_a_standstill_nothing_new() -> None:
    lines = shown([at(min(second, 61), inner_steps=500) for second in range(200)])
    assert list(lines) == [5, 35, 65]
    assert lines[35].startswith("first round · step 35 ·")
    assert list(shown([at(10)] * 200)) == [5]


def test_the_last_line_dates_a_held_out_loss_that_is_not_the_final_models() -> None:
    for evaluated, text in ((4, "0.9 after round 4"), (7, "0.9")):
        end = ProgressPoint(7, 7, 189, 1.0, None, None, held_out=0.9, held_out_round=evaluated)
        assert end.line().endswith(f"held-out loss {text}")


def test_a_full_line_fits_100_columns(tmp_path: Path) -> None:
    point = ProgressPoint(1200, 5000, 360000, 0.24, 0.01234, 0.97, held_out=0.02345, merges=90000)
    with details_to(tmp_path / "log"):
        line = f"23:59:59 {replace(point, left_s=3000).line()}"
    assert len(line) <= 100 and "held-out loss 0.02345" in line and line.endswith("left")


def test_lines_are_not_glued_to_a_bar(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    tqdm = pytest.importorskip("tqdm").tqdm
    monkeypatch.setattr(tqdm, "monitor_interval", 0)  # no thread
    with tqdm(total=7):
        print_progress("first round")
        notify("example", "a note", severity="info")
        lines = [line.rpartition("\r")[2] for line in capsys.readouterr().err.split("\n")]
    assert re.fullmatch(r"[-\d: ]+first round", lines[0])
    assert lines[1] == "a note" and "0/7" in lines[2]
