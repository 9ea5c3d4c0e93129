"""The page of `gossamer report` and `gossamer watch`: what it shows is what `metrics.jsonl` has."""

import json
import math
import random
import re
import sys
import threading
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from gossamer.cli.report import picture_of
from gossamer.errors import ConfigError, NonFiniteError
from gossamer.recipe.loading import load_recipe
from gossamer.report.drawing.figures import loss_plots
from gossamer.report.drawing.page import Page, PageServer
from gossamer.report.reading.records import (
    BLOCKED,
    DEAD,
    HIDDEN,
    JOINING,
    TRAINING,
    Record,
    by_seeds,
    read_records,
    table_rows,
)
from gossamer.report.run_folder import RunFolder
from harnesses.drawings import check_drawings

Gossamer = Callable[..., Any]

CRASH = """
[[faults.crashes]]
worker = 2
start = "5s"
return_after = "6s"
"""
TRAIN = ("train", "recipe.toml", "--set", "train.rounds=8", "--set", "timing.step_time=1s")


def lines_of(run: str, kind: str) -> list[dict[str, Any]]:
    """Read events without the code that is tested."""
    lines = map(json.loads, (Path(run) / "metrics.jsonl").read_text().splitlines())
    return [line for line in lines if line["kind"] == kind]


@pytest.fixture
def crashed(folder: Path, gossamer: Gossamer) -> Record:
    """A simulated run of three workers, one of which dies and comes back."""
    with (folder / "recipe.toml").open("a") as file:
        file.write(CRASH)
    outcome = gossamer(*TRAIN, "--set", "method.name=GlobalM1LocalM2", "--out", "o")
    assert outcome.code == 0, outcome.err
    (record,) = read_records([Path("o")])
    return record


@pytest.mark.extended
def test_the_figures_have_the_numbers_of_the_run(crashed: Record) -> None:
    columns = json.loads(Page("x", [crashed]).news())["columns"]
    rounds, label = lines_of("o", "round"), crashed.label
    trained = columns["loss-time"][f"train_loss {label}"]
    assert trained["loss"] == [e["train_loss"] for e in rounds]
    assert trained["x"] == pytest.approx([e["time_s"] for e in rounds])
    sent = columns["loss-bytes"][f"train_loss {label}"]["x"]
    assert sent == pytest.approx([e["bytes_sent_total"] / 3 / 1e6 for e in rounds])
    measured = lines_of("o", "measure")
    apart = columns["disagreement-consensus_l2"][label]
    assert apart == {
        "round": [e["round"] for e in measured],
        "value": [e["consensus_l2"] for e in measured],
    }
    assert columns["disagreement-js_distance"][label]["value"] == [
        e["js_distance"] for e in measured
    ]
    evaluated = columns["loss-time"][f"eval_loss {label}"]
    assert evaluated["loss"] == [e["eval_loss"] for e in measured]
    assert evaluated["x"] == pytest.approx([e["time_s"] for e in measured])
    assert columns["loss-tokens"][f"train_loss {label}"]["x"] == [
        e["samples_total"] for e in rounds
    ]
    worked = lines_of("o", "activity")
    for activity, key in ((TRAINING, "training_s"), (HIDDEN, "hidden_s"), (BLOCKED, "blocked_s")):
        drawn = columns["timeline-0"][activity]["seconds"]
        assert sorted(drawn) == pytest.approx(sorted(e[key] for e in worked if e[key]))
    cells = columns["exchanges-0"]["exchanges"]
    pairs = zip(cells["sender"], cells["receiver"], cells["rounds"], strict=True)
    assert {(a, b): n for a, b, n in pairs} == Counter(
        (e["worker"], peer) for e in worked for peer in e["sent_to"]
    )
    by_kind = {kind: v[0] for kind, v in columns["bytes"]["bytes"].items() if kind != "run"}
    told = lines_of("o", "end")[0]["summary"]["bytes_by_kind"]
    assert by_kind == {kind: num_bytes / 1e6 for kind, num_bytes in told.items()}
    assert 1e6 * sum(by_kind.values()) == pytest.approx(rounds[-1]["bytes_sent_total"])


