"""Tables, pictures and progress: what people see of a run."""

import io
import multiprocessing
from collections.abc import Callable
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from rich.console import Console

from gossamer.lab.experiments.runner import ProgressReader, Relay
from gossamer.report import progress as progress_module
from gossamer.report.drawing.plots import COLOURS, OVER_TIME, Curve, Look, picture
from gossamer.report.progress import Display
from gossamer.report.tables import comparison_table, plain_table, table_cells

Gossamer = Callable[..., Any]
PNG = b"\x89PNG\r\n\x1a\n"


def row(**fields: Any) -> dict[str, Any]:
    return {"label": "diloco", "eval_loss": 2.0, "failed_transfers": 0, "retries": 0, **fields}


def test_columns_appear_only_where_they_say_something() -> None:
    headings, _ = table_cells([row(), row(eval_loss=None)])
    assert headings == ["method", "eval\nloss"]
    headings, body = table_cells([row(failed_transfers=3), row()])
    assert headings == ["method", "eval\nloss", "failed"]
    assert body == [["diloco", "2.0000", "3"], ["diloco", "2.0000", "0"]]


@pytest.mark.parametrize(
    ("seconds", "heading", "shown"),
    [
        ([7200.0, 36.0], "virtual\nhours", ["2", "0.01"]),
        ([90.0, 6.0], "virtual\nminutes", ["1.5", "0.1"]),
        ([0.5, 0.25], "virtual\nseconds", ["0.5", "0.25"]),
        ([3.6e6 * 1.5, 3600.0], "virtual\nhours", ["1,500", "1"]),
        ([0.0, 0.0], "virtual\nseconds", ["0", "0"]),
    ],
)
def test_a_column_has_one_unit(seconds: list[float], heading: str, shown: list[str]) -> None:
    headings, body = table_cells([{"label": "x", "time_s": value} for value in seconds])
    assert headings[1] == heading
    assert [cells[1] for cells in body] == shown


@pytest.mark.parametrize("width", [50, 60, 80, 100, 160])
def test_a_table_drops_columns_before_it_breaks_a_name_or_a_word(width: int) -> None:
    full = {
        "time_to_target_s": 4500.0,
        "speedup": 4.2,
        "eval_loss": 2.4123,
        "equal_time_s": 1695.6,
        "equal_time_eval_loss": 2.5678,
        "eval_perplexity": 11.16,
        "utilization": 0.561,
        "time_s": 57600.0,
        "bytes_sent": 63e9,
        "consensus_l2": 0.123,
        "js_distance": 0.0456,
    }
    rows = [{"label": "GlobalM1LocalM2-subset", **full}, {"label": "diloco codec=int4", **full}]
    console = Console(file=io.StringIO(), width=width)
    console.print(comparison_table(rows))
    output = console.file.getvalue()  # type: ignore[attr-defined]
    assert max(len(line) for line in output.splitlines()) <= width
    table, _, dropped = output.partition("No room")
    assert bool(dropped) == (width < 160)
    for text in ("GlobalM1LocalM2-subset", "diloco codec=int4", "1.25", "4.2", "2.4123"):
        assert text in table
    headings, (cells, _) = table_cells(rows)
    for heading, cell in zip(headings, cells, strict=True):
        is_shown = {cell, *heading.split()} <= set(table.split())
        assert is_shown != (" ".join(heading.split()) in " ".join(dropped.split())), heading
    assert "56.1%" in table or "0.123" not in table  # the less important one goes first


@pytest.mark.parametrize(("width", "is_shown"), [(40, False), (160, True)])
def test_the_legend_explains_only_the_columns_that_are_shown(width: int, *, is_shown: bool) -> None:
    console = Console(width=width)
    with console.capture() as captured:
        console.print(comparison_table([row(label="a" * 28, consensus_l2=0.123)]))
    assert ("0.123" in captured.get()) == ("consensus L2: how far" in captured.get()) == is_shown


def test_a_table_wraps_sentences_between_words_and_folds_only_what_cannot_fit() -> None:
    def printed(name: str) -> list[str]:
        console = Console(file=io.StringIO(), width=60)
        cells = [name, "1.5", "123,456,789", "987,654,321", "limited by the retransmissions of TCP"]
        console.print(plain_table(None, ["name", "a", "b", "c", "limit"], [cells], texts=(0, 4)))
        return console.file.getvalue().splitlines()  # type: ignore[attr-defined,no-any-return]

    lines = printed("decoupled_diloco")
    assert {"decoupled_diloco", "retransmissions", "TCP", "1.5"} <= set(" ".join(lines).split())
    assert lines[-1] == "No room in 60 columns for: c."
    lines = printed("z" * 100)
    assert "".join(lines).count("z") == 100 and max(map(len, lines)) <= 60


