"""The run's history, from the processes' outboxes over the coordinator's store to the page."""

import asyncio
import json
import math
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from gossamer.cluster.coordinator import outbox
from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.coordinator.monitoring.history import History
from gossamer.cluster.coordinator.store import Store, forget_state
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.process.worker import WorkerProcess
from gossamer.core import tracking
from gossamer.errors import ConfigError
from gossamer.report.cluster_view import held_out_line, newest_events
from gossamer.report.drawing.history_figures import history_plots
from gossamer.report.drawing.page import Page
from gossamer.report.reading.history import FollowedRun, RunHistory, read_runs, stored_history
from gossamer.report.reading.records import BLOCKED, HIDDEN, TRAINING
from gossamer.runtime.membership.protocol import EventBatch, MalformedMessage, decode, encode
from harnesses.coordinators import RECIPE, Worker, running
from harnesses.drawings import check_drawings
from harnesses.programs import make_job, warm_up

RUN = "5" * 32
RELEASED = [  # of version 1
    Path(__file__).parents[2] / "releases/stored" / release / "join/coordinator.sqlite"
    for release in ("dc24eb6f", "b94ab781", "4d306f81")
]


def boundary(index: int, loss: float = 1.0, **more: Any) -> dict[str, Any]:
    activity = {"training_s": 5.0, "hidden_s": 2.0, "blocked_s": 3.0, "sent_to": [7]}
    totals = {"samples": 40 * index, "bytes_sent": 10 * index, "utilization": 0.7}
    return {"round": index, "loss": loss, "activity": activity, **totals, **more}


def batch_of(box: outbox.Outbox, worker: int = 0) -> EventBatch:
    return EventBatch(
        worker=worker, run_id=RUN, incarnation=1, sender=box.name, events=box.oldest()
    )


class Run:
    """A history with the outboxes of two sites, thinned as for many."""

    def __init__(self, path: Path) -> None:
        self.store = Store(path)
        self.history = History(self.store, RUN, num_workers=128)
        about = {"run_id": RUN, "workers": 2, "syncers": 0, "rounds": 9, "configuration": RECIPE}
        self.history.add("start", about | {"name": ""}, 0)
        self.boxes = [outbox.Outbox(), outbox.Outbox()]

    def read(self) -> RunHistory:
        for worker, box in enumerate(self.boxes):
            while (batch := batch_of(box, worker)).events:
                self.history.receive(batch)
                self.history.receive(batch)  # as after a lost answer
                box.confirm(batch.events[-1].number)
        self.history.complete_rounds([])
        found = stored_history(self.store.path)
        assert found is not None
        return found


@pytest.fixture
def run(tmp_path: Path) -> Iterator[Run]:
    run = Run(tmp_path / "run.sqlite")
    yield run
    run.store.close()