@pytest.mark.extended
def test_the_table_has_the_numbers_of_the_run(crashed: Record) -> None:
    html = json.loads(Page("x", [crashed]).news())["results"]
    last, measured = lines_of("o", "round")[-1], lines_of("o", "measure")[-1]
    due = [
        measured["eval_loss"], math.exp(measured["eval_loss"]), 100 * last["utilization"],
        100 * last["goodput"],
        last["time_s"], last["bytes_sent_total"] / 3 / 1e6, measured["consensus_l2"],
        measured["js_distance"], lines_of("o", "end")[0]["summary"]["failed_transfers"],
        *(line["time_s"] for kind in ("lost", "warning", "joined") for line in lines_of("o", kind)),
    ]  # fmt: skip
    for shown, value in zip(re.findall(r"<(?:td|li)>([\d.]+)", html), due, strict=True):
        assert shown == f"{value:.{len(shown.partition('.')[2])}f}"


@pytest.mark.extended
def test_the_timeline_tells_how_each_worker_spent_its_time(crashed: Record) -> None:
    spans = crashed.spans()
    for worker in (0, 1):  # they are there from the beginning to the end
        own = sorted(span for span in spans if span.worker == worker)
        ends = [0.0, *(span.end_s for span in sorted(own, key=lambda span: span.start_s))]
        assert [s.start_s for s in sorted(own, key=lambda s: s.start_s)] == pytest.approx(ends[:-1])
        trained = sum(s.end_s - s.start_s for s in own if s.activity in (TRAINING, HIDDEN))
        assert trained == pytest.approx(8 * 2 * 1.0)
    assert {span.activity for span in spans if span.worker == 0} >= {HIDDEN, BLOCKED}
    absent = [span for span in spans if span.worker == 2 and span.activity in (DEAD, JOINING)]
    assert [span.activity for span in absent] == [DEAD, JOINING]
    assert absent[0].start_s >= 5.0 and absent[0].end_s >= 11.0
    assert absent[0].end_s == absent[1].start_s


@pytest.mark.extended
def test_the_time_axis_names_both_kinds_of_time(crashed: Record) -> None:
    real = replace(crashed, label="real", row={**crashed.row, "world": "cluster"})
    for records, named in (
        ([crashed], "against virtual time ("),
        ([real], "against time ("),
        ([real, crashed], "against time, virtual or real ("),
    ):
        assert named in loss_plots(records)["time"].about
    assert f"{crashed.label} is virtual" in Page("x", [real, crashed]).news()
    assert "time, virtual or real (" in picture_of([real, crashed], "svg").decode()


def test_a_jump_of_the_loss_is_told_from_its_noise(crashed: Record) -> None:
    noise = random.Random(0)
    losses = [3 - 0.01 * index + noise.gauss(0, 0.1) for index in range(100)]
    losses[60] += 1.0
    rounds = [
        {"kind": "round", "round": index + 1, "time_s": float(index), "train_loss": loss}
        for index, loss in enumerate(losses)
    ]
    assert [point.round for point in replace(crashed, events=rounds).spikes()] == [61]


@pytest.mark.extended
def test_who_sent_to_whom_is_what_the_pairs_were(folder: Path, gossamer: Gossamer) -> None:
    """With one fixed neighbour on each side everybody sends to these in every round."""
    method = ("--set", "method.name=gasloc", "--set", "method.topology=ring")
    gossamer(*TRAIN, "--set", "train.workers=4", *method, "--out", "o")
    (record,) = read_records([Path("o")])
    ring = {(a, b): 8 for a in range(4) for b in range(4) if (a - b) % 4 in (1, 3)}
    counts = record.exchanges()
    assert {pair: counts[pair] for pair in ring} == ring


