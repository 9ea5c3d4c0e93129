"""The top of the page: what is wrong, the sites, and the marks on the loss curve."""

import json
import re
from dataclasses import replace
from datetime import datetime
from pathlib import Path
from typing import Any

from gossamer.report.drawing.figures import loss_plots
from gossamer.report.drawing.page import Page
from gossamer.report.reading.history import RunHistory
from gossamer.report.reading.records import Record
from gossamer.stored.stores import open_event

NAME, ESCAPED = "<b>$$a$$", "&lt;b&gt;$$a$$"
AGES = {"worker": 0, "ages": {"exchange": {"seconds": 30.0, "count": 4}}}
SITE = {**AGES, "role": "worker", "name": NAME, "gpus": "8 x H100", "phase": "running"}


def parts_of(phase: str, passed_s: float, **noted: Any) -> dict[str, str]:
    start = {"run_id": "r", "configuration": {}, "workers": 1, "syncers": 0, "rounds": 9}
    events = [{"kind": "start", "at_s": 0.0, **start}, {"kind": "ages", "at_s": 0.0, **noted}]
    history = RunHistory(list(map(open_event, events)), Path(), phase, read_s=passed_s)
    return json.loads(Page("x", [history.record()], histories=[history]).news())


def test_a_store_gives_troubles_and_sites_as_text_without_empty_columns() -> None:
    troubles = [{"text": f"worker 0 ({NAME}) is silent", "age_s": 20.0}]
    noted = {"processes": [{**SITE, "trouble": "silent"}], "troubles": troubles}
    live, ended = parts_of("running", 2.0, **noted), parts_of("ended", 99.0, **noted)
    assert f"{ESCAPED}) is silent, since {datetime.fromtimestamp(-20):%F %R}" in live["heading"]
    *cells, age = re.findall("<td>(.*?)</td>", live["sites"])
    assert cells == [ESCAPED, "worker 0", "silent", "8 x H100"] and age.startswith("32")
    assert "trouble" in live["sites"] and "trouble" not in ended["heading"] + ended["sites"]
    assert re.findall("<th>(.*?)</th>", ended["sites"]) == ["site", "process", "GPUs"]
    assert "coordinator" not in live["heading"]
    assert "coordinator" in parts_of("running", 99.0, **noted)["heading"]


def test_a_store_without_names_has_no_table_of_sites() -> None:
    assert parts_of("ended", 0.0, processes=[AGES])["sites"] == ""


def test_the_loss_shows_the_crash_the_return_and_the_worker_alone() -> None:
    rounds = [{"kind": "round", "round": n, "time_s": 2.0 * n, "train_loss": 1} for n in (1, 2, 5)]
    faults = [
        {"kind": "entry", "worker": 1, "time_s": 0.0},
        {"kind": "lost", "worker": 1, "time_s": 3.0, "cause": "error"},
        {"kind": "joined", "worker": 1, "time_s": 8.0},
        {"kind": "lost", "worker": 0, "time_s": 9.0, "cause": "drained"},
    ]
    run = Record("a", Path(), {"workers": 2, "world": "cluster"}, {}, "finished", rounds + faults)
    plots = loss_plots([run, replace(run, label="b", row={"workers": 1}, events=rounds)])
    first = next(iter(plots.values()))
    assert list(first.legend) == ["a", "b, one worker alone"]
    assert first.columns["marks a"]["label"] == ["worker 1 lost", "worker 1 back"]
    assert list(first.columns["marks a"]["x"]) == [1.5, 4.0]
    assert list(plots["time"].columns["marks a"]["x"]) == [3.0, 8.0]
