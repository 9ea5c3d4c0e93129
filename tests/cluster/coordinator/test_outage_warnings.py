"""When a client warns that its coordinator is out of reach, and when it expects the hang-up."""

import asyncio
import math
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from gossamer.cluster.coordinator import client as client_module
from gossamer.cluster.coordinator.server import Coordinator
from harnesses.coordinators import Worker, running
from harnesses.notices import Notices


@pytest.fixture(autouse=True)
def _no_cut_lasts_too_long(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client_module, "_CUT_S", math.inf)


@asynccontextmanager
async def lone_worker(folder: Path) -> AsyncIterator[tuple[Coordinator, Worker]]:
    async with running(folder, workers=1, rounds=2) as (coordinator, address):
        worker = Worker(address)
        try:
            await worker.join()
            await worker.sees(lambda view: view.phase == "running")
            yield coordinator, worker
        finally:
            await worker.die()


async def hang_up(coordinator: Coordinator, worker: Worker) -> None:
    """End the coordinator, and let the process notice that."""
    await coordinator.stop_serving(0.1)
    assert not await worker.report(0, 0)


@pytest.mark.parametrize("cause", ["finished", "stopped"])
async def test_a_hang_up_that_overtakes_the_answer_to_a_leave_is_no_outage(
    cause: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, notices: Notices
) -> None:
    async with lone_worker(tmp_path) as (coordinator, worker):
        call = worker.client._call_with_retries

        async def answered_late(*arguments: Any) -> Any:
            answer = await call(*arguments)
            await hang_up(coordinator, worker)
            return answer

        monkeypatch.setattr(worker.client, "_call_with_retries", answered_late)
        assert await worker.client.leave(cause, "it is done", timeout_s=math.inf)
    assert "coordinator_away" not in notices.codes


async def test_a_syncer_that_outlasts_its_run_expects_the_hang_up(
    tmp_path: Path, notices: Notices
) -> None:
    async with running(tmp_path, workers=1, syncers=1) as (coordinator, address):
        worker, syncer = Worker(address), Worker(address)
        await worker.join(worker=0)
        await syncer.join(worker=1, role="syncer")
        await worker.sees(lambda view: view.phase == "running")
        assert await worker.client.leave("finished", "it is done", timeout_s=math.inf)
        await worker.die()
        await syncer.sees(lambda view: view.phase == "ended")
        await hang_up(coordinator, syncer)
        await syncer.die()
    assert "coordinator_away" not in notices.codes


async def test_an_outage_that_keeps_a_worker_from_leaving_is_told(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, notices: Notices
) -> None:
    monkeypatch.setattr(client_module, "_CUT_S", 0.0)
    async with lone_worker(tmp_path) as (coordinator, worker):
        await worker.stop_watching()
        await coordinator.stop_serving(0.1)
        leaving = asyncio.create_task(worker.client.leave("out_of_sync", "", timeout_s=math.inf))
        while "coordinator_away" not in notices.codes:
            await asyncio.sleep(0.01)
        assert leaving.cancel()
        await asyncio.wait([leaving])


async def test_an_outage_during_a_workers_last_events_is_told_at_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, notices: Notices
) -> None:
    async with lone_worker(tmp_path) as (coordinator, worker):
        monkeypatch.setattr(worker.client, "send_events", lambda _: hang_up(coordinator, worker))
        assert not await worker.client.leave("stopped", "it is done", timeout_s=0.0)
    assert notices.codes.count("coordinator_away") == 1


async def test_a_worker_that_has_joined_again_warns_at_once(
    tmp_path: Path, notices: Notices
) -> None:
    async with lone_worker(tmp_path) as (coordinator, worker):
        await worker.stop_watching()
        assert await worker.client.leave("out_of_sync", "it has missed a round")
        await worker.join()
        worker.watch()
        await hang_up(coordinator, worker)
    assert notices.codes.count("coordinator_away") == 1
