"""The figures of runs as a reader sees them: colours, the part that is shown, sweeps, time left."""

import json
import re
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from rich.color import Color, ColorSystem

from gossamer.cli.report import _follow, picture_of
from gossamer.recipe.loading import load_recipe
from gossamer.report.drawing.figures import loss_plots
from gossamer.report.drawing.page import Page
from gossamer.report.drawing.plots import INK, OVER_TIME, loss_curves, main_view
from gossamer.report.drawing.swept import swept_settings
from gossamer.report.drawing.terminal_plot import terminal_plot
from gossamer.report.reading.records import Record
from gossamer.report.reading.time_left import RoundTimer
from gossamer.report.run_folder import RunFolder

FALLING = [2 + 4 / number for number in range(1, 41)]  # from 6 to 2.1


def run(
    label: str,
    losses: Sequence[float] = FALLING,
    round_s: float = 1.0,
    settings: dict[str, Any] | None = None,
    **row: Any,
) -> Record:
    events = [
        {"kind": kind, "round": number, "time_s": number * round_s, key: loss}
        for number, loss in enumerate(losses, 1)
        for kind, key in (("round", "train_loss"), ("measure", "eval_loss"))
    ]
    method = label.partition(" ")[0]
    row = {"label": label, "method": method, "workers": 2, "eval_loss": losses[-1], **row}
    row |= {"time_s": len(losses) * round_s, "rounds_done": len(losses)}
    return Record(
        label, Path(label), row, {"method.name": method, **(settings or {})}, "finished", events
    )


@pytest.mark.extended
@pytest.mark.slow
def test_a_run_has_one_colour_everywhere_and_is_named_where_it_is_outside_the_axes() -> None:
    records = [run("slow", round_s=90), run("alone", is_alone=True), run("one"), run("other")]
    page, svg = Page("x", records).html(), picture_of(records, "svg").decode()
    text = terminal_plot(loss_curves(records, "eval_loss", OVER_TIME), width=80, coloured=True)
    colours = dict(re.findall(r'<button[^>]* value="(\w+)".*?stroke="(#\w+)"', page))
    assert len(set(colours.values())) == 4 and colours["alone"] == INK
    assert re.findall(r"stroke: (#\w+)", svg.partition('id="legend')[2]) == [*colours.values()]
    for name, colour in colours.items():
        assert (
            f"{Color.parse(colour).downgrade(ColorSystem.EIGHT_BIT).number}m⣿\x1b[0m {name}" in text
        )
    for output in (page, svg, text):
        assert "slow: 2.10 at 1 hour, outside the axes" in output


def test_the_first_drop_and_a_diverged_run_leave_the_height_to_the_tail() -> None:
    records = [run("sound"), run("diverged", [6.0, 50.0, 900.0], failure="its loss rose")]
    first, end, everything = loss_plots(records)["time"].zooms.values()
    assert first.y[0] < 2.1 and 2.5 < first.y[1] < 3 and "diverged: 900.00" in first.note
    assert end.y[0] < 2.1 < end.y[1] < 2.2 and end.x[0] > 20
    assert everything.y[1] > 900 and not everything.note


def test_a_short_run_does_not_push_the_others_out() -> None:
    begun = replace(run("begun", FALLING[:1]), state="running")
    for records in ([run("one"), begun], [run("one"), run("other"), run("quick", round_s=0.01)]):
        assert main_view(loss_curves(records, "eval_loss", OVER_TIME).values()).right > 40


def test_a_curve_is_marked_where_it_meets_the_loss_of_one_worker_alone() -> None:
    records = [run("a", [4.0, 3.0, 2.0], target_loss=2.25), run("b", [4.0, 3.0], target_loss=2.25)]
    curves = loss_curves(records, "eval_loss", OVER_TIME)
    assert [curve.arrival() for curve in curves.values()] == [(2.75, 2.25), None]
    records = [
        replace(r, row={**r.row, "speedup": None, "time_to_target_s": None}) for r in records
    ]
    assert b"final loss of one worker alone: 2.25" in picture_of(records, "svg")


