"""Large payloads are pushed over sockets of their own, or sent in chunks where that fails."""

import asyncio
import socket
import threading
import weakref
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from xxhash import xxh3_64_intdigest

from gossamer.cluster.net.certs import Credentials, issue
from gossamer.cluster.net.sockets import Connection, dial_tcp
from gossamer.cluster.relay.protocol import Server
from gossamer.cluster.transport.arrivals import Destination, Progress
from gossamer.cluster.transport.blocks import Grant
from gossamer.cluster.transport.data_path import DataPath
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.cluster.transport.ends import DataEnds, memory_of
from gossamer.cluster.transport.growth import ConnectionSearch
from gossamer.cluster.transport.limits import Limits
from gossamer.cluster.transport.pacing import RateLimiter
from gossamer.cluster.transport.pool import Lane, Piece, Push
from gossamer.cluster.transport.pusher import Cut
from gossamer.cluster.transport.wire import DTYPES, Reason, are_finite
from gossamer.comm.traffic import CONTROL, Tag
from gossamer.errors import ConfigError, LinkFailed, PayloadCorrupt, PayloadNotFinite
from harnesses.conformance.harness import numbers, same_bits
from harnesses.conformance.loopback import CuttableLink
from harnesses.notices import Notices
from harnesses.polling import until
from harnesses.ports import reserve_port
from harnesses.transports import RUN, connected

PATIENCE_S = 30.0
TAG = Tag("mix1", 0)
LARGE = numbers(300_000)  # 1.2 MB
TOKEN = b"t" * 16
PUSH_ALL = Limits(chunked_max=0)


@pytest.fixture(scope="module")
def certs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("certs")
    issue(folder, 3)
    return folder


@asynccontextmanager
async def through_links(
    keepalive: float = Limits.keepalive,
    **line: Any,
) -> AsyncIterator[tuple[GrpcTransport, GrpcTransport, CuttableLink, CuttableLink]]:
    """Workers 0 and 1, the link of worker 0's streams, and the link to worker 1's data port."""
    data = CuttableLink("")
    await data.open()

    def dial(address: str, timeout_s: float) -> socket.socket:
        data.target = address
        return dial_tcp(data.address, timeout_s)

    async with connected(replace(PUSH_ALL, keepalive=keepalive), dial=dial, **line) as (
        first,
        second,
    ):
        streams = CuttableLink(first._peer(1).address or "")
        first.set_peer(1, await streams.open())
        yield first, second, streams, data
    await data.close()
    await streams.close()


