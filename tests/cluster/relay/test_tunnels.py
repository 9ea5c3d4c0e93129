"""Messages between sites that accept no connection: by tunnels, relays and proxies."""

import asyncio
import itertools
import re
import socket
from pathlib import Path

import pytest
import torch

from gossamer.cluster.net.addresses import BULK_VARIABLE
from gossamer.cluster.net.certs import Credentials, issue
from gossamer.cluster.relay import tunnels
from gossamer.cluster.relay.dialer import Dialer, Target
from gossamer.cluster.relay.forwards import FORWARDS_VARIABLE
from gossamer.cluster.relay.listener import PortListener
from gossamer.cluster.relay.pipes import Tasks
from gossamer.cluster.relay.protocol import Server, ServerAway, TunnelSettings
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.comm.traffic import CONTROL, Tag
from gossamer.errors import LinkFailed
from harnesses.notices import Notices
from harnesses.ports import reserve_port
from harnesses.relays import Proxy, http_proxy, relayed_sites
from harnesses.transports import run

SMALL, LARGE = 1000, 1_000_000  # values; large payloads go to a data port
_steps = itertools.count()


@pytest.fixture(scope="module")
def certs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("certs")
    issue(folder, 3)
    return folder


async def arrives(source: GrpcTransport, target: GrpcTransport, size: int) -> None:
    tag, values = Tag(f"kind{next(_steps)}", 0), torch.rand(size)
    sending = source.send(target.worker, tag, values)
    assert torch.equal(await target.recv(source.worker, tag, 50.0), values)
    await sending.delivered()


async def exchange(ends: list[GrpcTransport]) -> None:
    pairs = itertools.permutations(ends, 2)
    await asyncio.gather(*(arrives(*pair, size) for pair in pairs for size in (SMALL, LARGE)))


def paths(ends: list[GrpcTransport]) -> dict[tuple[int, int], str]:
    return {(end.worker, route.worker): route.path for end in ends for route in end.routes}


def is_in_chunks(ends: list[GrpcTransport]) -> bool:
    return any(route.chunks_until for end in ends for route in end.routes)


@pytest.mark.extended
def test_only_pairs_of_which_neither_side_can_be_dialled_are_relayed(
    notices: Notices, certs: Path
) -> None:
    async def main() -> None:
        async with relayed_sites(certs) as sites:
            ends = [await sites.add(), await sites.add_closed(), await sites.add_closed()]
            await exchange(ends)
            assert paths(ends) == {
                (1, 0): "direct",
                (2, 0): "direct",
                (0, 1): "tunnel",
                (0, 2): "tunnel",
                (1, 2): "relayed",
                (2, 1): "relayed",
            }
            assert not is_in_chunks(ends), notices.problems
            assert sorted(line.partition(" is ")[0] for line in notices.problems) == [
                "worker 1",
                "worker 2",
            ]
            await sites.stop_relay()  # which the others do not need
            await asyncio.gather(exchange(ends[:2]), exchange(ends[::2]))
            ends[1].set_peer(2, sites.listening[2])  # as if it had returned with an open port
            for _ in range(2):
                await arrives(ends[1], ends[2], SMALL)
            assert paths(ends)[1, 2] == "direct"

    run(main())


