"""Models on their way from sites to the coordinator, over TLS within one process."""

import asyncio
import json
import shutil
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
import torch
from safetensors.torch import load_file, save_file

from gossamer.cluster.checkpoints.checkpoint import Snapshot
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.coordinator import collector
from gossamer.cluster.coordinator.collector import MODELS, ModelCollector, SiteHello, models_channel
from gossamer.cluster.coordinator.server import Coordinator
from gossamer.cluster.model import mirror
from gossamer.cluster.model.mirror import FileRequest, ModelFiles
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.outcome import LAUNCHED_VARIABLE, OUTCOME_VARIABLE, read_outcome
from gossamer.cluster.process.ending.delivery import ModelDelivery, Results
from gossamer.cluster.settings import CoordinatorSettings
from gossamer.launch.sites.site_file import read_site_file
from harnesses.command_line import folder, gossamer

__all__ = ["folder", "gossamer"]
WEIGHTS = torch.arange(300_000.0)  # three blocks
FILE = "round-000002/worker.safetensors"


@pytest.fixture(autouse=True)
def _two_sites(folder: Path, gossamer: Any) -> None:
    gossamer("prepare", "--method=diloco", "--workers=2", "--out=run", "--coordinator=127.0.0.1:1")
    for worker in range(2):
        tensors = {"moments.first": WEIGHTS + worker, "parameters": WEIGHTS}
        WorkerCheckpoints(Path(f"site-{worker}"), "a" * 32).write(Snapshot(2, tensors, {}))


@asynccontextmanager
async def serving(
    *, collects: bool = True, models: ModelCollector | None = None
) -> AsyncIterator[tuple[Coordinator, list[ProcessLink]]]:
    names = "coordinator", "site-0", "site-1"
    own, *keys = (read_site_file(Path(f"run/{name}.json")).credentials() for name in names)
    settings = CoordinatorSettings(
        store=Path("store"), workers=2, rounds=9, deadline=60, configuration={}
    )
    coordinator = Coordinator(settings, credentials=own)
    try:
        address = await coordinator.start(models or ModelCollector(Path(), None, collects=collects))
        yield coordinator, [ProcessLink(address, credentials=key) for key in keys]
    finally:
        await coordinator.close(0.1)


async def deliver(sites: list[ModelDelivery], *, collects: bool = True) -> None:
    async with serving(collects=collects) as (coordinator, links), AsyncExitStack() as stack:
        for worker, link in enumerate(links):
            sites.append(ModelDelivery(Path(f"site-{worker}"), link, SiteHello(need_bytes=1)))
            stack.push_async_callback(sites[-1].aclose)
            coordinator.membership.seats[worker].phase = "finished"
        async with asyncio.timeout(60):
            await asyncio.gather(*(site.finish(is_copied=False) for site in sites))


def test_weights_arrive_once_despite_pruning_a_cut_and_bad_names(
    monkeypatch: pytest.MonkeyPatch, folder: Path
) -> None:
    answer, reads, sites = ModelFiles.answer, list[int](), list[ModelDelivery]()
    bad = ["../../out", str(folder / "out"), "model/../../../out", "round-000002/../../../out"]

    def disturbed(files: ModelFiles, request: FileRequest) -> bytes:
        if request.action == "list":
            shutil.rmtree(f"site-{request.worker}")
            return json.dumps([*json.loads(answer(files, request)), *bad]).encode()
        if (request.action, request.name) == ("read", FILE):
            reads.append(request.worker)
            if len(reads) == 2:
                sites[0]._serving.get_loop().call_soon_threadsafe(
                    asyncio.ensure_future, sites[0]._call.done_writing()
                )
        return answer(files, request)

    monkeypatch.setattr(ModelFiles, "answer", disturbed)
    asyncio.run(deliver(sites))
    for worker in range(2):
        found = load_file(f"delivered/worker-00{worker}/{FILE}")
        assert list(found) == ["parameters"] and torch.equal(found["parameters"], WEIGHTS)
    assert set(reads) == {0} and len(reads) > 3
    assert not list(folder.rglob("out"))


@pytest.mark.parametrize("is_equal", [True, False])
def test_a_model_that_this_machine_has_is_linked(is_equal: bool) -> None:
    for root in map(Path, ("site-0", "site-1", "worker-001")):
        (root / "model").mkdir(parents=True)
        (root / "summary.json").write_text('{"rounds_completed": 9}')
        weights = WEIGHTS if is_equal or root.name != "worker-001" else -WEIGHTS
        save_file({"weight": weights}, root / "model/model.safetensors")
    asyncio.run(deliver([]))
    delivered = Path("delivered/worker-000/model/model.safetensors")
    assert torch.equal(load_file(delivered)["weight"], WEIGHTS)
    assert delivered.samefile("worker-001/model/model.safetensors") == is_equal


