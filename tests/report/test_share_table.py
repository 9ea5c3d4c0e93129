"""The sites' shares, from their events to `gossamer status` and the page."""

import asyncio
from pathlib import Path

import pytest

from gossamer.cli.control import status
from gossamer.cluster.coordinator.outbox import Outbox
from gossamer.report.drawing.history_figures import history_plots
from gossamer.report.drawing.page import Page
from gossamer.report.reading.history import read_runs
from gossamer.report.site_tables import recorded_table
from gossamer.runtime.membership.protocol import EventBatch
from harnesses.coordinators import running


def outbox_of(worker: int, index: int) -> Outbox:
    box, samples = Outbox(), (30, 10)[worker]
    work = {"steps": 5, "samples": samples, "seconds": 1, "influence": 5, "epochs": 0.25 + worker}
    activity = {"training_s": 1.0, "hidden_s": 0.0, "blocked_s": 0.0, "sent_to": [], "work": work}
    totals = {"samples": samples, "bytes_sent": 1, "utilization": 1.0}
    box.put("boundary", {"round": index, "loss": 1.0, "activity": activity, **totals}, 0)
    result = {"loss_sum": 1.0 + worker, "count": 1, "metrics": {"[b]<hits>": [0.5 * worker, 1]}}
    box.put("held_out", {"round": index, "replica": False, **result}, 0)
    return box


async def test_status_and_page_have_the_totals_across_restarts(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for index in (1, 2):
        async with running(tmp_path, workers=2) as (coordinator, address):
            for worker in (0, 1):
                box, run_id = outbox_of(worker, index), coordinator.membership.run_id
                sender = {"worker": worker, "run_id": run_id, "incarnation": 1, "sender": box.name}
                coordinator.history.receive(EventBatch(**sender, events=box.oldest()))
            await asyncio.to_thread(status, address)
    rows = ["0 75.0% 50.0% 0.50 1 0", "1 25.0% 50.0% 2.50 2 0.5"]
    printed = " ".join(capsys.readouterr().out.split())
    assert " ".join(rows) in printed and "held-out loss [b]<hits>" in printed
    assert "held-out loss 1.5, [b]<hits> 0.25 after round 2" in printed

    records, (history,) = read_runs([tmp_path])
    page = Page("run", records, histories=[history]).news()
    assert all("</td><td>".join(row.split()) in page for row in rows)
    assert "held-out loss 1.5, [b]&lt;hits&gt; 0.25 after round 2" in page
    curves = history_plots(history, "run")["[b]<hits> (held out)"].columns
    assert {name: own["value"][-1] for name, own in curves.items()} == {
        "worker 0": 0,
        "worker 1": 0.5,
        "all sites": 0.25,
    }


def test_stated_weights_and_a_missing_site_are_shown() -> None:
    work = [{"worker": w, "work": {"steps": 1, "data_weight": p}} for w, p in enumerate((0.9, 0.1))]
    sites = [{"worker": 0, "loss": 0.03, "metrics": {}}]
    table = recorded_table(work, [{"round": 7, "eval_loss": 0.03, "sites": sites, "missing": [1]}])
    assert table is not None
    assert table.rows == [["0", "-", "90.0%", "-", "0.03"], ["1", "-", "10.0%", "-", "-"]]
    pooled, influence = table.remarks
    assert pooled == "held-out loss 0.03 after round 7 (without worker 1)"
    assert "train.data_weights" in influence