@pytest.mark.extended
def test_the_page_needs_no_network_and_escapes_what_it_shows(crashed: Record) -> None:
    html = Page("<script>x", [crashed]).html()
    assert "<script>x" not in html and "&lt;script&gt;x" in html
    assert "default-src 'none'" in html and "connect-src 'none'" in html
    assert len(html) < 3e6


@pytest.mark.extended
def test_seeds_are_one_curve_with_a_range(folder: Path, gossamer: Gossamer) -> None:
    for seed in (1, 2, 3):  # from commands with other threads, as `compare --jobs` has
        settings = ("--set", f"seed={seed}", "--set", f"run.threads={1 + seed // 3}")
        gossamer("train", "recipe.toml", *settings, "--out", f"s{seed}")
    assert gossamer("report", "s1", "s2", "s3", "--out", "all.html").code == 0
    records = read_records([Path(f"s{seed}") for seed in (1, 2, 3)])
    columns = json.loads(Page("x", records).news())["columns"]["loss-time"]
    (curve,) = (found for name, found in columns.items() if name.startswith("train_loss"))
    losses = [[e["train_loss"] for e in lines_of(f"s{seed}", "round")] for seed in (1, 2, 3)]
    assert curve["low"] == [min(values) for values in zip(*losses, strict=True)]
    assert curve["high"] == [max(values) for values in zip(*losses, strict=True)]
    assert curve["loss"] == pytest.approx([sum(v) / 3 for v in zip(*losses, strict=True)])
    svg = picture_of(records, "svg").decode()
    assert svg.count(">diloco<") == 1 and "Loss over time" in svg


def test_each_run_has_a_name_of_its_own(folder: Path, simulation: Any, gossamer: Gossamer) -> None:
    for name, rate in (("a", "1e-3"), ("b", "2e-3")):
        rates = ("--set", f"train.learning_rate={rate}")
        gossamer("compare", "recipe.toml", "--method", "diloco", *rates, "--out", name)
    names = ["diloco (a/diloco)", "diloco (b/diloco)"]
    records = read_records([Path("a"), Path("b"), Path("a")])
    assert [record.label for record in records] == names
    assert [row["label"] for row in table_rows(records)] == names
    assert [row["equal_time_s"] for row in table_rows(records)] == [7200.0] * 2
    assert len(json.loads(Page("x", records).news())["columns"]["loss-time"]) == 4
    Path("a/diloco/config.toml").unlink()  # as of a run that was killed while it was made
    with pytest.raises(ConfigError, match="has no run yet"):
        read_records([Path("a")])


def test_a_run_done_twice_is_no_second_seed(
    folder: Path, simulation: Any, gossamer: Gossamer
) -> None:
    for seed, name in ((1, "a"), (2, "b"), (1, "again")):
        gossamer("train", "recipe.toml", "--set", f"seed={seed}", "--out", name)
    groups = by_seeds(read_records([Path("a"), Path("b"), Path("again")]))
    assert {name: len(group) for name, group in groups.items()} == {
        "diloco (a)": 2,
        "diloco (again)": 1,
    }


def test_what_has_only_begun_is_said_to_be_empty(folder: Path, gossamer: Gossamer) -> None:
    (folder / "worker-000").mkdir()
    (folder / "worker-000" / "metrics.jsonl").touch()
    outcome = gossamer("report", "worker-000")
    assert outcome.code == 2 and "not a run" in outcome.error_line
    RunFolder.create(Path("r"), load_recipe(Path("recipe.toml"))).close()
    outcome = gossamer("report", "r", "--png", "x.png")
    assert outcome.code == 0 and "not written" in outcome.err


def test_a_worker_without_a_launcher_tells_what_it_has_sent_itself(tmp_path: Path) -> None:
    start = {"kind": "start", "worker": 1, "method": "diloco", "workers": 4, "seed": 0}
    done = {"kind": "round", "round": 1, "time_s": 1.0, "train_loss": 2.0, "bytes_sent_total": 8}
    lines = [{**start, "world": "cluster", "settings": {"seed": 0}}, done]
    (tmp_path / "metrics.jsonl").write_text("".join(json.dumps(line) + "\n" for line in lines))
    (record,) = read_records([tmp_path])
    assert record.points("train_loss")[0].bytes_sent == record.row["bytes_sent"] == 8


