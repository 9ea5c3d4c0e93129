"""Sites give `ReduceLROnPlateau` one metric, or are told that their learning rates differ."""

import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from test_several_models import at_two_sites
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau

import gossamer as gm
from gossamer.cluster.coordinator.requests.scheduler_metrics import MetricSeries, SchedulerMetrics
from gossamer.program.schedule.metric_agreement import MetricAgreement
from gossamer.runtime.membership.protocol import SchedulerMetric, SiteMetrics
from gossamer.runtime.membership.records import MemberRecord
from harnesses.joining import PATIENCE_S, coordinator, coordinator_and_syncers
from harnesses.notices import Notices

LOCAL_SGD = gm.LocalSGD(inner_steps=4)


def plateau() -> tuple[nn.Module, Any, ReduceLROnPlateau]:
    """Return a model, an optimizer, and a scheduler that halves the rate of its second group."""
    model = nn.Linear(1, 1)
    optimizer = torch.optim.SGD([{"params": model.weight}, {"params": model.bias}], 1.0)
    return model, optimizer, ReduceLROnPlateau(optimizer, factor=0.5, patience=0, min_lr=[1, 0])


def test_a_mean_waits_for_the_sites_that_may_still_call() -> None:
    seats = [MemberRecord(worker, "worker", phase="running") for worker in range(3)]
    run: Any = SimpleNamespace(generation=0, seats=seats)
    metrics = SchedulerMetrics()

    def mean(worker: int, step: int, value: float | None, *, waits: bool = True) -> Any:
        identity: dict[str, Any] = {"worker": worker, "run_id": "0" * 32, "incarnation": 1}
        given = SchedulerMetric(**identity, step=step, scheduler=0, value=value, waits=waits)
        answer = metrics.answer(given, run)
        return answer.value if answer.is_fixed else "wait"

    assert [mean(0, 5, 1.0), mean(1, 5, None), mean(2, 5, 4.0)] == ["wait", "wait", 2.5]
    seats[2].figures = {"step": 11}  # it has gone on without a call
    assert [mean(0, 10, 1.0), mean(1, 10, 2.0)] == ["wait", 1.5]
    assert [mean(0, 15, 1.0, waits=False), mean(1, 15, 9.0)] == [1.0, 1.0]
    run.generation = 1
    assert mean(0, 15, 3.0) == "wait"


def test_calls_in_every_step_do_not_wait() -> None:
    steps = iter([3, 4, 5, 9])
    agreement = MetricAgreement(plateau()[2], lambda: next(steps), lambda step, value: -value)
    calls = [agreement.agreed(((), {"metrics": torch.tensor(2.0)})) for _ in range(4)]
    assert [float((*args, *named.values())[0]) for args, named in calls] == [-2, 2, 2, -2]


def give(series: MetricSeries, worker: int, *values: Any, taken: Any = ()) -> list[Any]:
    """Give a series of two sites these `(step, value)`; return what follows the values `taken`."""
    given = SiteMetrics(
        worker=worker, run_id="0" * 32, incarnation=1, scheduler=0, values=values,
        taken=len(taken), last_taken=taken[-2:],
    )  # fmt: skip
    return list(series.answer(given, [0, 1]).values)


def test_a_series_has_the_means_of_the_sites_values() -> None:
    series = MetricSeries()
    assert give(series, 0, (10, 8.0)) == []
    assert give(series, 1, (11, 2.0), (21, None)) == [5]
    assert give(series, 0, (20, 6.0), taken=(5.0,)) == [6]  # the other is not finite


def test_a_slow_site_neither_stretches_nor_repeats_a_series() -> None:
    series = MetricSeries()
    assert give(series, 0, (10, 8.0), (20, 6.0), (30, 4.0), (40, 2.0)) == []  # no level is known
    assert give(series, 1, (10, 2.0)) == [5, 4, 3]
    assert give(series, 1, (20, 0.0)) == [5, 4, 3]
    assert give(series, 0, (50, 1.0)) == [5, 4, 3, 1]


def test_a_series_goes_on_without_a_site_that_never_evaluates() -> None:
    assert give(MetricSeries(), 0, *((step, float(step)) for step in range(7))) == [0, 1, 2]


def test_a_new_coordinator_takes_the_series_from_the_site_that_is_ahead() -> None:
    series = MetricSeries()
    assert give(series, 0, (50, 1.0), taken=(9.0, 8.0, 7.0, 6.0)) == []
    assert give(series, 1, (50, 3.0), taken=(9.0, 8.0, 7.0)) == [6, 2]


