"""Large payloads go from the ranks of one site to those of another, which are threads here."""

import asyncio
import shutil
import threading
import time
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor

from gossamer.cluster.net.addresses import own_host_towards, reachable
from gossamer.cluster.net.certs import Credentials, issue
from gossamer.cluster.process.trainer import ProcessProgress
from gossamer.cluster.transport import ranks
from gossamer.cluster.transport.copier import Copier
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.cluster.transport.limits import Limits
from gossamer.cluster.transport.pusher import Pusher
from gossamer.cluster.transport.site_path import SitePath
from gossamer.comm.traffic import Tag
from gossamer.errors import CommError, ConfigError, LinkFailed, PayloadNotFinite, RunFailed
from gossamer.training.sharding import (
    Placement,
    ShardedTensor,
    ShardGroup,
    gathered,
    on_ranks,
    placed,
)
from harnesses.conformance.harness import numbers, same_bits
from harnesses.notices import Notices
from harnesses.polling import until
from harnesses.ports import reserve_port
from harnesses.shard_groups import shard_groups, sharded

PATIENCE_S = 30.0
TAG = Tag("mix1", 0)
VALUES = numbers(30_000)
SIZES = (1, 10_001, 7, 6000)  # of its tensors
LIMITS = Limits(keepalive=PATIENCE_S, chunked_max=10_000)


@dataclass
class Worker:
    """A site, or a single process, which has no groups."""

    groups: list[ShardGroup]
    copier: Copier
    transport: GrpcTransport = field(init=False)

    def vector(self, values: Tensor = VALUES) -> Tensor:
        return sharded(self.groups[0], values, SIZES) if self.groups else values.clone()

    def holds_no_transfer(self) -> bool:
        states = [s for g in self.groups for s in g.kept.values() if isinstance(s, ranks.Rank)]
        pools = [pool for state in states for pool in state.ends.pusher()._uplink.pools]
        is_idle = all(pool.busy_window_bytes is None for pool in pools)
        return is_idle and not any(len(state.ends.arrivals) for state in states)


@asynccontextmanager
async def workers(
    *sizes: int, certs: Path | None = None, limits: Limits = LIMITS, **options: Any
) -> AsyncIterator[list[Worker]]:
    """Workers with so many ranks, which know each other."""
    with ExitStack() as stack:
        everybody = []
        for index, size in enumerate(sizes):
            groups = stack.enter_context(shard_groups(size)) if size > 1 else []
            worker = Worker(groups, Copier(torch.device("cpu"), ProcessProgress().run))
            stack.callback(worker.copier.close)
            worker.transport = GrpcTransport(
                index,
                "run",
                credentials=certs and Credentials.load(certs, f"worker-{index}"),
                limits=limits,
                copier=worker.copier,
                ranks=groups[0] if groups else None,
                **{"listen": "127.0.0.1:0", **options},
            )
            everybody.append(worker)
        for index, worker in enumerate(everybody):
            address = reachable(await worker.transport.start())
            for other in everybody[:index] + everybody[index + 1 :]:
                other.transport.set_peer(index, address)
        try:
            async with asyncio.timeout(2 * PATIENCE_S):
                yield everybody
        finally:
            await asyncio.gather(*(worker.transport.close(0.0) for worker in everybody))


async def passed(sender: Worker, receiver: Worker, payload: Tensor, tag: Tag = TAG) -> Tensor:
    transfer = sender.transport.send(receiver.transport.worker, tag, payload)
    received = await receiver.transport.recv(sender.transport.worker, tag, PATIENCE_S)
    await transfer.delivered()
    return received


@pytest.fixture
def certs(tmp_path: Path) -> Path:
    issue(tmp_path / "certs", 4)
    return tmp_path / "certs"


