"""A metric's way from a user's loop to journal, history, page, trackers and Prometheus."""

import asyncio
import math
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest
import torch

import gossamer as gm
from gossamer.cluster.coordinator.monitoring.metrics import run_metrics
from gossamer.cluster.coordinator.outbox import Outbox
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.process.reports.logged import LoggedValues, checked_values
from gossamer.cluster.process.worker import WorkerProcess
from gossamer.cluster.progress_lines import position_of
from gossamer.core import tracking
from gossamer.core.metrics import METRICS, NAMES_MAX, Metric
from gossamer.errors import ConfigError
from gossamer.methods import Method
from gossamer.report.drawing.history_figures import history_plots
from gossamer.report.drawing.page import Page
from gossamer.report.reading.history import read_runs, stored_history
from gossamer.report.site_tables import age_lines
from gossamer.runtime.membership.protocol import Age, ProgressReport
from harnesses.coordinators import Worker, running
from harnesses.joining import PATIENCE_S, with_syncers
from harnesses.programs import make_job, warm_up
from harnesses.tiers import scheduled

MARKUP = "</script><b>größe"


def scraped(coordinator: Any) -> dict[tuple[str, ...], float]:
    families = run_metrics(coordinator.membership, coordinator.history, {}, 0.0)
    return {(s.name, *s.labels.values()): s.value for family in families for s in family.samples}


