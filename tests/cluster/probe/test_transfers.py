"""Sites in one process measure their paths by sending as a run does."""

from __future__ import annotations

import asyncio
from collections import Counter
from dataclasses import replace

import pytest

from gossamer.cluster.probe import Probe
from gossamer.cluster.probe.findings import Finding
from gossamer.cluster.probe.transfers import LIMITS, measure_path
from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.cluster.transport.fetcher import Fetcher
from gossamer.cluster.transport.growth import PathState
from harnesses.transports import connected

PATIENT = replace(LIMITS, keepalive=30.0)
SECONDS = 0.1


async def both_ways(first: GrpcTransport, second: GrpcTransport) -> tuple[Finding, Finding]:
    return await asyncio.gather(
        measure_path(first, 1, seconds=SECONDS), measure_path(second, 0, seconds=SECONDS)
    )


async def test_each_direction_is_timed_when_its_connections_have_settled(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    looks: Counter[str] = Counter()

    def path(self: Fetcher, peer: str) -> PathState:
        looks[peer] += 1
        needed = 12 if "worker-0" in peer else 3
        return PathState(looks[peer], looks[peer] >= needed, 0.02, None, 1e5)

    monkeypatch.setattr(Fetcher, "path", path)
    async with connected(PATIENT, rate=2e7, delay_s=0.01) as (fast, slow):
        slow.data_ends.up.rate = 1e6
        down, up = await both_ways(fast, slow)
    assert (down.connections, up.connections) == (12, 3) and down.is_settled and up.is_settled
    # A busy machine only lowers rates, but may move a part of a short time's bytes into it.
    assert 0 < up.rate < 5e6 and down.rate > 0
    assert min(up.latency_s, down.latency_s) >= 0.01


async def test_payloads_in_chunks_are_measured_too() -> None:
    async with connected(PATIENT, rate=2e7) as (first, second):
        first.routes[0].chunks_until = float("inf")
        in_chunks, lent = await both_ways(first, second)
    assert (in_chunks.connections, in_chunks.tcp) == (None, None) and in_chunks.rate > 0
    assert lent.connections is not None


async def test_all_sites_get_the_findings_of_all_pairs() -> None:
    sites = [Probe(worker, listen="127.0.0.1:0", seconds=SECONDS / 2) for worker in range(3)]
    address: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    leading = asyncio.ensure_future(sites[0].lead(3, address.set_result))
    following = [site.follow(await address) for site in sites[1:]]
    results = await asyncio.gather(leading, *following)
    assert results[0] == results[1] == results[2] and not results[0].unreachable()
    assert {found.path for found in results[0].findings.values()} == {"direct"}
