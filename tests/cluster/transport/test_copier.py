"""Payloads are copied from and to a device beside the event loop, as part of their transfer."""

import asyncio
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, closing
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import pytest
import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.cluster.process.trainer import ProcessProgress
from gossamer.cluster.transport.copier import LONG_PAYLOAD, Copier
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.cluster.transport.limits import Limits
from gossamer.comm.traffic import Tag
from gossamer.errors import CommError, LinkFailed
from harnesses.joining import coordinator
from harnesses.polling import until

PATIENCE_S = 60.0
TAG = Tag("mix", 0)
DEVICE = torch.device("meta")  # not the host, and yet `to_device` leaves the values there
FROM_DEVICE, TO_DEVICE = (
    "gossamer.runtime.context.to_host",
    "gossamer.cluster.transport.copier.to_device",
)
LONG = torch.arange(LONG_PAYLOAD, dtype=torch.float32)


class HeldCopies:
    """Stands in for copies of long payloads, which end when the test lets them."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch, where: str) -> None:
        self.begun, self.may_end = threading.Event(), threading.Event()
        self.first_values: list[float] = []
        monkeypatch.setattr(where, self)

    def __call__(self, payload: Tensor, *_: object) -> Tensor:
        if payload.numel() < LONG_PAYLOAD:
            return payload
        assert threading.current_thread() is not threading.main_thread()
        self.begun.set()
        assert self.may_end.wait(PATIENCE_S)
        self.first_values.append(float(payload[0]))
        return payload + 1  # so that the receiver's values show that it got the copy


@asynccontextmanager
async def transports(count: int, keepalive_s: float = 20.0) -> AsyncIterator[list[GrpcTransport]]:
    copiers = [Copier(DEVICE, ProcessProgress().run) for _ in range(count)]
    limits = Limits(keepalive=keepalive_s)
    ends = [
        GrpcTransport(i, "0" * 32, listen="127.0.0.1:0", credentials=None, limits=limits, copier=c)
        for i, c in enumerate(copiers)
    ]
    for index, end in enumerate(ends):
        address = await end.start()
        for other in ends[:index] + ends[index + 1 :]:
            other.set_peer(index, address)
    try:
        async with asyncio.timeout(PATIENCE_S):
            yield ends
    finally:
        for end, copier in zip(ends, copiers, strict=True):
            await end.close(0.0)
            copier.close()


@pytest.mark.extended
@pytest.mark.parametrize("where", [FROM_DEVICE, TO_DEVICE])
def test_a_copy_may_outlast_keepalive_and_deadline(
    monkeypatch: pytest.MonkeyPatch, where: str
) -> None:
    copies = HeldCopies(monkeypatch, where)

    async def scenario() -> None:
        async with transports(2, keepalive_s=2.0) as (here, there):
            transfer = here.send(1, TAG, LONG)
            here.post(1, "update", LONG, step=1)
            later = here.send(1, Tag("mix", 1), torch.ones(1))  # would end the wait, if it overtook
            await until(lambda: copies.begun.is_set() and there.inbox._is_coming((0, TAG)))
            received = asyncio.create_task(there.recv(0, TAG, 0.1))
            await there.send(0, TAG, torch.ones(1)).delivered()
            await asyncio.sleep(2.5)
            assert not received.done() and not there.arrived()
            copies.may_end.set()
            assert torch.equal(await received, LONG + 1)
            await asyncio.gather(transfer.delivered(), later.delivered(), until(there.arrived))
            letter = there.poll(0, "update")
            assert letter is not None and torch.equal(letter.payload, LONG + 1)

    asyncio.run(scenario())


def test_a_payload_is_copied_once_for_all_peers_and_again_when_it_has_changed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    copies = HeldCopies(monkeypatch, FROM_DEVICE)
    copies.may_end.set()

    async def scenario() -> None:
        async with transports(3) as (here, *peers):
            payload = LONG.clone()
            for tag in (TAG, Tag("mix", 1)):
                transfers = [here.send(peer.worker, tag, payload) for peer in peers]
                for peer, transfer in zip(peers, transfers, strict=True):
                    assert torch.equal(await peer.recv(0, tag, PATIENCE_S), payload + 1)
                    await transfer.delivered()
                payload += 5

    asyncio.run(scenario())
    assert copies.first_values == [0.0, 5.0]


def test_a_transfer_that_is_cancelled_during_its_copy_never_arrives(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    copies = HeldCopies(monkeypatch, FROM_DEVICE)

    async def scenario() -> None:
        async with transports(2) as (here, there):
            payload = LONG.clone()
            transfer = here.send(1, TAG, payload)
            await until(copies.begun.is_set)
            transfer.cancel()
            payload.zero_()
            copies.may_end.set()
            with pytest.raises(LinkFailed):
                await transfer.delivered()
            with pytest.raises(CommError):
                await there.recv(0, TAG, 0.1)

    asyncio.run(scenario())


def two_loops(folder: Path) -> None:
    method = gm.GASLoC(inner_steps=1)

    def work(worker: int) -> None:
        model = nn.Linear(LONG_PAYLOAD, 4)
        for parameter in model.parameters():
            nn.init.zeros_(parameter)
        with gm.join(address, method=method, model=model, worker=worker) as run:
            while run.step():
                pass

    with (
        patch("gossamer.cluster.process.base.Copier", lambda _, run: Copier(DEVICE, run)),
        coordinator(folder, method, workers=2, rounds=1) as address,
        ThreadPoolExecutor(2) as threads,
    ):
        list(threads.map(work, range(2)))


def test_a_worker_without_a_device_makes_no_copy() -> None:
    message = SimpleNamespace(payload=LONG)
    with closing(Copier(torch.device("cpu"), ProcessProgress().run)) as copier:
        assert copier.outgoing(message) is LONG


@pytest.mark.extended
def test_a_worker_copies_no_long_payload_in_its_event_loop(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    in_loop: list[bool] = []

    def noted(payload: Tensor, *_: object) -> Tensor:
        if payload.numel() >= LONG_PAYLOAD:
            in_loop.append(asyncio._get_running_loop() is not None)
        return payload

    monkeypatch.setattr(FROM_DEVICE, noted)
    monkeypatch.setattr(TO_DEVICE, noted)
    two_loops(tmp_path)
    assert in_loop and not any(in_loop)


@pytest.mark.filterwarnings("ignore::UserWarning")  # the second worker may go on alone
def test_a_copy_that_fails_ends_the_worker_with_its_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def failing(payload: Tensor) -> Tensor:
        if payload.numel() >= LONG_PAYLOAD:
            raise RuntimeError("the device has fallen off the bus")
        return payload

    monkeypatch.setattr(FROM_DEVICE, failing)
    with pytest.raises(RuntimeError, match="fallen off the bus"):
        two_loops(tmp_path)