@pytest.mark.extended
async def test_payloads_go_from_rank_to_rank_between_sites_of_any_size(
    notices: Notices, certs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("gossamer.cluster.transport.chunked.chunk_of")
    monkeypatch.setattr("gossamer.cluster.transport.copier.gathered", pytest.fail)
    async with workers(3, 3, 2, 1, certs=certs) as everybody:
        for sender in everybody:
            payload = sender.vector()[5:-3].view(-1, 4)
            for receiver in (other for other in everybody if other is not sender):
                received = await passed(sender, receiver, payload)
                assert same_bits(gathered(received), VALUES[5:-3].view(-1, 4))
                assert isinstance(received, ShardedTensor) == bool(receiver.groups)
                if isinstance(received, ShardedTensor):
                    assert len(set(received.placement.ranks)) == len(receiver.groups)
                if len(sender.groups) == len(receiver.groups):
                    assert received.placement == payload.placement
        await until(lambda: all(worker.holds_no_transfer() for worker in everybody))
        assert not notices.problems


async def test_letters_small_payloads_and_those_of_one_rank_arrive() -> None:
    async with workers(2, 2) as (here, there):
        small = await passed(here, there, here.vector()[:2000])
        assert type(small) is Tensor and same_bits(small, VALUES[:2000])
        lopsided = placed(here.groups[0], VALUES, Placement.of([len(VALUES)], [1]))
        for step, payload in enumerate([lopsided, VALUES], 1):
            here.transport.post(1, "update", payload, step=step)
            await until(there.transport.arrived)
            letter = there.transport.poll(0, "update")
            assert letter is not None and isinstance(letter.payload, ShardedTensor)
            assert same_bits(gathered(letter.payload), VALUES)


async def test_a_value_that_is_not_finite_on_one_rank_fails_the_message() -> None:
    spoilt = VALUES.clone()
    spoilt[-1] = torch.nan
    async with workers(2, 2) as (here, there):
        with pytest.raises(PayloadNotFinite):
            await here.transport.send(1, TAG, here.vector(spoilt)).delivered()
        with pytest.raises(PayloadNotFinite):
            await there.transport.recv(0, TAG, PATIENCE_S)
        await until(lambda: here.holds_no_transfer() and there.holds_no_transfer())


async def test_a_cancelled_payload_may_be_overwritten_before_the_ranks_know(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Nor does the withdrawal get through: only the missing confirmation protects the receiver."""
    may_push = threading.Event()
    connect = Pusher._connect

    def late(*args: Any) -> Any:
        assert may_push.wait(PATIENCE_S)
        return connect(*args)

    async with workers(2, 1) as (here, there):
        monkeypatch.setattr(Pusher, "_connect", late)
        payload = here.vector()
        transfer = here.transport.send(1, TAG, payload)
        await until(lambda: transfer._writer._departure)
        transfer._writer._departure = None  # so the ranks are not told
        monkeypatch.setattr(transfer._task, "cancel", lambda: None)
        monkeypatch.setattr(transfer, "_ask_withdrawal", lambda: asyncio.sleep(0, False))
        transfer.cancel()
        payload.zero_()
        may_push.set()
        await until(lambda: there.transport.counters.bytes_received > VALUES.nbytes)
        await asyncio.sleep(0.1)
        assert there.transport.counters.taken_in == 0
        with pytest.raises(LinkFailed):
            await transfer.delivered()


@pytest.mark.parametrize("lack", ["a port", "a certificate", "an address"])
async def test_a_site_whose_other_ranks_lack_something_works_through_its_first(
    notices: Notices, lack: str, certs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with workers(2, 1, certs=certs) as (site, single):
        if lack == "a certificate":
            shutil.rmtree(certs)
        elif lack == "an address":
            monkeypatch.setattr(ranks, "network_id", lambda: "another machine")
        else:
            monkeypatch.setattr(Pusher, "_connect", refuse)
        for step in range(2):
            tag = TAG._replace(step=step)
            assert same_bits(await passed(site, single, site.vector(), tag), VALUES)
            assert same_bits(await passed(single, site, VALUES, tag), VALUES)
        (warning,) = (text for text in notices.problems if "ranks of this site" in text)
        cause = {"a port": "firewall", "a certificate": "ca.pem", "an address": "several machines"}
        assert cause[lack] in warning and "site's rank 0" in warning
        assert [cause[lack] in each for each in notices.problems] == [True] * 2
        assert site.transport.counters.retries == single.transport.counters.retries == 1


async def test_a_rank_on_another_machine_listens_where_its_peers_are(
    notices: Notices, certs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rank 0 listens at all addresses, which says nothing about another machine's."""
    asked: list[str] = []

    def own_host(host: str) -> str:
        asked.append(host)
        return own_host_towards(host)

    monkeypatch.setattr(ranks, "network_id", lambda: "another machine")
    monkeypatch.setattr(ranks, "own_host_towards", own_host)
    async with workers(2, 1, certs=certs, listen="0.0.0.0:0") as (site, single):
        assert same_bits(gathered(await passed(single, site, VALUES)), VALUES)
        assert asked == ["127.0.0.1"] and not notices.problems


async def test_each_rank_copies_its_part_from_its_device_once_and_to_its_device(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    from_device: list[int] = []

    def to_host(local: Tensor) -> Tensor:
        from_device.append(local.numel())
        return local + 1

    monkeypatch.setattr("gossamer.cluster.transport.copier.to_host", to_host)
    monkeypatch.setattr("gossamer.comm.state.to_device", lambda local, _: local * 2)
    async with workers(2, 2, 2) as (here, *peers):
        payload = here.vector()
        for worker in (here, *peers):
            worker.groups[0].device = torch.device("meta")
        for received in await asyncio.gather(*(passed(here, peer, payload) for peer in peers)):
            assert same_bits(gathered(received), (VALUES + 1) * 2)
    assert len(from_device) == 2 and sum(from_device) == len(VALUES)


def refuse(*_: object) -> None:
    raise ConnectionError("a firewall")


@pytest.mark.extended
@pytest.mark.parametrize("spread", ["evenly", "on one rank each"])
async def test_the_ranks_share_the_rate_of_their_site(spread: str) -> None:
    """To two peers, each of which could take the whole rate. A busy machine is only slower."""
    rate = 400_000
    async with workers(2, 1, 1, rate=rate) as (site, *peers):
        payloads = [
            site.vector()
            if spread == "evenly"
            else placed(site.groups[0], VALUES, Placement.of([len(VALUES)], [rank]))
            for rank in range(2)
        ]
        begun = asyncio.get_running_loop().time()
        await asyncio.gather(*(passed(site, *each) for each in zip(peers, payloads, strict=True)))
        assert asyncio.get_running_loop().time() - begun > 0.75 * 2 * VALUES.nbytes / rate


@on_ranks
def _work(group: ShardGroup, seconds: float) -> None:
    threading.Event().wait(seconds)


@pytest.mark.extended
async def test_long_work_of_the_ranks_is_no_stalled_transfer() -> None:
    limits = Limits(keepalive=0.5, chunked_max=10_000)
    async with workers(1, 2, limits=limits, rate=400_000) as (single, site):
        values = VALUES.repeat(3)  # for about a second
        site.vector().view(-1, 2)  # PyTorch's first view without storage takes longer than that
        received = asyncio.create_task(passed(single, site, values))
        await until(lambda: site.transport.inbox.knows_of(0, TAG))
        await asyncio.to_thread(site.groups[0].call, _work, 6 * limits.keepalive)
        assert same_bits(gathered(await received), values)


@pytest.mark.extended
async def test_long_work_of_the_sending_ranks_is_no_stalled_transfer() -> None:
    limits = Limits(keepalive=0.5, chunked_max=10_000)
    async with workers(2, 1, limits=limits) as (site, single):
        payload = site.vector()
        with site.groups[0]._lock:  # as during a call
            received = asyncio.create_task(passed(site, single, payload))
            await asyncio.sleep(5 * limits.keepalive)
        assert same_bits(await received, VALUES)


async def test_a_message_takes_one_call_at_each_site() -> None:
    async with workers(3, 3) as (here, there):
        payload = here.vector()
        await passed(here, there, payload)
        groups = here.groups[0], there.groups[0]
        before = [group.num_calls + group.num_posts for group in groups]
        for step in range(1, 6):
            await passed(here, there, payload, TAG._replace(step=step))
        assert [group.num_calls + group.num_posts - 5 for group in groups] == before


async def test_on_a_long_path_the_ranks_push_a_part_early_and_the_rest_later(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(SitePath, "bytes_before_go", lambda *_: VALUES.nbytes // 2)
    limits = Limits(keepalive=PATIENCE_S, chunked_max=10_000, untaken_max=1)
    async with workers(3, 2, limits=limits) as (here, there):
        await here.transport.send(1, TAG, here.vector()).delivered()
        held = TAG._replace(segment=1)
        here.transport.send(1, held, here.vector())
        await until(lambda: there.transport.data_ends.arrivals.early_bytes)
        assert same_bits(gathered(await there.transport.recv(0, held, PATIENCE_S)), VALUES)


async def test_the_ranks_of_a_machine_take_the_ports_after_a_chosen_one() -> None:
    first = reserve_port(3)
    async with workers(3, data_port=first) as (site,), workers(1, 1) as (_, single):
        single.transport.set_peer(0, site.transport._data_path.address)
        assert same_bits(gathered(await passed(single, site, VALUES)), VALUES)
        addresses = [port.address for port in single.transport.routes[0].grant.ports]
        assert addresses == [f"127.0.0.1:{first + rank}" for rank in range(3)]
    with pytest.raises(ConfigError, match=f"{first + 1}.*rank 1"):
        async with workers(2, data_port=first, listen=f"127.0.0.1:{first + 1}"):
            pass


async def test_a_rank_that_has_left_ends_the_worker() -> None:
    async with workers(2, 1) as (site, _):
        payload = site.vector()
        await asyncio.to_thread(site.groups[0].close)
        with pytest.raises(CommError):
            await site.transport.send(1, TAG, payload).delivered()
        with pytest.raises(RunFailed, match="a process of this site has ended"):
            await site.copier.watch()


async def test_a_site_measures_how_long_its_ranks_received_and_not_when_it_learnt_so(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    note, hear = SitePath._note_taken, SitePath._hear
    heard_s: list[float] = []

    def heard(self: SitePath, rank: int, notice: Any) -> None:
        heard_s.append(time.monotonic())
        hear(self, rank, notice)

    def late(self: SitePath, site: Any, rank: int, part: Any, at: float) -> None:
        if part.is_over and site.busy == {rank}:
            time.sleep(time.monotonic() - began_s)
        note(self, site, rank, part, at)

    monkeypatch.setattr(SitePath, "_hear", heard)
    monkeypatch.setattr(SitePath, "_note_taken", late)
    async with workers(2, 3) as (sender, receiver):
        payload = sender.vector()
        began_s = time.monotonic()
        await passed(sender, receiver, payload)
        achieved = receiver.transport.routes[0].achieved
        assert achieved.num_bytes == VALUES.nbytes
        assert 0 < achieved.seconds <= max(heard_s) - began_s
