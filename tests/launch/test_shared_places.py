"""Machines with one `site.json` each get a place of their own, or wait as spares."""

import asyncio
import uuid
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from gossamer.cluster.coordinator.client import Client, JoinRefused
from gossamer.cluster.coordinator.place_leases import LEASE_S, RENEW_S, PlaceLeases
from gossamer.cluster.coordinator.server import Coordinator
from gossamer.cluster.outcome import Outcome
from gossamer.cluster.settings import CoordinatorSettings
from gossamer.errors import ConfigError, Interrupted
from gossamer.launch.sites.places import Tenant
from gossamer.launch.sites.site_file import read_site_file
from gossamer.launch.sites.site_programs import SiteOptions, SitePrograms
from gossamer.runtime.membership.protocol import PlaceRequest
from gossamer.runtime.membership.settings import FoundingSettings
from gossamer.runtime.membership.spec import RunSpec, SharedSettings
from gossamer.runtime.membership.state_machine import Membership
from harnesses.command_line import folder, gossamer
from harnesses.coordinators import RECIPE, ManualClock
from harnesses.polling import until
from harnesses.ports import reserve_address

__all__ = ["folder", "gossamer"]
SHARED = Path("run/site.json")


class Fleet:
    """Machines that ask a table of leases in turn. The places are 0, 1 and 3; 2 is a syncer."""

    def __init__(self) -> None:
        settings = SharedSettings(founding=FoundingSettings(max_workers=3))
        plan = RunSpec(2, 10, settings, num_syncers=1, takes_newcomers=True)
        self.membership = Membership(plan, uuid.uuid4().hex, now_s=0.0)
        self.leases, self.now_s = PlaceLeases(0.0), 0.0
        self.held: dict[str, int | None] = {}

    def ask(self, names: str, seconds: float = 2 * LEASE_S, **disks: int) -> list[int | None]:
        """Let the machines with these letters live for a while, and return their places."""
        for _ in range(round(seconds / RENEW_S)):
            for name in names:
                self.now_s += RENEW_S / len(names)
                former = (disks[name],) if name in disks else ()
                held = self.held.get(name)
                request = PlaceRequest(machine=name * 32, last=3, former=former, held=held)
                self.held[name] = self.leases.answer(request, self.membership, self.now_s).worker
        return [self.held[name] for name in names]


def test_a_spare_takes_a_dead_machines_place_and_keeps_it() -> None:
    fleet = Fleet()
    assert set(fleet.ask("abc")) == {0, 1, 3}
    assert fleet.ask("abcd")[-1] is None and fleet.leases.spares(fleet.now_s) == 1
    assert fleet.ask("acd", LEASE_S + 1)[-1] == fleet.held["b"]
    assert fleet.ask("bacd")[0] is None


def test_a_replacement_that_comes_before_the_loss_is_seen_fills_the_gap() -> None:
    fleet = Fleet()
    before = fleet.ask("ab")
    assert fleet.ask("cb") == before


@pytest.mark.parametrize("order", ["abc", "cba", "bca"])
def test_machines_with_disks_get_their_old_places(order: str) -> None:
    fleet = Fleet()
    fleet.ask(order, b=3, c=0)
    assert fleet.held == {"a": 1, "b": 3, "c": 0}


@pytest.mark.parametrize("is_replaced", [True, False])
def test_places_outlast_a_new_or_frozen_coordinator(is_replaced: bool) -> None:
    fleet = Fleet()
    before = fleet.ask("abc")
    fleet.now_s += 60
    if is_replaced:
        fleet.leases = PlaceLeases(fleet.now_s)
    fleet.ask("d", 1.5)  # the spare connects first
    assert fleet.ask("dabc") == [None, *before]


def test_a_worker_that_reports_keeps_its_place_without_a_lease() -> None:
    fleet = Fleet()
    record = fleet.membership.seats[0]
    record.phase = "running"
    assert fleet.ask("a") == [None]
    record.last_report_s = fleet.now_s
    assert fleet.ask("a") == [1]


@pytest.mark.usefixtures("folder")
def test_machines_and_their_nodes_find_their_places(
    gossamer: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossamer.launch.sites.places.RENEW_S", 0.02)
    monkeypatch.setattr(
        "gossamer.launch.sites.places.signals_call", nullcontext
    )  # one for a process
    address, clock = reserve_address(), ManualClock()
    gossamer("prepare", "--method=diloco", "--workers=2:2", "--out=run", "--coordinator", address)
    at: dict[str, int | None] = {}

    async def work(name: str, site: SitePrograms) -> Outcome:
        site.own_folder.mkdir(parents=True, exist_ok=True)
        at[name] = site.file.worker
        return await asyncio.Future()

    def start(name: str, out: str = "shared") -> asyncio.Task[Outcome]:
        words = ("torchrun", "--rdzv-id", name[0])
        options = SiteOptions(words=words, out=out, node_rank=int(name[1]))
        tenant = Tenant(SHARED, read_site_file(SHARED), options)
        return asyncio.create_task(tenant.run(partial(work, name)))

    async def scenario(coordinator: Coordinator) -> None:
        await clock.advance(LEASE_S)
        tasks = {name: start(name) for name in ("b1", "a1", "a0", "b0")}
        await until(lambda: len(at) == 4)
        assert at["a0"] == at["a1"] != at["b0"] == at["b1"]
        tasks["c0"] = start("c0", "own")
        await until(lambda: coordinator.status().spares == 1)
        tasks["a0" if at["a0"] == 1 else "b0"].cancel()
        await until(lambda: at.get("c0") == 1)
        for task in tasks.values():
            task.cancel()
        await asyncio.wait(tasks.values())
        await clock.advance(LEASE_S)
        returned = start("d0", "own")
        await until(lambda: "d0" in at)
        assert at["d0"] == 1

        numbered = Client(address, credentials=read_site_file(SHARED).at(0).credentials())
        with pytest.raises(JoinRefused, match="only a site"):
            await numbered.lease(PlaceRequest(machine="0" * 32, last=1))
        await numbered.close()

        assert gossamer("prepare", "--out=run", "--revoke=site.json").code == 0
        owner = Client(address, credentials=read_site_file(SHARED).credentials())
        await owner.drain(None)
        await owner.close()
        with pytest.raises(ConfigError, match="was revoked"):
            await returned
        with pytest.raises(Interrupted):
            await start("e0")

    async def main() -> None:
        settings = CoordinatorSettings(
            listen=address,
            workers=2,
            rounds=3,
            deadline=60.0,
            configuration=RECIPE,
            store=Path("store.sqlite"),
        )
        credentials = read_site_file(Path("run/coordinator.json")).credentials()
        coordinator = Coordinator(settings, credentials=credentials, clock=clock)
        await coordinator.start()
        try:
            await scenario(coordinator)
        finally:
            await coordinator.close()

    asyncio.run(main())