def test_runs_that_have_not_finished_are_told_as_they_stand(
    folder: Path, simulation: Any, gossamer: Gossamer
) -> None:
    def diverge(rounds_completed: int, stop: object) -> None:
        raise NonFiniteError("training loss", worker=1, step=2, learning_rate=0.1)

    simulation.ending = diverge
    assert gossamer("train", "recipe.toml", "--out", "o").code == 3
    outcome = gossamer("report", "o")
    assert outcome.code == 0 and "FAILED" in outcome.out and "training loss" in outcome.out
    (failed,) = read_records([Path("o")])
    assert failed.state.startswith("failed: training loss")
    running = RunFolder.create(Path("r"), RunFolder(Path("o")).recipe())
    running.record("round", {"round": 1, "time_s": 2.0, "train_loss": 3.0, "bytes_sent_total": 6})
    assert read_records([Path("r")])[0].state == "running"
    running.close()
    assert read_records([Path("r")])[0].state == "stopped after round 1"


def test_without_bokeh_there_is_a_table_and_a_word(
    folder: Path, simulation: Any, gossamer: Gossamer, monkeypatch: pytest.MonkeyPatch
) -> None:
    gossamer("train", "recipe.toml", "--out", "o")
    monkeypatch.setitem(sys.modules, "bokeh.resources", None)
    outcome = gossamer("report", "o")
    assert outcome.code == 0 and "diloco" in outcome.out
    assert "no page" in outcome.err and "-m pip install" in outcome.err
    assert gossamer("report", "o", "--out", "x.html").code == 2


@contextmanager
def served(page: Callable[[], Page]) -> Iterator[PageServer]:
    with PageServer(page) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()


def test_a_program_is_told_where_the_live_page_is(
    folder: Path, simulation: Any, gossamer: Gossamer, monkeypatch: pytest.MonkeyPatch
) -> None:
    gossamer("train", "recipe.toml", "--out", "o")
    monkeypatch.setattr(PageServer, "serve_forever", lambda server: None)
    assert gossamer("watch", "o", "--json").json["url"].startswith("http://127.0.0.1:")


@pytest.mark.extended
def test_a_live_page_gets_what_is_new_and_shows_nobody_else(crashed: Record) -> None:
    with served(lambda: Page("x", read_records([Path("o")]), live=True)) as server:
        with urllib.request.urlopen(server.url) as answer:
            assert b"connect-src 'self'" in answer.read()
        data = server.url.replace("/?", "/data?")
        with urllib.request.urlopen(data) as answer:
            before = json.load(answer)
        with (Path("o") / "metrics.jsonl").open("a") as file:
            last = lines_of("o", "round")[-1]
            file.write(json.dumps({**last, "round": 9, "train_loss": 0.125}) + "\n")
        with urllib.request.urlopen(data) as answer:
            after = json.load(answer)
        assert after["shape"] == before["shape"]
        name = f"train_loss {crashed.label}"
        assert after["columns"]["loss-time"][name]["loss"][-1] == 0.125
        strange = urllib.request.Request(server.url, headers={"Host": "example.org"})
        for refused in (server.url[:-1] + "-", server.url.partition("?")[0], strange):
            with pytest.raises(urllib.error.HTTPError, match="403") as raised:
                urllib.request.urlopen(refused)
            raised.value.close()


@pytest.mark.extended
def test_bokeh_knows_all_parts_of_the_figures(crashed: Record) -> None:
    check_drawings(Page("x", [crashed], live=True))


@pytest.mark.extended
def test_a_lost_syncer_is_not_called_a_worker(crashed: Record) -> None:
    events = [{**e, "worker": 4} if e["kind"] == "lost" else e for e in crashed.events]
    record = replace(crashed, events=events, settings={**crashed.settings, "method.syncers": 2})
    assert "syncer 1" in json.loads(Page("x", [record]).news())["results"]