@pytest.mark.extended
def test_payloads_take_the_second_ssh_tunnel_and_control_messages_the_first(
    certs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bulk = "127.0.0.1:9"  # only a name, which the proxy resolves
    monkeypatch.setenv(BULK_VARIABLE, bulk)

    async def main() -> None:
        async with relayed_sites(certs) as sites:
            proxy = Proxy({sites.address, bulk}, leads_to={bulk: sites.address})
            async with http_proxy(proxy):
                ends = [await sites.add_closed(proxy=proxy.url) for _ in range(2)]
                await ends[0].send(1, Tag("vote", 0), torch.ones(1), CONTROL).delivered()
                assert not proxy.bytes_by_target[bulk]
                for size in 50 * SMALL, LARGE:
                    before = proxy.bytes_by_target[bulk]
                    await arrives(*ends, size)
                    assert proxy.bytes_by_target[bulk] - before > 2 * 4 * size  # up, and down

    run(main())


@pytest.mark.extended
def test_a_relayed_pair_moves_to_ssh_forwards_once_they_open(
    certs: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv(FORWARDS_VARIABLE, str(tmp_path))
    monkeypatch.setattr(tunnels, "_FORWARD_REVIEW_S", 0.1)
    (tmp_path / "first-host").write_text("coordinator worker-0")

    async def main() -> None:
        async with relayed_sites(certs) as sites:
            ends = [await sites.add_closed() for _ in range(3)]
            await exchange(ends)
            relayed = {pair for pair, kind in paths(ends).items() if kind == "relayed"}
            assert relayed == {(1, 2), (2, 1)}
            for worker, traffic in itertools.product((1, 2), ("control", "bulk")):
                (tmp_path / f"worker-{worker}.{traffic}").write_text(sites.listening[worker])
            while set(paths(ends).values()) != {"tunnel"}:
                await exchange(ends[1:])
            await sites.stop_relay()
            await exchange(ends[1:])

    run(main())


def test_a_data_port_is_not_sought_on_the_paths_that_failed_for_its_owner(
    certs: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with relayed_sites(certs) as sites:
            ends = [await sites.add_closed(), await sites.add_closed()]
            await arrives(*ends, SMALL)
            with caplog.at_level("DEBUG", "gossamer.cluster.relay.dialer"):
                await arrives(*ends, LARGE)

    run(main())
    assert set(re.findall(r"path (\w+).* to worker-1", caplog.text)) - {"direct"} == {"relay"}


@pytest.mark.extended
def test_transfers_wait_for_a_relay_that_is_away_for_longer_than_the_keepalive(
    certs: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        async with relayed_sites(certs, keepalive_s=3.0) as sites:
            ends = [await sites.add_closed(), await sites.add_closed()]
            await exchange(ends)
            received = ends[1].counters.bytes_received
            under_way = asyncio.ensure_future(arrives(*ends, 16 * LARGE))
            while ends[1].counters.bytes_received < received + LARGE:
                await asyncio.sleep(0.001)
            await sites.stop_relay()
            later = asyncio.ensure_future(exchange(ends))
            await asyncio.sleep(1.25 * sites.keepalive_s)
            while "none answers" not in caplog.text:
                await asyncio.sleep(0.01)
            assert not later.done() and not ends[0].unreached
            await sites.start_relay()
            await asyncio.gather(under_way, later)
            assert not is_in_chunks(ends)
            assert f"none answers ({sites.address}: " in caplog.text
            assert "transfers wait for up to 120 s" in caplog.text
            assert "truncated" not in caplog.text

    run(main())


@pytest.mark.extended
@pytest.mark.parametrize("gone", ["relay", "peer"])
def test_a_transfer_fails_if_its_peer_is_gone_or_the_relay_stays_away(
    certs: Path, gone: str
) -> None:
    async def main() -> None:
        async with relayed_sites(certs, keepalive_s=0.3) as sites:
            end = await sites.add_closed(patience_s=1.0 if gone == "relay" else 120.0)
            peer = await sites.add_closed()
            await (sites.stop_relay() if gone == "relay" else peer.close(0.0))
            with pytest.raises(LinkFailed, match=f"by the relay at {sites.address}"):
                await end.send(1, Tag("x", 0), torch.ones(3)).delivered()

    run(main())


@pytest.mark.extended
def test_a_proxy_that_ends_long_connections_loses_nothing(certs: Path) -> None:
    async def main() -> None:
        async with (
            relayed_sites(certs) as sites,
            http_proxy(Proxy({sites.address}, cuts_after_bytes=2 << 20)) as proxy,
        ):
            ends = [await sites.add_closed(proxy=proxy.url), await sites.add_closed()]
            await exchange(ends)
            values = torch.rand(2 * LARGE)  # longer than any connection lasts
            ends[1].post(0, "state", values, step=1)
            while (letter := ends[0].poll(1, "state")) is None:
                await asyncio.sleep(0.01)
            assert torch.equal(letter.payload, values)
            assert proxy.cuts >= 2 and proxy.passed_bytes > 2 * 4 * LARGE
            assert set(paths(ends).values()) == {"relayed"} and not is_in_chunks(ends)

    run(main())


@pytest.mark.extended
def test_payloads_reach_a_site_with_one_forwarded_port_without_the_relay(
    notices: Notices, certs: Path
) -> None:
    async def main() -> None:
        async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            far = await asyncio.open_connection("127.0.0.1", inner_port)
            copy = Proxy(set())._copy
            await asyncio.gather(copy(reader, far[1]), copy(far[0], writer), return_exceptions=True)

        router = await asyncio.start_server(forward, "127.0.0.2", 0)
        async with relayed_sites(certs) as sites:
            behind = await sites.add(advertise=f"127.0.0.2:{router.sockets[0].getsockname()[1]}")
            inner_port = int(behind._data_path.address.rpartition(":")[2])
            other = await sites.add_closed()
            await exchange([behind, other])
            assert set(paths([behind, other]).values()) == {"tunnel"}
            assert not is_in_chunks([behind, other])
            assert ["data ports of peers cannot be dialled" in w for w in notices.problems] == [
                True
            ]
        router.close()

    run(main())


@pytest.mark.extended
async def test_workers_that_were_given_one_port_use_tunnels_without_a_warning(
    notices: Notices, certs: Path
) -> None:
    async with relayed_sites(certs) as sites:
        ends = [await sites.add(one_port=reserve_port()) for _ in range(2)]
        await exchange(ends)
        assert [end.data_address for end in ends] == sites.addresses
        assert set(paths(ends).values()) == {"tunnel"}
        assert not is_in_chunks(ends) and not notices.problems


def test_another_member_at_a_private_address_is_not_taken_for_the_peer(certs: Path) -> None:
    async def main() -> None:
        async with relayed_sites(certs) as sites:
            first = await sites.add()
            same_address = await sites.add(advertise=sites.addresses[0])
            closed = await sites.add_closed()
            await asyncio.gather(arrives(closed, same_address, SMALL), arrives(closed, first, 3))
            assert paths([closed]) == {(2, 0): "direct", (2, 1): "relayed"}

    run(main())


async def test_callers_share_one_search_for_a_path(
    certs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = TunnelSettings("127.0.0.1:1", Credentials.load(certs, "worker-0"))
    dialer = Dialer(settings, PortListener(settings, Tasks(), lambda: None), lambda *_: None)
    target = Target.of_server(Server(address="127.0.0.2:1", tls_name="worker-1"))
    searches = itertools.count(1)

    async def fail(*_: object) -> None:
        await asyncio.sleep(0)
        raise ServerAway(f"search {next(searches)}")

    monkeypatch.setattr(dialer, "_try_all", fail)
    for text in "search 1", "search 2":
        errors = await asyncio.gather(*map(dialer.find, [target] * 8), return_exceptions=True)
        assert {(type(error), str(error)) for error in errors} == {(ServerAway, text)}


async def test_a_tunnel_that_opens_after_its_caller_has_left_is_closed(
    certs: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own = tunnels.Tunnels(TunnelSettings("127.0.0.1:1", Credentials.load(certs, "worker-0")))
    own.handlers()
    target = Target.of_server(Server(address="127.0.0.2:1", tls_name="worker-1"))
    has_left = asyncio.Event()
    with socket.socket() as opened:

        async def open_late(_: Target) -> socket.socket:
            own.stop_dialling()
            await has_left.wait()
            return opened

        monkeypatch.setattr(own, "_socket_to", open_late)
        with pytest.raises(OSError, match="shutting down"):
            await asyncio.to_thread(own.dial, target, 1.0)
        has_left.set()
        await asyncio.sleep(0)
        await own.close()
        assert opened.fileno() == -1
