"""What a relay refuses, what it can see, and how much it holds."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from gossamer.cluster.net import certs as authority
from gossamer.cluster.net.certs import Credentials, identity_of
from gossamer.cluster.relay import server
from gossamer.cluster.relay.listener import PortListener
from gossamer.cluster.relay.pipes import CalledPipe, ServedPipe, Tasks
from gossamer.cluster.relay.protocol import (
    FRAME_BYTES,
    RELAY,
    TUNNEL,
    Call,
    MemberPort,
    NoPath,
    Server,
    TunnelSettings,
)
from gossamer.comm.traffic import Tag
from harnesses.relays import Sites, relayed_sites


@pytest.fixture
def certs(tmp_path: Path) -> Path:
    authority.issue(tmp_path / "certs", 3)
    return tmp_path / "certs"


@asynccontextmanager
async def offered(sites: Sites) -> AsyncIterator[tuple[MemberPort, socket.socket]]:
    """A port of worker 1 that nothing reads from; worker 0 is a member too."""
    sites.members |= {"worker-0", "worker-1"}
    copies = Tasks()
    listener = PortListener(sites.settings("worker-1"), copies, lambda: None)
    with socket.create_server(("127.0.0.1", 0)) as local:
        local.setblocking(False)
        port = MemberPort(owner="worker-1", address=f"127.0.0.1:{local.getsockname()[1]}")
        listener.offer(port, port.address)
        while not sites.relay.is_listening(port):
            await asyncio.sleep(0.01)
        try:
            yield port, local
        finally:
            await listener.close()
            await copies.close()


async def tunnel(settings: TunnelSettings, port: MemberPort) -> CalledPipe:
    return await CalledPipe.to(settings.first_relay, f"/{RELAY}/Connect", port, settings)


def was_dialled(local: socket.socket) -> bool:
    try:
        local.accept()[0].close()
    except BlockingIOError:
        return False
    return True


async def test_a_certificate_of_another_run_or_of_no_member_is_refused(
    certs: Path, tmp_path: Path
) -> None:
    authority.issue(tmp_path / "other", 1)
    async with relayed_sites(certs, keepalive_s=2.0) as sites, offered(sites) as (port, local):
        own = sites.settings("worker-0")
        # It trusts this relay, so that only the relay can object.
        foreign = replace(Credentials.load(tmp_path / "other", "worker-0"), ca=own.credentials.ca)
        with pytest.raises(NoPath):
            await tunnel(replace(own, credentials=foreign), port)
        with pytest.raises(NoPath, match=r"'worker-2' .*not a member"):
            await tunnel(sites.settings("worker-2"), port)
        assert not was_dialled(local)
        pipe = await tunnel(own, port)
        (await asyncio.get_running_loop().sock_accept(local))[0].close()
        await pipe.close()


async def test_a_revoked_certificate_loses_its_tunnels_and_gets_no_more(
    certs: Path, tmp_path: Path
) -> None:
    async with relayed_sites(certs) as sites, offered(sites) as (port, _):
        lost = sites.settings("worker-0")
        pipe = await tunnel(lost, port)
        authority.revoke(certs, ["worker-0"])
        replacement = sites.settings("worker-0")
        sites.editions["worker-0"] = identity_of(replacement.credentials.certificate).edition
        sites.relay.shut_out_revoked()
        reading = await asyncio.gather(pipe.read(), return_exceptions=True)
        assert reading == [b""] or isinstance(reading[0], Exception)
        await pipe.close()
        with pytest.raises(NoPath, match="worker-0 was revoked"):
            await tunnel(lost, port)
        await (await tunnel(replacement, port)).close()


@pytest.mark.extended
async def test_nothing_leads_to_an_address_that_no_member_has_named_as_its_own(certs: Path) -> None:
    async with relayed_sites(certs, keepalive_s=1.0) as sites:
        await sites.add()
        await sites.add()
        own = sites.settings("worker-0")
        peer = Server(address=sites.addresses[1], tls_name="worker-1")
        with socket.create_server(("127.0.0.1", 0)) as other:
            other.setblocking(False)
            address = f"127.0.0.1:{other.getsockname()[1]}"
            with pytest.raises(NoPath, match=f"worker-1 has no port {address}"):
                await tunnel(own, MemberPort(owner="worker-1", address=address))
            with pytest.raises(NoPath, match="'database' is not a member"):
                await tunnel(own, MemberPort(owner="database", address=address))
            with pytest.raises(NoPath, match="is not a port of this site"):
                port = MemberPort(owner="worker-1", address=address)
                await CalledPipe.to(peer, f"/{TUNNEL}/Connect", port, own)
            for at, service in (peer, TUNNEL), (own.first_relay, RELAY):
                with pytest.raises(NoPath, match="nobody waits for this tunnel"):
                    await CalledPipe.to(at, f"/{service}/Accept", Call(ticket="0" * 32), own)
            assert not was_dialled(other)


async def test_a_member_cannot_offer_the_port_of_another(
    certs: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with relayed_sites(certs) as sites:
        sites.members |= {"worker-0", "worker-1"}
        listener = PortListener(sites.settings("worker-0"), Tasks(), lambda: None)
        port = MemberPort(owner="worker-1", address="127.0.0.2:1")
        listener.offer(port, port.address)
        while "worker-0 has no port of 'worker-1'" not in caplog.text:
            await asyncio.sleep(0.01)
        assert not sites.relay.is_listening(port)
        await listener.close()


async def test_a_relay_takes_no_more_than_it_can_pass_on_and_limits_the_tunnels(
    certs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server, "TUNNELS_MAX", 1)
    async with relayed_sites(certs) as sites, offered(sites) as (port, _):
        pipe = await tunnel(sites.settings("worker-0"), port)
        with pytest.raises(NoPath, match="worker-0 has 1 tunnels for messages at this relay"):
            await tunnel(sites.settings("worker-0"), port)
        written = 0
        with pytest.raises(TimeoutError):
            while written < 256 << 20:  # far more than all windows and sockets on the way hold
                await asyncio.wait_for(pipe.write(bytes(FRAME_BYTES)), 0.5)
                written += FRAME_BYTES
        await pipe.close()


@pytest.mark.extended
async def test_a_relay_can_neither_read_nor_change_a_payload(
    certs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    seen, changes = bytearray(), [2]
    read = ServedPipe.read

    async def read_and_change(self: ServedPipe) -> bytes:
        data = await read(self)
        seen.extend(data)
        if len(data) > 10_000 and changes[0]:
            changes[0] -= 1
            return data[:5000] + bytes([data[5000] ^ 1]) + data[5001:]
        return data

    monkeypatch.setattr(ServedPipe, "read", read_and_change)
    async with relayed_sites(certs) as sites:
        ends = [await sites.add_closed(), await sites.add_closed()]
        for step, size in enumerate((100_000, 2 << 20)):
            changes[0] = 1
            values = torch.randint(0, 256, (size,), dtype=torch.uint8)
            ends[0].send(1, Tag("x", 0, step), values)
            assert torch.equal(await ends[1].recv(0, Tag("x", 0, step), 50.0), values)
            assert changes == [0] and values[1000:1032].numpy().tobytes() not in seen
        assert len(seen) > 2 << 20
