"""Sites in one process measure their paths by sending as a run does."""

import asyncio
from collections import Counter
from dataclasses import replace
from itertools import combinations
from pathlib import Path

import pytest

from gossamer.cli import probe
from gossamer.cluster.net.certs import Credentials, issue
from gossamer.cluster.probe import Probe, transfers
from gossamer.cluster.probe.findings import Finding
from gossamer.cluster.probe.site import schedule_of
from gossamer.cluster.probe.transfers import LIMITS, measure_path
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.cluster.transport.growth import PathState
from gossamer.errors import ConfigError
from gossamer.lab.plan.links import network_of
from harnesses.relays import Proxy, closed_address, http_proxy
from harnesses.transports import connected

PATIENT = replace(LIMITS, keepalive=30.0)
SECONDS = 0.1


@pytest.fixture
def near(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a busy machine from looking like a high-latency link, which is measured for longer."""
    monkeypatch.setattr(transfers, "_TRIP_MAX_S", 0.001)
    monkeypatch.setattr(transfers, "_SETTLE_LEAST_S", 0.0)


async def both_ways(first: GrpcTransport, second: GrpcTransport) -> tuple[Finding, Finding]:
    return await asyncio.gather(
        measure_path(first, 1, seconds=SECONDS), measure_path(second, 0, seconds=SECONDS)
    )


@pytest.mark.extended
async def test_each_direction_is_timed_when_its_connections_have_settled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    looks: Counter[str] = Counter()

    def path(self: transfers._Measurement) -> PathState:
        peer = self._route.name
        looks[peer] += 1
        if "worker-0" in peer and looks[peer] <= 2:  # a search that has ended too early
            return PathState(1, True, 0.02, None, 1e5)
        needed = 12 if "worker-1" in peer else 5
        return PathState(looks[peer], looks[peer] >= needed, 0.02, None, 1e5)

    monkeypatch.setattr(transfers._Measurement, "_path", path)
    monkeypatch.setattr(transfers, "_TRIP_MAX_S", 0.015)
    async with connected(PATIENT, rate=2e7, delay_s=0.01) as (fast, slow):
        slow.data_ends.up.rate = 1e6
        down, up = await both_ways(fast, slow)
    assert (down.connections, up.connections) == (12, 5) and down.is_settled and up.is_settled
    # A busy machine only lowers rates, but may move a part of a short time's bytes into it.
    assert 0 < up.rate < 5e6 and down.rate > 0
    assert min(up.latency_s, down.latency_s) >= 0.01


@pytest.mark.extended
@pytest.mark.usefixtures("near")
async def test_payloads_in_chunks_are_measured_too() -> None:
    async with connected(PATIENT, rate=2e7) as (first, second):
        first.routes[0].chunks_until = float("inf")
        in_chunks, pushed = await both_ways(first, second)
    assert (in_chunks.connections, in_chunks.tcp) == (None, None) and in_chunks.rate > 0
    assert pushed.connections is not None


@pytest.mark.extended
@pytest.mark.usefixtures("near")
async def test_all_sites_get_the_findings_of_all_pairs() -> None:
    sites = [Probe(worker, listen="127.0.0.1:0", seconds=SECONDS / 2) for worker in range(3)]
    address: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    leading = asyncio.ensure_future(sites[0].lead(3, address.set_result))
    following = [site.follow(await address) for site in sites[1:]]
    results = await asyncio.gather(leading, *following)
    assert results[0] == results[1] == results[2] and not results[0].unreachable()
    assert {found.path for found in results[0].findings.values()} == {"direct"}


@pytest.mark.extended
@pytest.mark.usefixtures("near")
async def test_sites_that_accept_no_connection_take_part(tmp_path: Path) -> None:
    issue(tmp_path, 3)

    def site(worker: int, **more: str) -> Probe:
        own = Credentials.load(tmp_path, f"worker-{worker}")
        return Probe(worker, listen="127.0.0.1:0", credentials=own, seconds=SECONDS / 2, **more)

    address: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    leading = asyncio.ensure_future(site(0).lead(3, address.set_result))
    with closed_address() as first, closed_address() as second, closed_address() as outer:
        # Only the proxy can reach worker 0 by the name that worker 2 has for it.
        async with http_proxy(Proxy({outer}, leads_to={outer: await address})) as proxy:
            measured, *others = await asyncio.gather(
                leading,
                site(1, advertise=first).follow(await address),
                site(2, advertise=second, proxy=proxy.url).follow(outer),
            )
    assert others == [measured] * 2 and not measured.unreachable()
    paths = {pair: found.path for pair, found in measured.findings.items()}
    assert {pair for pair in paths if paths[pair] == "relayed"} == {(1, 2), (2, 1)}
    assert paths[0, 1] == paths[1, 0] == paths[2, 0] == "tunnel"
    probe._write(measured, tmp_path / "links.toml")
    network = network_of("links.toml", 3, tmp_path)
    assert sorted(network.relayed_pairs()) == [(1, 2), (2, 1)]
    assert network.relay is not None and network.relay.worker == 0
    with pytest.raises(ConfigError, match="let a site that accepts connections be worker 0"):
        site(0, proxy=proxy.url)


@pytest.mark.parametrize("num_workers", [3, 6, 7])
def test_each_pair_meets_once_and_no_link_is_shared(num_workers: int) -> None:
    relayed = {frozenset(pair) for pair in combinations(range(1, num_workers)[:4], 2)}
    met = []
    for partners in schedule_of(num_workers, relayed):
        pairs = [(i, j) for i, j in enumerate(partners) if i < j]
        assert all(partners[j] == i for i, j in pairs)
        links = [i for pair in pairs for i in (*pair, *[0] * (frozenset(pair) in relayed))]
        assert len(links) == len(set(links)) > 0
        met += pairs
    assert sorted(met) == list(combinations(range(num_workers), 2))