async def test_a_new_metric_needs_only_its_entry_and_its_value(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    report = WorkerProcess._report_boundary

    def with_heat(self: WorkerProcess, fields: dict[str, Any]) -> None:
        self.logged.add("fan", self.worker)
        report(self, {**fields, "heat": 10.0 * fields["round"] + self.worker})

    monkeypatch.setitem(METRICS, "heat", Metric("Heat", "Of the device.", "K", reduction=max))
    monkeypatch.setattr(WorkerProcess, "_report_boundary", with_heat)

    tracked: dict[str, float] = {}
    tracker = SimpleNamespace(log=lambda values, _: tracked.update(values), close=lambda: None)
    monkeypatch.setitem(tracking._TRACKERS, "wandb", lambda *about: tracker)
    size = {"workers": 2, "rounds": 3}
    options = {"method": "diloco", "hyperparameters": {"inner_steps": 2}, **size}
    job, out = make_job(options, lambda point, round_index: None), tmp_path / "out"
    warm_up()
    about = {"configuration": job.configuration, "track": ("wandb",), **size}
    async with running(tmp_path, **about) as (it, address):
        link = ProcessLink(address)
        sites = [WorkerProcess(job, link, folder=out, journal=True) for _ in range(2)]
        await asyncio.gather(*(site.run() for site in sites))
        samples, position = scraped(it), position_of(it.status())
    assert position is not None and position.line().startswith("round 3 done (of 3) · step 6 · ")
    assert samples["gossamer_site_heat", "worker-0"] == 30
    assert samples["gossamer_site_logged", "fan", "worker-1"] == 1
    assert [tracked[k] for k in ("heat", "heat/worker-0", "fan", "fan/worker-1")] == [
        31,
        30,
        0.5,
        1,
    ]
    (stored,), (history,) = read_runs([tmp_path])
    for record in (stored, *gm.load(out).runs):
        assert [point.value for point in record.points("heat")] == [11, 21, 31]
    curves = history_plots(history, "run")["Heat (K)"].columns
    assert list(curves["worker 0"]["value"]) == [10, 20, 30]


@pytest.mark.extended
@pytest.mark.parametrize(
    "kind", [gm.GASLoC, gm.LocalMixVR, *scheduled(gm.FactoredGossip, gm.DiLoCo)]
)
def test_a_loop_logs_curves_and_has_ages(tmp_path: Path, kind: type[Method]) -> None:
    method = kind(inner_steps=4)

    def train(worker: int) -> dict[str, Age]:
        model = torch.nn.Linear(4, 3)
        optimizer = torch.optim.SGD(model.parameters(), 0.01)

        def closure() -> Any:
            model.zero_grad()
            (loss := model(torch.randn(8, 4)).square().mean()).backward()
            return loss

        about = {"worker": worker, "folder": tmp_path, "method": method}
        run = gm.join(address, model=model, optimizer=optimizer, **about)
        with pytest.raises(ConfigError, match="inside `with"):
            run.log({"early": 1})
        with run:
            while not run.over:
                step = torch.tensor(float(run.steps_completed), requires_grad=True)
                run.log({MARKUP: step + 100 * worker, "round": -1})
                loss = closure if method.makes_own_steps else optimizer.step(closure)
                run.step(loss, num_samples=8)
        return run._process.progress.ages()

    with ThreadPoolExecutor() as threads, with_syncers(tmp_path, method, 2, 3) as (address, _):
        ages = list(threads.map(train, range(2), timeout=PATIENCE_S))
    for own in ages:
        assert own.keys() == {"exchange", "checkpoint"} and own["checkpoint"].count == 3
        assert own["exchange"].count
    runs = gm.load(tmp_path)
    table = runs.rounds()
    assert list(table[MARKUP]) == [1.5, 5.5, 9.5, 101.5, 105.5, 109.5]
    assert list(table["round"]) == [1, 2, 3] * 2 and set(table["logged/round"]) == {-1}
    if kind is gm.GASLoC:
        page = Page("run", runs.runs).html()
        assert "&lt;b&gt;größe (logged)" in page and "reached (logged)" in page
        assert MARKUP not in page


@pytest.mark.parametrize(
    "values",
    [
        1.0,
        {3: 1},
        {"": 1},
        {"a\x1b": 1},
        {"ä" * 33: 1},
        {"a": "1"},
        {"a": None},
        {"a": torch.ones(2)},
    ],
)
def test_only_numbers_by_name_are_logged(values: object) -> None:
    with pytest.raises(ConfigError, match=r"run\.log: "):
        checked_values(values)


def test_values_that_are_not_finite_are_left_out_and_reported_once(notices: Any) -> None:
    logged = LoggedValues()
    for value in (np.float32(1), math.inf, torch.tensor([4]), math.nan):
        logged.add("norm", checked_values({"norm": value})["norm"])
    assert logged.take() == {"norm": 2.5}
    logged.add("norm", math.nan)
    assert (logged.take(), logged.take()) == ({"norm": None}, {})
    assert list(notices.codes) == ["metric_not_finite"]


def test_the_most_and_longest_names_fit_into_an_event(notices: Any) -> None:
    logged, box = LoggedValues(), Outbox()
    for index in range(NAMES_MAX + 9):
        logged.add(chr(0x410 + index) * 32, -1e-100 / 3)
    activity = {"training_s": 1.0, "hidden_s": 0.0, "blocked_s": 0.0, "sent_to": list(range(999))}
    fields = {"round": 1, "samples": 1, "bytes_sent": 1, **dict.fromkeys(METRICS, 1 / 3)}
    box.put("boundary", {**fields, "activity": activity, "logged": logged.take()}, 0)
    assert len(box.oldest()[0].fields["logged"]) == NAMES_MAX
    assert list(notices.codes) == ["metric_dropped"]


async def test_ages_reach_status_page_and_prometheus(tmp_path: Path) -> None:
    ages = {"exchange": Age(seconds=7200.0, count=5), "upload": Age(seconds=10800.0, count=0)}
    report = ProgressReport(round_started=0, rounds_completed=0, progress=1, ages=ages)
    async with running(tmp_path, workers=1) as (it, address), asyncio.timeout(PATIENCE_S):
        worker = Worker(address)
        await worker.join()
        await worker.sees(lambda view: view.phase == "running")
        while not any(p["ages"] for p in (it.history.latest_ages() or {}).get("processes", ())):
            await worker.client.report(report)
            await asyncio.sleep(0.05)
        status = (await worker.client.status()).model_dump(mode="json")
        samples = scraped(it)
        history = replace(stored_history(it.settings.store), phase="running")
        await worker.die()
    lines = ["last merge or mix: 2.0 h ago (worker 0)", "last upload: none in 3.0 h (worker 0)"]
    assert age_lines(status["workers"], "worker {}".format) == lines
    page = Page("run", [history.record()], histories=[history]).news()
    assert all(line in page for line in lines)
    assert 7200 <= samples["gossamer_site_exchange_age_seconds", "worker-0"] < 10800
    assert ("gossamer_site_checkpoint_age_seconds", "worker-0") not in samples
