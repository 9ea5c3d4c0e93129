"""A machine's side of the lease on a place, which makes a shared `site.json` a numbered file.

The machine keeps a mark in the place's folder. By it a machine that returns asks for the place
whose checkpoints it has, and a site's further nodes find the place of their node 0.
"""

import asyncio
import re
import uuid
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from gossamer.cluster.coordinator.client import Client, JoinRefused
from gossamer.cluster.coordinator.place_leases import LEASE_S, RENEW_S
from gossamer.cluster.net.validity import REVOKED
from gossamer.cluster.outcome import FAILED_ENDS, Outcome, read_run_end
from gossamer.core.files.checkpoint_folders import FolderLock
from gossamer.core.process.signals import signals_call
from gossamer.errors import ConfigError, Interrupted
from gossamer.launch.sites.finished_run import check_unchanged, late_outcome, recorded_outcome
from gossamer.launch.sites.later_runs import LaterRun
from gossamer.launch.sites.site_file import SiteFile, explaining_refusal
from gossamer.launch.sites.site_programs import SiteOptions, SitePrograms
from gossamer.notices import notify
from gossamer.runtime.membership.protocol import Place, PlaceRequest

ENDED_S = 20.0  # without a coordinator, after which the run's files are asked for its end
_MARK = "machine.txt"
_LEAVE_S = 2 * RENEW_S  # for telling the coordinator that the place is free
_TOGETHER_S = 10.0  # places that were left within this time have equally new checkpoints