async def test_the_wait_for_a_program_that_does_not_come_back_is_explained(
    monkeypatch: pytest.MonkeyPatch, notices: Any
) -> None:
    monkeypatch.setattr(collector, "_QUIET_S", 0.05)
    monkeypatch.setattr(collector, "RECONNECT_S", 0.2)
    models = ModelCollector(Path(), None, collects=True)
    async with serving(models=models) as (coordinator, links):
        coordinator.membership.seats[0].phase = "finished"
        site = ModelDelivery(Path("site-0"), links[0], SiteHello(need_bytes=1))
        async with aclosing(site):
            await site.finish(is_copied=False, may_revise=True)
        while models._sites:
            await asyncio.sleep(0.01)
        await models.finish()
    assert len(notices.texts("waits_for_program")) == 1


def test_status_shows_the_delivery(monkeypatch: pytest.MonkeyPatch, gossamer: Any) -> None:
    answer = ModelFiles.answer
    shown = []

    def after_status(files: ModelFiles, request: FileRequest) -> bytes:
        if (request.action, request.name) == ("read", FILE) and not shown:
            shown.append(gossamer("status", "store", "--certs", "run/certs").out)
        return answer(files, request)

    monkeypatch.setattr(ModelFiles, "answer", after_status)
    asyncio.run(deliver([]))
    assert f"the coordinator is fetching worker-000/{FILE}: 0 B of 1.2 MB" in shown[0]


@pytest.mark.parametrize("where", ["disk", "way"])
def test_a_damaged_model_is_left_out(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, where: str
) -> None:
    answer, path = ModelFiles.answer, Path("site-0", FILE)

    def damaging(files: ModelFiles, request: FileRequest) -> bytes:
        return answer(files, request)[:: -1 if request.offset and not request.worker else 1]

    if where == "disk":
        path.write_bytes(path.read_bytes()[:-1] + b"x")
    else:
        monkeypatch.setattr(ModelFiles, "answer", damaging)
    asyncio.run(deliver([]))
    (kept,) = Path("delivered").rglob("*.safetensors")
    assert "worker-001" in kept.parts and torch.equal(load_file(kept)["parameters"], WEIGHTS)
    assert "checksum" in caplog.text


@pytest.mark.parametrize("collects", [True, False])
def test_a_model_that_stays_at_the_sites_is_announced(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, collects: bool
) -> None:
    monkeypatch.setattr(mirror, "_SPARE_BYTES", 1 << 60)
    asyncio.run(deliver([], collects=collects))
    assert "will stay at the sites" in caplog.text and not list(Path().glob("*delivered*"))
    assert ("was not delivered" in caplog.text) == collects


@pytest.mark.parametrize(("launcher", "ending"), [("", "undelivered"), ("launched", None)])
def test_a_full_disk_at_the_coordinator_does_not_raise_in_a_program(
    monkeypatch: pytest.MonkeyPatch, notices: Any, launcher: str, ending: str | None
) -> None:
    async def main() -> None:
        async with serving() as (coordinator, (link, _)), asyncio.timeout(60):
            coordinator.membership.seats[0].phase = "finished"
            results = Results(Path("site-0"))
            results.serve(link, need_bytes=1)
            await results.deliver({"failure": None}, is_drained=False)

    monkeypatch.setattr(mirror, "_SPARE_BYTES", 1 << 60)
    monkeypatch.setenv(OUTCOME_VARIABLE, "outcome")
    monkeypatch.setenv(LAUNCHED_VARIABLE, launcher)
    asyncio.run(main())
    outcome = read_outcome(Path("outcome"))
    assert (outcome and outcome.ending) == ending
    assert len(notices.texts("model_stays_here")) == 1


def test_a_model_that_stays_at_its_site_needs_no_coordinator() -> None:
    async def main() -> None:
        async with serving(collects=False) as (_, (link, _)), asyncio.timeout(60):
            site = ModelDelivery(Path("site-0"), link, SiteHello(need_bytes=1))
            while site.is_wanted:
                await asyncio.sleep(0.01)
        assert await site.finish(is_copied=False) == ""
        await site.aclose()

    asyncio.run(main())


def test_a_site_cannot_fetch_and_does_not_wait_for_ever(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with serving() as (_, (link, _)):
            channel = models_channel(link.coordinator, link.credentials, None)
            with pytest.raises(grpc.RpcError, match="only the coordinator"):
                await channel.unary_unary(f"/{MODELS}/Fetch")(b"")
            await channel.close()
        site = ModelDelivery(Path("site-0"), link, SiteHello(need_bytes=1))
        await site.finish(is_copied=False)
        await site.aclose()

    monkeypatch.setattr(collector, "RECONNECT_S", 0.2)
    asyncio.run(main())
    assert "was not delivered" in caplog.text
