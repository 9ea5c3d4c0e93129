"""A label, a folder's name and a site's name stay text in every output."""

import html
import io
import json
import logging
import re
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from gossamer import cli
from gossamer.cli.processes import log_with_times
from gossamer.cli.report import picture_of
from gossamer.core.shell import print_note
from gossamer.report import progress
from gossamer.report.cluster_view import ClusterView
from gossamer.report.comparison import entries_of
from gossamer.report.drawing.page import Page
from gossamer.report.progress import Display
from gossamer.report.reading.records import Record, read_records, table_rows
from gossamer.report.tables import table_cells
from gossamer.report.terminal import PlainConsole

Gossamer = Callable[..., Any]

MARKUP = "<!--<script>$x^$:smile:[bold]{0}[/x]</script>&lt;"
CONTROLS = "\x1b[2J\n\r\x07\x9b\u202e\udcff"
ESCAPED = r"\x1b[2J\n\r\x07\x9b\u202e\udcff"


def two_runs(gossamer: Gossamer, name: str) -> tuple[Path, Path]:
    """Return two runs of one method, whose labels therefore have the names of their folders."""
    paths = Path(name.replace("/", "")), Path("plain")
    for steps, path in enumerate(paths, 1):
        setting = f"method.inner_steps={steps}"
        assert gossamer("train", "recipe.toml", "--set", setting, "--out", str(path)).code == 0
    return paths


def items_of(page: str) -> str:
    """Return the figures' JSON, which ends where a browser ends it only if it has no markup."""
    (items,) = re.findall(r'<script type="application/json" id="items">(.*?)</script>', page)
    assert "<" not in items
    return json.dumps(json.loads(items), ensure_ascii=False)


def texts_of(svg: bytes) -> str:
    return "\n".join(ElementTree.fromstring(svg).itertext())


@pytest.mark.extended
@pytest.mark.slow
@pytest.mark.parametrize(("name", "shown"), [(MARKUP, MARKUP), (CONTROLS, ESCAPED)], ids=["a", "b"])
def test_a_folders_name_is_text_in_a_report(
    name: str, shown: str, gossamer: Gossamer, folder: Path, simulation: Any
) -> None:
    shown = shown.replace("/", "")
    files = ("--out", "page.html", "--svg", "a.svg", "--pdf", "a.pdf", "--trace", "trace.json")
    outcome = gossamer("report", *map(str, two_runs(gossamer, name)), *files)
    assert outcome.code == 0
    assert f"diloco ({shown})" in outcome.out
    assert f"diloco ({shown})" in texts_of(Path("a.svg").read_bytes())
    page = Path("page.html").read_text(encoding="utf-8")
    assert json.dumps(f"diloco ({shown})") in items_of(page)
    assert html.unescape(re.findall(r"<h1>([^<]*)</h1>", page)[0]) == f"Gossamer: {shown}, plain"


@pytest.mark.extended
def test_the_names_of_a_task_are_text_in_tables_and_figures(
    gossamer: Gossamer, folder: Path, simulation: Any
) -> None:
    def renamed(record: Record) -> Record:
        return replace(record, row={**record.row, "unit": "$${x}$$", "eval_F{1}": 0.5})

    records = [renamed(record) for record in read_records(two_runs(gossamer, "other"))]
    assert "F{1}" in table_cells(table_rows(records))[0]
    items = items_of(Page("title", records).html())
    assert '"label": "$${x}$$ train' in items


def test_a_label_of_a_comparison_is_text(gossamer: Gossamer, folder: Path, simulation: Any) -> None:
    names = [f"{MARKUP}\x1b[2J.txt".replace("/", ""), "plain.txt"]
    for name in names:
        Path(name).write_text("some words and some more. " * 400)
    sweep = "task.data=" + ",".join(names).replace("[2J", "[2J]")
    Path(names[0]).rename(names[0].replace("[2J", "[2J]"))
    outcome = gossamer("compare", "recipe.toml", "--sweep", sweep, "--out", "out")
    assert outcome.code == 0, outcome.err
    shown = MARKUP.replace("/", "") + r"\x1b[2J].txt"
    assert outcome.out.count(shown) >= 2  # in the table, and in the legend of the curves
    assert "\x1b" not in outcome.out + outcome.err
    assert shown in texts_of(picture_of(read_records([Path("out")]), "svg"))


def test_folders_of_labels_are_plain_and_differ_in_more_than_case() -> None:
    points = [[f"task.data={value}"] for value in ("../../x", "A", "a", "日", "本", CONTROLS)]
    folders = [entry.folder for entry in entries_of(["diloco"], points=points)]
    assert all(re.fullmatch(r"diloco[\w.=-]*", name, re.ASCII) for name in folders)
    assert len({name.lower() for name in folders}) == len(points)


def test_a_sites_name_is_text_in_a_plan(gossamer: Gossamer) -> None:
    sites = ("--site", "8xH100:name=:smile:[/b]\x1b[2J", "--site", "8xH100")
    rest = ("--parameters", "1M", "--link", "1Gbit/s", "--tokens", "1B", "--method", "diloco")
    outcome = gossamer("plan", *sites, *rest)
    assert outcome.code == 0
    assert r":smile:[/b]\x1b[2J" in outcome.out
    assert "\x1b" not in outcome.out + outcome.err


def test_progress_shows_a_label_as_it_is(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(progress, "QUIET_S", 0.0)
    file = io.StringIO()
    console = PlainConsole(file=file, force_terminal=True, width=200)
    with Display(1, console) as display:
        display.show(display.run(f"bar {MARKUP}{CONTROLS}"))
        display.say(f"line {MARKUP}\x1b[2J")
    view = ClusterView(f"title {MARKUP}{CONTROLS}", console)
    status = {"workers": [], "num_rounds": 1, "members": [], "num_workers": 1, "left_s": None}
    status["troubles"] = [{"text": "\x07", "age_s": 0.0}]
    console.print(view.render(status, {0: ":smile:[/x]"}))
    shown = (f"bar {MARKUP}{ESCAPED}", f"line {MARKUP}\\x1b[2J", f"title {MARKUP}{ESCAPED}")
    for text in (*shown, " :smile:[/x]", r"\x07"):
        assert text in file.getvalue()


def test_a_launched_program_keeps_its_colours() -> None:
    file = io.StringIO()
    ClusterView("title", PlainConsole(file=file)).forward("0 | \x1b[31m:smile:[/x]")
    assert file.getvalue() == "0 | \x1b[31m:smile:[/x]\n"


def test_errors_notes_and_logs_have_no_control_characters(
    gossamer: Gossamer, capfd: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    assert r"--svg a\x1b[2J:" in gossamer("report", "run", "--svg", "a\x1b[2J").error_line
    print_note("a\x1b[2J\nb")
    monkeypatch.setattr(logging.root, "handlers", [])
    log_with_times()
    logging.getLogger("gossamer.test").warning("%s", "c\x1b[2J")
    assert re.fullmatch(r"a\\x1b\[2J\nb\n.* c\\x1b\[2J\n", capfd.readouterr().err)


def test_an_output_in_ascii_takes_any_name(monkeypatch: pytest.MonkeyPatch) -> None:
    file = io.BytesIO()
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(file, "ascii", write_through=True))
    monkeypatch.setattr(sys, "stderr", io.StringIO())
    cli._repair_streams()
    sys.stdout.write("Tromsø")
    assert file.getvalue() == rb"Troms\xf8"
