"""Large payloads are fetched over sockets of their own, or sent in chunks where that fails."""

from __future__ import annotations

import asyncio
import socket
import threading
import weakref
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from xxhash import xxh3_64_intdigest

from gossamer.cluster.net.certs import Credentials, issue
from gossamer.cluster.net.sockets import dial_tcp
from gossamer.cluster.transport.data_path import DataPath
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.cluster.transport.ends import memory_of
from gossamer.cluster.transport.fetcher import ByteRange, Fetch, Fetcher
from gossamer.cluster.transport.lender import Lender
from gossamer.cluster.transport.limits import Limits
from gossamer.cluster.transport.pacing import RateLimiter
from gossamer.cluster.transport.pieces import DataPort, Manifest, pack_manifest, parse_manifest
from gossamer.cluster.transport.wire import DTYPES, Header, Reason, Refused, are_finite
from gossamer.comm.tags import Tag
from gossamer.comm.traffic import CONTROL, PAYLOAD
from gossamer.errors import PayloadCorrupt, PayloadNotFinite
from gossamer.testing.harness import numbers, same_bits
from gossamer.testing.loopback import CuttableLink
from harnesses.transports import RUN, connected

PATIENCE_S = 30.0
TAG = Tag("mix1", 0)
LARGE = numbers(300_000)  # 1.2 MB
TOKEN = b"t" * 16
LEND_ALL = Limits(chunked_max=0)


@pytest.fixture(scope="module")
def certs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("certs")
    issue(folder, 3)
    return folder


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(PATIENCE_S):
        while not condition():
            await asyncio.sleep(0.002)


@asynccontextmanager
async def through_links(
    **line: Any,
) -> AsyncIterator[tuple[GrpcTransport, GrpcTransport, CuttableLink, CuttableLink]]:
    """Workers 0 and 1, the link of worker 0's streams, and the link to its data port."""
    data = CuttableLink("")
    await data.open()

    def dial(address: str, timeout_s: float) -> socket.socket:
        data.target = address
        return dial_tcp(data.address, timeout_s)

    async with connected(LEND_ALL, dial=dial, **line) as (first, second):
        streams = CuttableLink(first._peer(1).address or "")
        first.set_peer(1, await streams.open())
        yield first, second, streams, data
    await data.close()
    await streams.close()