@pytest.mark.parametrize("is_tuned", [False, True])
def test_results_are_drawn_against_the_swept_setting(is_tuned: bool) -> None:
    def swept(method: str, steps: int, loss: float) -> Record:
        rate = loss / 10 if is_tuned else 0.1
        settings = {"method.inner_steps": steps, "train.rounds": 100 // steps, "train.rate": rate}
        return run(
            f"{method} inner_steps={steps}" + f" rate={rate}" * is_tuned, [loss], 1, settings
        )

    records = [swept("a", 100, 3.0), swept("a", 20, 2.0), swept("b", 50, 4.0), swept("b", 20, 5.0)]
    (found,) = swept_settings(records)
    assert (found.key, found.values) == ("method.inner_steps", ["20", "50", "100"])
    drawn = json.loads(Page("x", records).news())["columns"]["sweep-0-eval_loss"]
    assert {name: (line["place"], line["value"]) for name, line in drawn.items()} == {
        "a": ([0, 2], [2.0, 3.0]),
        "b": ([0, 1], [5.0, 4.0]),
    }
    assert not swept_settings(records[1:3])  # two methods, each with settings of its own


def test_the_timeline_opens_on_the_run_that_shows_most() -> None:
    def timed(label: str, *lengths: float) -> Record:
        event = {"kind": "activity", "worker": 0, "time_s": sum(lengths), "sent_to": [1]}
        event |= dict(zip(("training_s", "hidden_s", "blocked_s"), lengths, strict=True))
        return replace(run(label), events=[event])

    def opened(*records: Record) -> list[str]:
        return re.findall(r'name="run"[^>]* checked> (\w+)', Page("x", records).html())

    waits, half, mixed = timed("waits", 1, 0, 99), timed("half", 5, 0, 5), timed("mixed", 8, 1, 1)
    lost = replace(waits, events=[*waits.events, {"kind": "lost", "worker": 1, "time_s": 9.0}])
    assert opened(waits, half, mixed) == ["mixed"]
    assert opened(mixed, lost) == ["waits"]


def test_the_time_left_follows_from_the_pace_of_the_rounds() -> None:
    def running(done: int, **row: Any) -> Record:
        return replace(run("a", FALLING[:done], 60, {"train.rounds": 40}, **row), state="running")

    pace = RoundTimer()
    seen = [(3, 0.0), (4, 1.0), (5, 6.0), (6, 11.0), (8, 21.0), (8, 23.0)]  # not virtual 60 s
    found = [pace.progress(running(done), now_s) for done, now_s in seen]
    assert [each.left_s for each in found] == [None] * 4 + [pytest.approx(32 * 5)] * 2
    assert pace.progress(run("a"), 14.0) is None
    real = RoundTimer().progress(running(10, world="cluster"), 0.0)
    assert real == pytest.approx((10, 40, 30 * 60))


def test_a_live_page_has_the_round_of_how_many(folder: Path) -> None:
    running = RunFolder.create(Path("r"), load_recipe(Path("recipe.toml"), ["train.rounds=9"]))
    running.record("round", {"round": 2, "time_s": 2.0, "train_loss": 3.0, "bytes_sent_total": 6})
    news = _follow(["r"], None, None)().news()
    running.close()
    assert "round 2 of 9; time left: not known yet" in news


def test_the_recipe_of_digits_is_evaluated_often_enough_for_a_curve() -> None:
    recipe = load_recipe(Path("digits"))
    assert recipe.train.rounds // recipe.measure.every >= 10


def test_a_long_timeline_opens_on_rounds_that_can_be_told_apart() -> None:
    def opened(rounds: int, *more: dict[str, Any]) -> tuple[Any, str]:
        event = {"kind": "activity", "worker": 0, "sent_to": [], "hidden_s": 0.0}
        event |= {"training_s": 0.4, "blocked_s": 0.1}
        events = [{**event, "time_s": 0.5 * (index + 1)} for index in range(rounds)]
        page = Page("x", [replace(run("a"), events=[*events, *more])])
        (plot,) = (plot for plot in page.plots if plot.name == "timeline-0")
        return plot.draw().x.range, page.html()

    shown, html = opened(100)
    assert (shown["start"], shown["end"], shown["reset_end"]) == (0, 6, 50)
    assert "first 12 rounds" in html
    for shown, html in (opened(20), opened(100, {"kind": "lost", "worker": 1, "time_s": 40.0})):
        assert shown == {"model": "DataRange1d"} and "first 12 rounds" not in html