@pytest.mark.parametrize("secure", [False, True])
async def test_a_large_payload_bypasses_grpc_and_is_counted(
    secure: bool, certs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("gossamer.cluster.transport.chunked.chunk_of")
    threads = set(threading.enumerate())
    payload = numbers(2_500_001).view(-1, 1)  # several blocks, and a short last one
    async with connected(certs=certs if secure else None) as (first, second):
        transfer = first.send(1, TAG, payload)
        received = await second.recv(0, TAG, PATIENCE_S)
        await transfer.delivered()
        assert same_bits(received, payload)
        assert 0 < first.counters.bytes_sent - payload.nbytes < 1000
        assert second.counters.bytes_received == first.counters.bytes_sent
        storages = [weakref.ref(tensor.untyped_storage()) for tensor in (received, payload)]
        del received, payload
        await until(lambda: all(storage() is None for storage in storages))
    left = {thread.name for thread in set(threading.enumerate()) - threads}
    assert not left & {"data port", "take", "push"}


@pytest.mark.parametrize("broken", ["data", "streams"])
async def test_a_connection_that_breaks_costs_only_what_was_on_it(broken: str) -> None:
    payload = numbers(50_000)
    async with through_links(rate=400_000) as (first, second, streams, data):
        link = data if broken == "data" else streams
        transfer = first.send(1, TAG, payload)
        for share in (0.25, 0.5):
            await until(lambda share=share: second.counters.bytes_received > share * payload.nbytes)
            link.reset()
            link.lead_to(link.target)
        assert same_bits(await second.recv(0, TAG, PATIENCE_S), payload)
        await transfer.delivered()
        assert second.counters.bytes_received < 1.01 * payload.nbytes
        assert not second.counters.refused.get("unreachable")


async def test_bytes_leave_before_any_answer_within_the_room_and_on_the_same_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    room = 1 << 19
    monkeypatch.setattr("gossamer.cluster.transport.data_path.ROOM_BYTES", room)
    async with through_links(keepalive=PATIENCE_S) as (first, second, streams, _):
        await first.send(1, TAG, LARGE).delivered()
        connection, *_ = first.data_ends.connections("worker-1")
        assert connection._socket.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        arrivals = second.data_ends.arrivals
        for step in 1, 2:  # the room comes back
            streams.cut()
            tags = [Tag("mix1", 0, step, segment=segment) for segment in range(3)]
            transfers = [first.send(1, tag, LARGE) for tag in tags]
            await until(lambda: arrivals.early_bytes >= room)
            await asyncio.sleep(0.05)
            assert arrivals.early_bytes < 1.1 * room
            streams.restore()
            for tag, transfer in zip(tags, transfers, strict=True):
                assert same_bits(await second.recv(0, tag, PATIENCE_S), LARGE)
                await transfer.delivered()
        assert connection in first.data_ends.connections("worker-1")


@pytest.mark.parametrize("fate", ["cancelled", "dropped"])
async def test_the_early_blocks_of_a_message_without_room(fate: str) -> None:
    later = TAG._replace(segment=1)
    async with connected(Limits(keepalive=PATIENCE_S, untaken_max=1)) as (first, second):
        arrivals = second.data_ends.arrivals
        await first.send(1, TAG, LARGE).delivered()
        transfer = first.send(1, later, LARGE)
        await until(lambda: arrivals.early_bytes)
        if fate == "cancelled":
            transfer.cancel()
        else:
            arrivals.give_up(*arrivals._arrivals)
            assert same_bits(await second.recv(0, later, PATIENCE_S), LARGE)
            await transfer.delivered()
        await until(lambda: len(arrivals) == arrivals.early_bytes == 0)
        assert first.routes[0].early_bytes == first.routes[0].chunks_until == 0


async def test_a_cancelled_payload_that_is_overwritten_is_withdrawn_and_not_corrupt(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    payload = numbers(1000)
    is_summed, may_write = threading.Event(), threading.Event()

    def pauses(block: memoryview) -> int:
        checksum = xxh3_64_intdigest(block)
        is_summed.set()
        assert may_write.wait(PATIENCE_S)
        return checksum

    monkeypatch.setattr("gossamer.cluster.transport.pool.xxh3_64_intdigest", pauses)
    async with through_links(keepalive=PATIENCE_S) as (first, second, streams, _):
        transfer = first.send(1, TAG, payload)
        await until(is_summed.is_set)
        streams.cut()
        transfer.cancel()
        payload.fill_(torch.nan)
        may_write.set()
        await until(lambda: second.counters.bytes_received > payload.nbytes)
        streams.restore()
        with pytest.raises(LinkFailed, match="cancelled"):
            await second.recv(0, TAG, PATIENCE_S)


@pytest.mark.parametrize("is_one_port", [False, True])
async def test_a_chosen_data_port_is_used_without_a_warning(
    notices: Notices, is_one_port: bool
) -> None:
    own = reserve_port(2)
    chosen = own if is_one_port else own + 1
    async with connected() as (first, _):
        for _ in range(2):  # a restarted worker gets it again
            peer = GrpcTransport(
                2, RUN, listen=f"127.0.0.1:{own}", credentials=None, data_port=chosen
            )
            first.set_peer(2, await peer.start())
            rival = GrpcTransport(3, RUN, listen="127.0.0.1:0", credentials=None, data_port=chosen)
            with pytest.raises(ConfigError, match=f"{chosen}.*--data-port"):
                await rival.start()
            await first.send(2, TAG, LARGE).delivered()
            assert peer.data_address == (None if is_one_port else f"127.0.0.1:{chosen}")
            await peer.close(0.0)
    assert not notices.problems


async def test_a_closed_data_port_costs_one_attempt_and_one_warning(notices: Notices) -> None:
    dialled: list[str] = []

    def firewall(address: str, timeout_s: float) -> socket.socket:
        dialled.append(address)
        raise TimeoutError("timed out")

    async with connected(dial=firewall) as (first, second):
        first.post(1, "update", LARGE, step=1)
        first.send(1, TAG, LARGE)
        assert same_bits(await second.recv(0, TAG, PATIENCE_S), LARGE)
        await until(second.arrived)
        letter = second.poll(0, "update")
        assert letter is not None and same_bits(letter.payload, LARGE)
        dialled.clear()
        await first.send(1, Tag("mix1", 1), LARGE).delivered()
        assert not dialled
        assert second.inbox.untaken_bytes(0) == LARGE.nbytes
    (warning,) = notices.problems
    assert f"worker 0 cannot reach the data port of worker 1 ({second.data_address}" in warning


async def test_a_data_port_that_closes_halfway_loses_no_message() -> None:
    payload = numbers(25_000)
    async with through_links(rate=400_000) as (first, second, _, data):
        transfer = first.send(1, TAG, payload)
        await until(lambda: second.inbox.knows_of(0, TAG))
        data.reset()
        assert same_bits(await second.recv(0, TAG, PATIENCE_S), payload)
        await transfer.delivered()


async def test_a_worker_behind_a_forwarded_port_opens_no_other(notices: Notices) -> None:
    forwarder = CuttableLink("")
    advertised = await forwarder.open()
    ends = [
        GrpcTransport(
            worker,
            RUN,
            listen="127.0.0.1:0",
            credentials=None,
            advertise=None if worker else advertised,
        )
        for worker in range(2)
    ]
    forwarder.target = await ends[0].start()
    await ends[1].start()
    ends[1].set_peer(0, advertised)
    await ends[1].send(0, TAG, LARGE).delivered()
    assert same_bits(await ends[0].recv(1, TAG, PATIENCE_S), LARGE)
    assert ends[0].data_address is None
    assert len(notices.problems) == 1 and advertised in notices.problems[0]
    await asyncio.gather(*(end.close(0.0) for end in ends), forwarder.close())


async def test_without_certificates_no_other_machine_is_dialled(
    notices: Notices,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(DataPath, "_hosts", lambda _: ("127.0.0.1", "elsewhere.invalid"))
    dialled: list[str] = []

    def dial(address: str, timeout_s: float) -> socket.socket:
        dialled.append(address)
        raise ConnectionRefusedError

    async with connected(dial=dial) as (first, _):
        await first.send(1, TAG, LARGE).delivered()
    assert not dialled and "without certificates" in notices.problems[0]


async def test_damaged_and_infinite_values_fail_at_both_ends(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    spoilt = LARGE.clone()
    spoilt[-1] = -torch.inf
    async with connected() as (first, second):

        async def fails(step: int, payload: torch.Tensor, error: type[Exception]) -> None:
            with pytest.raises(error):
                await first.send(1, TAG._replace(step=step), payload).delivered()
            with pytest.raises(error):
                await second.recv(0, TAG._replace(step=step), PATIENCE_S)

        await first.send(1, TAG, spoilt, traffic=CONTROL).delivered()  # which may hold any bits
        await fails(1, spoilt, PayloadNotFinite)
        monkeypatch.setattr("gossamer.cluster.transport.pool.xxh3_64_intdigest", lambda _: 1)
        await fails(2, LARGE, PayloadCorrupt)


@pytest.mark.parametrize(
    "dtype", [d for d in DTYPES.values() if d.is_floating_point and d.itemsize <= 2], ids=str
)
def test_every_short_float_is_judged_as_torch_does(dtype: torch.dtype) -> None:
    bits = torch.uint8 if dtype.itemsize == 1 else torch.int16
    values = torch.arange(1 << 8 * dtype.itemsize).to(bits).view(dtype)
    is_finite = values.float().isfinite()
    assert are_finite(memory_of(values.view(bits)[is_finite]), dtype)
    assert not any(are_finite(memory_of(v), dtype) for v in values.view(bits)[~is_finite])


# ------------------------------------------------------------------------------- the two ends alone


def ends_of(credentials: Credentials | None) -> closing[DataEnds]:
    keepalive_s = PATIENCE_S if credentials else 0.2  # plain text waits in vain for a greeting
    limits = Limits(keepalive=keepalive_s)
    return closing(DataEnds(credentials, limits, RateLimiter(None), RateLimiter(None)))


async def pushed(
    certs: Path, pusher: Credentials | None, peer: str = "worker-0", edition: int = 0, **port: Any
) -> Reason | str:
    """Return what becomes of `LARGE`, which worker 0 expects from worker 1."""
    target = torch.zeros_like(LARGE)
    outcomes: list[Reason | str] = []

    def taken(progress: Progress) -> None:
        if progress.is_over:
            outcomes.append("arrived" if progress.error is None else progress.error.reason)

    with ends_of(Credentials.load(certs, "worker-0")) as there, ends_of(pusher) as here:
        where = replace(there.open_port("127.0.0.1", "127.0.0.1"), **port)
        destination = Destination(memory_of(target), torch.float32, edition, taken)
        there.arrivals.expect(("worker-1", TOKEN), destination)
        here.pusher().start(
            TOKEN,
            memory_of(LARGE),
            [Cut(0, 0, 0, LARGE.nbytes)],
            server=Server(address="", tls_name=peer),
            grant=Grant((where,), 0, 1),
            share=1.0,
            report=lambda trouble: outcomes.extend([trouble.reason] if trouble else []),
        )
        await until(lambda: outcomes or there.arrivals.early_bytes >= LARGE.nbytes)
    assert same_bits(target, LARGE) if outcomes == ["arrived"] else not target.any()
    return outcomes[0] if outcomes else "set aside"


async def test_only_its_sender_can_fill_a_payload(certs: Path, tmp_path: Path) -> None:
    sender = Credentials.load(certs, "worker-1")
    issue(tmp_path, 2)
    of_another_run = replace(Credentials.load(tmp_path, "worker-1"), ca=sender.ca)
    assert await pushed(certs, sender) == "arrived"
    assert await pushed(certs, Credentials.load(certs, "worker-2")) == "set aside"
    assert await pushed(certs, of_another_run) is Reason.UNREACHABLE
    assert await pushed(certs, None) is Reason.UNREACHABLE
    assert await pushed(certs, sender, edition=1) is Reason.IDENTITY  # it has been revoked


async def test_a_grant_cannot_start_any_number_of_threads(
    certs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossamer.cluster.transport.pusher._PORTS_MAX", 0)
    with pytest.raises(OSError, match="data ports"):
        await pushed(certs, Credentials.load(certs, "worker-1"))


async def test_only_the_receiver_is_pushed_to(certs: Path) -> None:
    sender = Credentials.load(certs, "worker-1")
    assert await pushed(certs, sender, "worker-2") is Reason.UNREACHABLE
    assert await pushed(certs, sender, "worker-0.edition-1") is Reason.UNREACHABLE
    assert await pushed(certs, sender, port_id=bytes(16)) is Reason.UNREACHABLE


def test_a_block_is_repeated_only_with_the_bytes_that_it_had() -> None:
    """The trailer has confirmed these; a rank learns late that their memory is in other use."""
    memory = bytearray(b"first")
    blocks = [Piece(Push(TOKEN, len(memory), lambda _: None), 0, memoryview(memory))]
    for content, arrives in (b"first", b"first"), (b"first", b"first"), (b"other", b""):
        memory[:] = content
        near, far = socket.socketpair()
        lane = Lane(Connection(near, None), ConnectionSearch())
        lane.send(*blocks, due_at=0.0)
        blocks = lane.close()
        with far:
            assert far.recv(1000)[-5:] == arrives