@pytest.mark.parametrize("secure", [False, True])
async def test_a_large_payload_bypasses_grpc_and_is_counted(
    secure: bool, certs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delattr("gossamer.cluster.transport.sender.chunk_of")
    threads = set(threading.enumerate())
    payload = numbers(2_500_001).view(-1, 1)  # several pieces, and a short last block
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
    assert not left & {"data port", "lend", "fetch"}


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


async def test_a_closed_data_port_costs_one_attempt_and_one_warning() -> None:
    dialled: list[str] = []
    warnings: list[str] = []

    def firewall(address: str, timeout_s: float) -> socket.socket:
        dialled.append(address)
        raise TimeoutError("timed out")

    async with connected(dial=firewall, warn=warnings.append) as (first, second):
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
    (warning,) = warnings
    assert f"worker 1 cannot reach the data port of worker 0 ({first.data_address}" in warning


async def test_a_data_port_that_closes_halfway_loses_no_message() -> None:
    payload = numbers(25_000)
    async with through_links(rate=400_000, warn=lambda _: None) as (first, second, _, data):
        transfer = first.send(1, TAG, payload)
        await until(lambda: second.inbox.knows_of(0, TAG))
        data.reset()
        assert same_bits(await second.recv(0, TAG, PATIENCE_S), payload)
        await transfer.delivered()


async def test_a_worker_behind_a_forwarded_port_opens_no_other() -> None:
    warnings: list[str] = []
    forwarder = CuttableLink("")
    advertised = await forwarder.open()
    ends = [
        GrpcTransport(
            worker,
            RUN,
            listen="127.0.0.1:0",
            credentials=None,
            advertise=None if worker else advertised,
            warn=warnings.append,
        )
        for worker in range(2)
    ]
    forwarder.target = await ends[0].start()
    ends[0].set_peer(1, await ends[1].start())
    await ends[0].send(1, TAG, LARGE).delivered()
    assert same_bits(await ends[1].recv(0, TAG, PATIENCE_S), LARGE)
    assert ends[0].data_address is None and ends[0].counters.retries == 0
    assert len(warnings) == 1 and advertised in warnings[0]
    await asyncio.gather(*(end.close(0.0) for end in ends), forwarder.close())


async def test_without_certificates_no_other_machine_is_dialled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    warnings: list[str] = []
    monkeypatch.setattr(DataPath, "_hosts", lambda _: ("127.0.0.1", "elsewhere.invalid"))
    dialled: list[str] = []

    def dial(address: str, timeout_s: float) -> socket.socket:
        dialled.append(address)
        raise ConnectionRefusedError

    async with connected(dial=dial, warn=warnings.append) as (first, _):
        await first.send(1, TAG, LARGE).delivered()
    assert not dialled and "without certificates" in warnings[0]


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
        monkeypatch.setattr("gossamer.cluster.transport.lender.xxh3_64_intdigest", lambda _: 1)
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


@pytest.fixture
def lender(certs: Path) -> Iterator[Lender]:
    """Worker 0's, which lends `LARGE` to worker 1."""
    credentials = Credentials.load(certs, "worker-0")
    with closing(Lender("127.0.0.1", credentials, Limits(), RateLimiter(None))) as lender:
        lender.lend(TOKEN, memory_of(LARGE), "worker-1", 0)
        yield lender


def fetched(
    lender: Lender, credentials: Credentials | None, peer: str = "worker-0", **port: Any
) -> Reason | None:
    """Return why `LARGE` cannot be fetched; None if it has arrived."""
    target = torch.zeros_like(LARGE)
    over = threading.Event()
    fetch = Fetch(TOKEN, memory_of(target), torch.float32, over.set)
    where = replace(DataPort(f"127.0.0.1:{lender.port}", lender.port_id), **port)
    keepalive_s = PATIENCE_S if credentials else 0.2  # plain text waits in vain for a greeting
    with closing(Fetcher(credentials, keepalive_s, RateLimiter(None))) as fetcher:
        fetcher.start(fetch, [ByteRange(where, 0, 0, LARGE.nbytes)], peer)
        assert over.wait(PATIENCE_S)
    if fetch.error is None:
        assert same_bits(target, LARGE)
    return None if fetch.error is None else fetch.error.reason


def test_only_the_borrower_gets_a_loan(lender: Lender, certs: Path, tmp_path: Path) -> None:
    borrower = Credentials.load(certs, "worker-1")
    issue(tmp_path, 2)
    of_another_run = replace(Credentials.load(tmp_path, "worker-1"), ca=borrower.ca)
    assert fetched(lender, borrower) is None
    assert fetched(lender, Credentials.load(certs, "worker-2")) is Reason.WITHDRAWN
    assert fetched(lender, of_another_run) is Reason.UNREACHABLE
    assert fetched(lender, None) is Reason.UNREACHABLE
    lender.lend(TOKEN, memory_of(LARGE), "worker-1", 1)  # its certificate has been revoked
    assert fetched(lender, borrower) is Reason.WITHDRAWN


def test_a_manifest_cannot_start_any_number_of_threads(
    lender: Lender, certs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("gossamer.cluster.transport.fetcher._PORTS_MAX", 0)
    assert fetched(lender, Credentials.load(certs, "worker-1")) is Reason.UNREACHABLE


def test_only_the_sender_is_fetched_from(lender: Lender, certs: Path) -> None:
    borrower = Credentials.load(certs, "worker-1")
    assert fetched(lender, borrower, "worker-2") is Reason.UNREACHABLE
    assert fetched(lender, borrower, "worker-0.edition-1") is Reason.UNREACHABLE
    assert fetched(lender, borrower, port_id=bytes(16)) is Reason.UNREACHABLE


def test_a_block_does_not_count_if_its_loan_ended_while_it_was_read(
    lender: Lender, certs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The last one: no later block would tell."""
    seen = [0]

    def ends_the_loan(block: memoryview) -> int:
        seen[0] += len(block)
        if seen[0] == LARGE.nbytes:
            lender.end(TOKEN)
        return xxh3_64_intdigest(block)

    monkeypatch.setattr("gossamer.cluster.transport.lender.xxh3_64_intdigest", ends_the_loan)
    assert fetched(lender, Credentials.load(certs, "worker-1")) is Reason.WITHDRAWN


HEADER = Header(RUN, 0, 1, TAG, torch.float32, (10,), PAYLOAD, bytes(16), bytes(16), is_lent=True)
PORTS = (DataPort("127.0.0.1:1", bytes(16)), DataPort("[::1]:2", bytes(16)))
MANIFEST = Manifest(TOKEN, PORTS, (3, 5, 2), (0, 1, 0), is_confirmed=True)


def test_a_manifest_is_read_whole_or_not_at_all() -> None:
    frame = pack_manifest(MANIFEST)
    assert parse_manifest(frame, HEADER) == MANIFEST
    for damaged in [*(frame[:end] for end in range(len(frame))), frame + b"\0", b"X" + frame[1:]]:
        with pytest.raises(Refused):
            parse_manifest(damaged, HEADER)


@pytest.mark.parametrize(
    "change",
    [
        {"lengths": (3, 5, 3)},
        {"lengths": (5, 5, 0)},
        {"ranks": (0, 2, 0)},
        {"lengths": (), "ranks": ()},
        {"ports": (PORTS[0], DataPort("127.0.0.1", bytes(16)))},
        {"ports": (PORTS[0], DataPort("127.0.0.1\0:2", bytes(16)))},
    ],
    ids=str,
)
def test_a_manifest_that_does_not_fit_its_message_is_refused(change: dict[str, Any]) -> None:
    with pytest.raises(Refused):
        parse_manifest(pack_manifest(replace(MANIFEST, **change)), HEADER)