class Tenant:
    """A machine with the shared file at `path`. Raises `ConfigError` for unfitting options.

    Attributes:
        site: the programs of its place; until it has one, those of the first.
    """

    def __init__(self, path: Path, file: SiteFile, options: SiteOptions, stamp: str = "") -> None:
        self._path = path
        self._file = file
        self._options = options
        self.site = SitePrograms(path, file.at(0), options, stamp)
        self._machine = uuid.uuid4().hex
        # All nodes of one torchrun have the same, so it tells the sites in one folder apart.
        self._job = "".join(re.findall(r"--rdzv[-_]id[= ](\S+)", " ".join(options.words)))

    async def run(self, work: Callable[[SitePrograms], Awaitable[Outcome]]) -> Outcome:
        """Wait for a place and do `work` there; if the place is lost, cancel it and wait again.

        Raises as `work` and `Client.join` do, and `Interrupted` for a stop while it waits.
        """
        credentials = self._file.credentials()
        proxy = self._options.proxy
        self._client = Client(self.site.coordinator, credentials=credentials, proxy=proxy)
        try:
            while True:
                place = await self._await_place()
                if not isinstance(place, int):
                    break
                self.site = self._site_at(place)
                notify("place_taken", f"this machine is site {place}", severity="info")
                working = asyncio.create_task(self._work_alone(work))
                renewing = asyncio.create_task(self._renew(place))
                try:
                    await asyncio.wait([working, renewing], return_when="FIRST_COMPLETED")
                    if working.done():
                        return working.result()
                    renewing.result()
                finally:
                    working.cancel()
                    renewing.cancel()
                    await asyncio.gather(working, renewing, return_exceptions=True)
                notify(
                    "place_lost",
                    f"this machine is no longer site {place}, as it was out of reach or the run "
                    f"has fewer places; it has ended its processes, and asks for another place",
                )
            return place
        finally:
            with suppress(ConfigError, TimeoutError):  # the lease also ends by itself
                await asyncio.wait_for(self._ask(leaves=True), _LEAVE_S)
            await self._client.close()

    async def _await_place(self) -> int | Outcome:
        """Return this machine's place, or its outcome if the run has ended."""
        clock = asyncio.get_running_loop().time
        signalled = asyncio.Event()
        began_s = clock()
        answered_s = began_s
        told = ""
        looks = 0
        with signals_call(signalled.set):
            while not signalled.is_set():
                former = self._former()
                with explaining_refusal(self._path, self.site.coordinator):
                    answer = await self._ask(former=former)
                if answer is None:
                    if clock() > answered_s + ENDED_S:
                        end = await asyncio.to_thread(self._recorded_outcome, former, looks)
                        if end and end.ending != "refused":
                            return end
                        answered_s = clock()
                        looks = looks + 1
                    self._client.check_reach()
                elif answer.stamp > self.site.stamp:
                    raise LaterRun(answer.stamp)
                elif answer.ending == "stopped" or signalled.is_set():
                    break
                elif answer.ending:
                    await asyncio.to_thread(check_unchanged, self._site_at(next(iter(former), 0)))
                    return late_outcome(answer.note)
                elif answer.worker is not None:
                    return answer.worker
                else:
                    answered_s = clock()
                    is_worth_telling = answer.is_spare or clock() > began_s + LEASE_S / 2
                    if answer.note != told and is_worth_telling:
                        told = answer.note
                        how = "as a spare, to take the next free" if answer.is_spare else "for a"
                        text = f"this machine waits {how} place: {told}"
                        notify("waits_for_place", text, severity="info")
                await asyncio.sleep(RENEW_S)
        raise Interrupted("stopped while waiting for a place; the same command asks again")

    async def _work_alone(self, work: Callable[[SitePrograms], Awaitable[Outcome]]) -> Outcome:
        """Do `work` once the place's former machine has left its folder on a shared disk."""
        folder = self.site.own_folder
        if _is_locked(folder):
            notify("waits_for_place", f"waiting until another `gossamer start` has left {folder}")
            while _is_locked(folder):
                await asyncio.sleep(RENEW_S)
        return await work(self.site)

    async def _renew(self, place: int) -> None:
        """Renew the lease until it is lost. Raises `ConfigError` if the file is revoked."""
        is_first_node = not self._options.node_rank
        is_marked = False
        while True:
            with suppress(OSError):  # the site's processes say what is wrong with the disk
                if is_marked:
                    self._mark_of(place).touch()
                elif is_first_node:
                    self._mark_of(place).write_text(f"{self._machine} {self._job}", "utf-8")
                    is_marked = True
            await asyncio.sleep(RENEW_S)
            with explaining_refusal(self._path, self.site.coordinator):
                try:
                    answer = await self._ask(held=place)
                except ConfigError as error:
                    if isinstance(error, JoinRefused) and error.code in (REVOKED, "identity"):
                        raise
                    continue  # another run's coordinator: the worker trains on, and says so
            if not answer or answer.worker == place:
                continue
            # A further node outlasts its node 0, which may just have finished.
            if is_first_node or answer.worker is not None:
                return

    async def _ask(
        self, *, former: tuple[int, ...] = (), held: int | None = None, leaves: bool = False
    ) -> Place | None:
        request = PlaceRequest(
            machine=self._machine,
            last=max(self._file.places),
            former=former,
            held=held,
            leaves=leaves,
            first_nodes=self._first_nodes() if self._options.node_rank else None,
        )
        return await self._client.lease(request)

    def _site_at(self, place: int) -> SitePrograms:
        file = self._file.at(place)
        options = self._options
        if not file.syncers:
            options = replace(options, syncer_port=None)
        return SitePrograms(self._path, file, options, self.site.stamp)

    # ---------------------------------------------------------------------------------- the marks

    def _mark_of(self, place: int) -> Path:
        return self.site.folder / f"site-{place}" / _MARK

    def _former(self) -> tuple[int, ...]:
        """Return the places that this disk has served: the latest first, then the lowest."""
        left_s = {}
        for place in self._file.places:
            with suppress(OSError):
                left_s[place] = self._mark_of(place).stat().st_mtime
        order: list[int] = []
        while left_s:
            since_s = max(left_s.values()) - _TOGETHER_S
            order += sorted(place for place, at_s in left_s.items() if at_s >= since_s)
            left_s = {place: at_s for place, at_s in left_s.items() if at_s < since_s}
        return tuple(order)

    def _first_nodes(self) -> tuple[str, ...]:
        """Return the machines that have been node 0 of this job in this folder."""
        machines = []
        for place in self._file.places:
            with suppress(OSError, ValueError):  # missing, or being written
                machine, job = self._mark_of(place).read_text("utf-8").split(" ")
                if job == self._job:
                    machines.append(uuid.UUID(machine).hex)
        return tuple(machines)

    def _recorded_outcome(self, former: tuple[int, ...], looks: int) -> Outcome | None:
        """Return `recorded_outcome`, with the end that a `former` place on this disk has seen."""
        workers = (next(iter(self._site_at(place).by_name().values())) for place in former)
        recorded = (read_run_end(worker.outcome) for worker in workers)
        ends = [end for end in recorded if end]
        failures = (end for end in ends if end.ending in FAILED_ENDS)
        site = self._site_at(next(iter(former), 0))
        seen = next(failures, late_outcome("")) if ends else None
        return recorded_outcome(site, seen, looks)


def _is_locked(folder: Path) -> bool:
    try:
        with suppress(OSError):  # there is no such folder yet
            FolderLock(folder).release()
    except ConfigError:
        return True
    return False