@pytest.mark.standard
async def test_every_round_of_real_workers_reaches_page_and_tracker(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    logged: list[Any] = []
    tracker = SimpleNamespace(log=lambda *entry: logged.append(entry), close=lambda: None)
    monkeypatch.setitem(tracking._TRACKERS, "wandb", lambda *about: tracker)
    options = {"method": "diloco", "hyperparameters": {"inner_steps": 1}}
    job = make_job({**options, "workers": 2, "rounds": 12}, lambda point, round_index: None)
    warm_up()
    seen: dict[int, list[float]] = {}

    def listen(kind: str, fields: dict[str, Any]) -> None:
        if kind == "boundary" and fields["round"]:
            seen.setdefault(fields["round"], []).append(fields["loss"])

    about = {"configuration": job.configuration, "workers": 2, "rounds": 12, "track": ("wandb",)}
    async with running(tmp_path, **about) as (coordinator, address):
        sites = [WorkerProcess(job, ProcessLink(address), events=listen) for _ in range(2)]
        summaries = await asyncio.gather(*(site.run() for site in sites))
        assert coordinator.history.latest()[1]["learning_rate"] > 0
    means = [(index, sum(seen[index]) / 2) for index in range(1, 13)]
    (record,), _ = read_runs([tmp_path])
    assert [(point.round, point.value) for point in record.points("train_loss")] == means
    assert [(at, values["train_loss"]) for values, at in logged if "train_loss" in values] == means
    assert record.state == "finished"
    assert record.row["samples"] == sum(summary["samples"] for summary in summaries)


async def test_rounds_and_incidents_outlast_a_restart_of_the_coordinator(tmp_path: Path) -> None:
    followed = FollowedRun()
    async with running(tmp_path, workers=1) as (_, address):
        worker = Worker(address)
        await worker.join()
        await worker.sees(lambda view: view.phase == "running")
        box = worker.client.outbox
        box.put("boundary", boundary(1, 3.0), 0)
        box.put("held_out", {"round": 1, "loss_sum": 5.0, "count": 2, "replica": True}, 0)
        box.put("settings_changed", {"round": 1, "changes": {"learning_rate": [0.1, 0.01]}}, 0)
        await worker.client.send_events()
        await followed.update(worker.client)
    box.put("boundary", boundary(2, 2.0), 0)
    await worker.client.send_events()
    async with running(tmp_path, workers=1, listen=address):
        assert await worker.client.leave("stopped", "enough", timeout_s=60)
        history = await followed.update(worker.client)
        await worker.die()
    assert [point.value for point in history.record().points("train_loss")] == [3.0, 2.0]
    assert history.status is not None
    assert "2.5" in held_out_line(history.status) and "replicas" in held_out_line(history.status)
    assert newest_events(history.status)[0]["kind"] == "settings_changed"

    forget_state(tmp_path / "run.sqlite")  # as a launcher resumes
    resumed = {"run_id": history.status["run_id"], "rounds": 99}
    for given, num_rounds in ((resumed, 2), ({"begin_again": True}, 0)):
        async with running(tmp_path, workers=1, **given) as (_, address):
            client = Client(address)
            assert len((await followed.update(client)).of("boundary")) == num_rounds
            await client.close()


def test_a_round_has_its_rate_and_its_place_on_the_timeline(run: Run) -> None:
    shapes = []
    for index, delay_s in ((1, 90.0), (2, 80.0), (3, 0.0)):
        run.boxes[0].put("boundary", boundary(index, delay_s=delay_s), 0)
        record = run.read().record()
        shapes.append(json.loads(Page("x", [record]).news())["shape"])
    assert shapes[0] == shapes[1] != shapes[2]  # the axis gets another unit after a minute
    assert run.history.latest()[0]["tokens_per_s"] == 40 / 10
    assert record.exchanges() == {(0, 7): 3}
    lengths = {span.activity: span.end_s - span.start_s for span in record.spans()}
    assert lengths == pytest.approx({HIDDEN: 2, TRAINING: 5, BLOCKED: 3})


def test_the_held_out_loss_weights_sites_by_their_counts(run: Run) -> None:
    for site, index, total, count in ((0, 2, 1.0, 1), (0, 4, 0.5, 1), (1, 2, 9.0, 3)):
        fields = {"round": index, "loss_sum": total, "count": count, "replica": True}
        run.boxes[site].put("held_out", fields, 0)
    ((title, plot),) = history_plots(run.read(), "x").items()
    assert "replicas" in title and list(plot.columns["all sites"]["value"]) == [10 / 4, 0.5]
    assert History(run.store, RUN, 2).latest_held_out() == {
        "round": 4,
        "loss": 0.5,
        "replica": True,
        "metrics": {},
        "missing": [],
        "sites": [{"worker": 0, "loss": 0.5, "count": 1, "metrics": {}}],
    }


@pytest.mark.extended
def test_abandoned_rounds_stay_visible_and_do_not_count(run: Run) -> None:
    for index in range(1, 6):
        run.boxes[0].put("boundary", boundary(index, float(index)), 0)
    run.read()
    back = {"from_round": 5, "to_round": 2, "skip_data": False, "generation": 1}
    run.history.add("rollback", back, 0)
    assert run.read().record().row["rounds_done"] == 2
    run.boxes[0].put("boundary", boundary(3, 0.5), 1)
    run.boxes[0].put("diverged", {"round": 3, "reason": "<script>alert(1)"}, 1)
    history = run.read()
    columns = history_plots(history, "x")["Training loss"].columns
    assert list(columns["worker 0"]["value"]) == [1, 2, 0.5]
    assert list(columns["abandoned worker 0"]["value"]) == [3, 4, 5]
    assert columns["rollback"]["round"] == [2]
    page = Page("x", [history.record()], histories=[history], live=True)
    html = page.html()
    assert "&lt;script&gt;alert(1)" in html and "<script>alert(1)" not in html
    check_drawings(page)


@pytest.mark.extended
def test_a_long_history_is_thinned_and_keeps_its_spikes(run: Run) -> None:
    for index in range(1, 3001):
        norm = 50.0 if index == 1234 else 1 + math.sin(index)
        loss = 99.0 if index == 77 else math.cos(index)
        run.boxes[0].put("boundary", boundary(index, loss, update_norm=norm), 0)
    history = run.read()
    rounds = {event["round"] for event in history.of("boundary")}
    assert history.is_thinned and len(rounds) < 130
    assert {1, 77, 1234, *range(2990, 3001)} <= rounds
    assert max(point.value for point in history.record().points("train_loss")) == 99
    assert run.store.query("SELECT count(*) FROM history WHERE kind = 'boundary'") == [(3000,)]


def test_events_that_an_outbox_drops_are_counted(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(outbox, "EVENTS_KEPT", 3)
    box = run.boxes[0] = outbox.Outbox()
    for index in range(1, 9):
        box.put("boundary", boundary(index, "text" if index == 6 else math.nan), 0)
    history = run.read()
    assert [(e["round"], e["loss"]) for e in history.of("boundary")] == [(7, None), (8, None)]
    assert "6 events" in history.of("warning")[0]["message"]


@pytest.mark.parametrize(
    "wrong",
    [
        {"kind": "rollback"},
        {"kind": "held_out"},
        {"fields": {"round": -1}},
        {"fields": {"round": 1, "loss": "low"}},
        {"fields": {"round": 1, "more": "x" * 20_000}},
    ],
)
def test_malformed_events_are_refused(wrong: dict[str, Any]) -> None:
    box = outbox.Outbox()
    box.put("boundary", boundary(1), 0)
    message = json.loads(encode(batch_of(box)))
    message["body"]["events"][0] |= wrong
    with pytest.raises(MalformedMessage):
        decode(json.dumps(message).encode(), EventBatch)


@pytest.mark.parametrize("released", RELEASED, ids=lambda path: path.parts[-3])
def test_a_released_store_keeps_its_content_and_gains_a_history(
    released: Path, tmp_path: Path
) -> None:
    path = Path(shutil.copy(released, tmp_path))
    with pytest.raises(ConfigError, match="no history"):
        read_runs([path])
    assert path.read_bytes() == released.read_bytes()
    queries = "SELECT * FROM state", "SELECT * FROM event"
    with closing(sqlite3.connect(path)) as db:
        before = [db.execute(query).fetchall() for query in queries]
    run = Run(path)
    assert all(before) and [run.store.query(query) for query in queries] == before
    assert run.store.query("PRAGMA user_version") == [(7,)]
    run.boxes[0].put("boundary", boundary(1), 0)
    assert len(run.read().of("boundary")) == 1
    run.store.close()


@pytest.mark.parametrize(
    ("release", "version"), [("6e1ad2e7", 2), ("1e1035d4", 5), ("a3add8f8", 6)]
)
def test_a_store_with_a_history_changes_only_its_version(
    tmp_path: Path, release: str, version: int
) -> None:
    path = Path(shutil.copy(str(RELEASED[0]).replace("dc24eb6f", release), tmp_path))
    queries = [f"SELECT * FROM {name}" for name in ("state", "event", "history", "series")]
    with closing(sqlite3.connect(path)) as db:
        assert db.execute("PRAGMA user_version").fetchall() == [(version,)]
        before = [db.execute(query).fetchall() for query in queries]
    with closing(Store(path)) as store:
        assert all(before) and list(map(store.query, queries)) == before and store.load()
        assert store.query("PRAGMA user_version") == [(7,)]


def test_status_lists_only_the_newest_disagreement_and_no_wait_that_is_over() -> None:
    kinds = ["disagreement", "lost", "disagreement", "joined", "waiting"]
    events = [{"kind": kind, "age_s": 9 - at, "fields": {}} for at, kind in enumerate(kinds)]
    status = {"incidents": [], "problems": [], "events": events}
    assert newest_events(status | {"note": "waiting for worker 1"}) == events[1:]
    assert newest_events(status | {"note": ""}) == events[1:-1]