@pytest.mark.extended
@pytest.mark.parametrize("ranks", [1, 2])
def test_asynchronous_sites_decide_by_the_mean(ranks: int, tmp_path: Path) -> None:
    losses = [[8, 6, 4, 2, 9], [2, 3, 7, 3, 1]]  # the means are 5, 4.5, 5.5, 2.5 and 5
    done: set[int] = set()

    def program(join: Any, worker: int) -> tuple[float, float]:
        model, optimizer, scheduler = plateau()
        given = 0
        with join(model=model, optimizer=optimizer, scheduler=scheduler) as run:
            while not run.over:
                optimizer.step()
                run.step()
                if run.site.is_leader and given == scheduler.last_epoch < 5:
                    scheduler.step(losses[worker][given])
                    given += 1
                if scheduler.last_epoch == 5:
                    done.add(threading.get_ident())
                if run.site.sum([len(done) == 1 + ranks])[0]:
                    run.end_early()
                time.sleep(0.01)
        return optimizer.param_groups[1]["lr"], scheduler.best

    method = gm.DecoupledDiLoCo(inner_steps=20, fragments=1)
    assert at_two_sites(tmp_path, method, program, 300, ranks) == [(0.25, 2.5)] * (1 + ranks)


@pytest.mark.standard
@pytest.mark.extended
def test_synchronous_sites_decide_by_the_mean(notices: Notices, tmp_path: Path) -> None:
    losses = [[8, 6, 4, 2, 9], [2, 3, 7, 3, 1]]  # the means are 5, 4.5, 5.5, 2.5 and 5

    def site(worker: int) -> list[float]:
        model, optimizer, scheduler = plateau()
        given: dict[str, Any] = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
        rates = []
        with gm.join(address, method=LOCAL_SGD, worker=worker, **given) as run:
            while not run.over:
                optimizer.step()
                run.step()
                if run.steps_completed % 3 == 0:
                    scheduler.step(losses[worker][len(rates)])
                    rates.append(optimizer.param_groups[1]["lr"])
        return rates

    with (
        ThreadPoolExecutor(2) as threads,
        coordinator(tmp_path, LOCAL_SGD, workers=2, rounds=4) as address,
    ):
        assert list(threads.map(site, range(2), timeout=PATIENCE_S)) == [[1, 1, 0.5, 0.5, 0.25]] * 2
    assert not [text for text in notices.problems if "learning rate" in text]


@pytest.mark.extended
def test_asynchronous_sites_are_told_that_a_group_has_drifted(
    notices: Notices, tmp_path: Path
) -> None:
    def warnings() -> list[str]:
        return [text for text in notices.problems if "trains with a learning rate" in text]

    def site(worker: int) -> None:
        model, optimizer, scheduler = plateau()
        given: dict[str, Any] = {"model": model, "optimizer": optimizer, "scheduler": scheduler}
        with gm.join(address, method=method, worker=worker, **given) as run:
            num_steps = 0
            while not run.over:
                optimizer.step()
                run.step()
                num_steps += 1
                if num_steps in (3, 6, 9):
                    optimizer.param_groups[1]["lr"] *= 0.5 if worker else 1
                if warnings():
                    run.end_early()
                time.sleep(0.01)

    method = gm.DecoupledDiLoCo(inner_steps=4, fragments=1)
    with (
        ThreadPoolExecutor(2) as threads,
        coordinator_and_syncers(tmp_path, method, workers=2, rounds=1000) as address,
    ):
        list(threads.map(site, range(2), timeout=PATIENCE_S))
    assert "in parameter group 1" in warnings()[0]


SITE = """
import os, sys, torch, torch.distributed as dist, gossamer as gm
address, store, callers = sys.argv[1:]
child = os.fork()
rank = int(not child)
dist.init_process_group("gloo", f"file://{store}", rank=rank, world_size=2)
torch.manual_seed(0)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 1.0)
scheduler = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer)
given = dict(model=model, optimizer=optimizer, scheduler=scheduler, site=dist.group.WORLD)
with gm.join(address, method=gm.LocalSGD(inner_steps=4), **given) as run:
    while not run.over:
        optimizer.step()
        run.step()
        if run.steps_completed % 3 == 0 and str(rank) in callers:
            scheduler.step(10 - run.steps_completed + rank)
assert scheduler.best == (4 if str(rank) in callers else float("inf")), scheduler.best
os._exit(bool(child and os.wait()[1]))
"""


@pytest.mark.extended
@pytest.mark.processes
@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize("callers", ["01", "0"])
def test_the_ranks_that_call_get_the_sites_value(callers: str, tmp_path: Path) -> None:
    with coordinator(tmp_path, LOCAL_SGD, workers=1, rounds=2) as address:
        command = [sys.executable, "-c", SITE, address, str(tmp_path / "store"), callers]
        subprocess.run(command, check=True, timeout=PATIENCE_S)
