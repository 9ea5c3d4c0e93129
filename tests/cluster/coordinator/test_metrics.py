"""A coordinator's metrics, read over HTTP and by a real Prometheus."""

import asyncio
import re
import shutil
import socket
import subprocess
import time
from collections.abc import Iterable
from pathlib import Path
from types import SimpleNamespace

import pytest

from gossamer.cli import run
from gossamer.cluster.coordinator.monitoring.metrics_server import serving_metrics
from gossamer.cluster.coordinator.server import Coordinator
from gossamer.cluster.net import certs
from gossamer.runtime.membership.lineage import series_of
from gossamer.runtime.membership.sent_events import SENT
from harnesses.coordinators import ManualClock, Worker, running
from harnesses.ports import reserve_address
from harnesses.prometheus import RULES, get, prometheus


def add_rounds(it: Coordinator, losses: Iterable[float], first: int, generation: int = 0) -> None:
    for index, loss in enumerate(losses, first):
        fields = SENT["boundary"](round=index, loss=loss).model_dump()
        it.history.add("boundary", {**fields, "worker": 0}, generation)
    it.history.complete_rounds([0])


async def scrape(address: str) -> dict[str, float]:
    text = await asyncio.to_thread(get, f"http://{address}/metrics")
    return {name: float(value) for name, value in re.findall(r"(?m)^gossamer_(\S+) (\S+)", text)}


async def test_metrics_follow_a_lost_site_a_rollback_and_the_end(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    still = SimpleNamespace(time=time.time, monotonic=lambda: 0.0)  # the last scrape is never late
    monkeypatch.setattr("gossamer.cluster.coordinator.monitoring.metrics_server.time", still)
    target, last = reserve_address(), []

    def scrape_last(code: str, text: str, severity: str) -> None:
        if code == "waits_for_scrape":
            last.append(asyncio.create_task(scrape(target)))

    monkeypatch.setattr(
        "gossamer.cluster.coordinator.monitoring.metrics_server.notify", scrape_last
    )
    async with (
        running(tmp_path, clock=ManualClock(), workers=2) as (it, address),
        serving_metrics(it, target, asyncio.Event()),
    ):
        assert "loss" not in await scrape(target)
        fleet = [Worker(address), Worker(address)]
        for worker in fleet:
            await worker.join()
        await fleet[0].sees(lambda view: view.phase == "running")
        await fleet[1].client.leave("error", "a full disk")
        add_rounds(it, [2.0] * 10 + [5.0] * 5, 1)
        it.membership.seats[1].kept = series_of({n: {} for n in (2, 6, 10, 14)})
        seen = await scrape(target)
        assert seen["rollback_round"] == 6
        assert [seen[f'site_lost{{site="worker-{i}"}}'] for i in range(2)] == [0, 1]
        assert (seen["loss_recent"], seen["loss_baseline"], seen["run_active"]) == (5, 2, 1)
        it.history.add("rollback", {"from_round": 15, "to_round": 10}, 1)
        assert (await scrape(target))["loss_recent"] == 2
        add_rounds(it, [1.0], 11, generation=1)
        await fleet[0].client.drain(None)
        await fleet[0].client.leave("drained", "stopped")
        for worker in fleet:
            await worker.die()
    seen = await last[0]
    assert (seen["run_active"], seen["rounds_completed"], seen["loss"]) == (0, 11, 1)


@pytest.mark.processes
@pytest.mark.skipif(not shutil.which("prometheus"), reason="needs prometheus")
async def test_a_real_prometheus_fires_the_shipped_alerts(tmp_path: Path) -> None:
    certs.issue(tmp_path / "certs", 1)
    own, mine = (certs.Credentials.load(tmp_path / "certs", n) for n in ("coordinator", "worker-0"))
    target = reserve_address()

    def watch() -> None:
        with prometheus(target) as server:
            server.wait(lambda: server.firing() == {"GossamerLossRising", "GossamerUpdateRejected"})
            for name in set(re.findall(r"gossamer_\w+", RULES.read_text())):
                assert server.query(name), name
        text = get(f"http://{target}/metrics")
        subprocess.run(["promtool", "check", "metrics"], input=text, text=True, check=True)

    async with (
        running(tmp_path, own, ManualClock(), workers=1) as (it, address),
        serving_metrics(it, target, asyncio.Event()),
    ):
        worker = Worker(address, mine)
        await worker.join()
        add_rounds(it, [2.0] * 10 + [5.0] * 3, 1)
        it.history.add("update_rejected", {"worker": 0, "round": 3}, 0)
        await asyncio.to_thread(watch)
        await worker.die()


@pytest.mark.parametrize("command", [("launch", "--out"), ("coordinator", "--store")])
def test_a_bad_address_is_refused_before_anything_is_written(
    command: tuple[str, str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        for address in ("9700", f"127.0.0.1:{taken.getsockname()[1]}"):
            assert run([*command, str(tmp_path / "run"), "cluster", "--metrics", address]) == 2
            assert re.search(f"--metrics.*{address}", capsys.readouterr().err)
    assert not (tmp_path / "run").exists()