@pytest.mark.extended
@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # matplotlib's own
def test_a_picture_for_a_page_names_its_curves_and_says_what_it_shows(
    gossamer: Gossamer, folder: Path, simulation: Any
) -> None:
    methods = ["--method", "diloco", "--method", "GlobalM1"]
    gossamer("compare", "recipe.toml", *methods, "--out", "c")
    for name in ("one.svg", "new/two.svg"):
        outcome = gossamer("report", "c", "--svg", name, "--json")
        assert outcome.json["files"] == [name]
    svg = (folder / "one.svg").read_text()
    assert svg == (folder / "new" / "two.svg").read_text()
    for text in ("diloco", "GlobalM1", "virtual time (hours)", "After 2.0 h"):
        assert text in svg
    assert "#ffffff" not in svg  # no background: a page may be black
    assert gossamer("report", "c", "--pdf", "one.pdf").code == 0
    pdf = (folder / "one.pdf").read_bytes()
    assert pdf.startswith(b"%PDF") and b"/Type3" not in pdf  # which publishers refuse
    refused = gossamer("report", "c", "--svg", "one.png")
    assert refused.error_line == "error: --svg one.png: a file that ends in .svg expected"


def test_a_curve_far_beyond_the_others_is_named_and_not_drawn() -> None:
    """Beside data parallel's days nothing would be seen of minutes."""

    def curve(*hours: float) -> Curve:
        xs = np.array(hours)
        losses = 3 - xs / 100
        columns = {"x": 3600 * xs, "loss": losses, "low": losses, "high": losses}
        return Curve(columns, Look(COLOURS[0]))

    curves = {"slow": curve(10, 60), "quick": curve(1, 2), "other": curve(2, 3)}
    svg = picture(curves, OVER_TIME, kind="svg").decode()
    assert "slow: 2.40 at 60 hours" in svg
    assert ">quick<" in svg.replace(" ", "")
    assert picture({"planned": curve()}, OVER_TIME) == b""


class FakeClock:
    def __init__(self) -> None:
        self.now = 0.0

    def monotonic(self) -> float:
        return self.now


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> FakeClock:
    fake = FakeClock()
    monkeypatch.setattr(progress_module, "time", fake)
    return fake


def test_plain_progress_is_a_line_every_ten_seconds(clock: FakeClock) -> None:
    out = io.StringIO()
    with Display(2, Console(file=out, width=200)) as display:
        run = display.run("diloco")
        run.on_start(100, 0)
        for _ in range(50):
            clock.now += 0.5
            run.on_event("round", {"round": 3, "train_loss": 2.5, "time_s": 7200.0})
            run.on_steps(2)
        display.finish(run)
    lines = out.getvalue().splitlines()
    assert len(lines) == 2  # 25 seconds
    assert lines[0] == "[1/2] diloco: 40% · round 3 · loss 2.500 · 2.0 h virtual"


def test_progress_of_runs_side_by_side_is_shown_by_the_process_that_began_them(
    clock: FakeClock,
) -> None:
    out = io.StringIO()
    pipes = [multiprocessing.Pipe(duplex=False) for _ in range(2)]
    news = ProgressReader([reader for reader, _ in pipes])
    with Display(2, Console(file=out, width=200)) as display:
        runs = [Relay(writer).run(f"run {i}") for i, (_, writer) in enumerate(pipes)]
        for done in (30, 20, 50):
            clock.now += 10.0
            for i, run in enumerate(runs):
                run.on_start(100 * (i + 1), run.steps)
                run.on_event("round", {"round": 2, "train_loss": 2.5, "members": [0, 1]})
                run.on_steps(done)
            news.show(display)
        Relay(pipes[0][1]).say("run 0 has failed")
        news.show(display)
    lines = out.getvalue().splitlines()
    shares = (50, 15)  # the second run's news are still to be read
    assert lines[1:3] == [
        f"[{i + 1}/2] run {i}: {share}% · round 2 · loss 2.500" for i, share in enumerate(shares)
    ]
    assert lines[-1] == "run 0 has failed"


def test_a_run_does_not_wait_for_somebody_to_read_its_progress() -> None:
    reader, writer = multiprocessing.Pipe(duplex=False)
    relay = Relay(writer)
    for _ in range(10_000):
        relay.say("x" * 1000)
    assert reader.poll()


def test_what_is_quick_shows_nothing(clock: FakeClock) -> None:
    for terminal in (True, False):
        out = io.StringIO()
        with Display(1, Console(file=out, force_terminal=terminal, width=200)) as display:
            run = display.run("diloco")
            run.on_start(10, 0)
            clock.now += 1.0
            run.on_steps(10)
            display.finish(run)
        assert out.getvalue() == ""


def test_bars_show_the_whole_and_the_part(clock: FakeClock) -> None:
    out = io.StringIO()
    with Display(2, Console(file=out, force_terminal=True, width=200)) as display:
        for label in ("diloco", "GlobalM1"):
            run = display.run(label)
            run.on_start(100, 50)  # resumed
            clock.now += 5.0
            run.on_event("round", {"round": 3, "train_loss": 2.5, "utilization": 0.5})
            run.on_steps(25)
            assert run.share() == 0.75
            run.on_steps(25)
            display.finish(run)
    shown = out.getvalue()
    for text in ("all runs", "diloco", "GlobalM1", "round 3", "50.0% utilised"):
        assert text in shown
