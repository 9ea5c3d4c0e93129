"""Emulated links keep their rate, and the stall watchdog its timeout."""

import asyncio
import random
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import pytest
import torch

from gossamer.cluster.transport.endpoint import GrpcTransport
from gossamer.cluster.transport.limits import Limits
from gossamer.cluster.transport.pacing import RateLimiter, Watchdog
from gossamer.comm.context import Tag
from gossamer.errors import ConfigError
from harnesses.transports import connected


def test_an_unlimited_line_takes_no_time() -> None:
    line = RateLimiter(None)
    assert line.send(10**12, now=3.0) == 3.0
    assert line.receive(10**12, now=3.0) == 3.0


@pytest.mark.parametrize("rate", [1e4, 12.5e6, 1e9])
@pytest.mark.parametrize("lateness_s", [0.0, 0.001, 0.05])
def test_the_rate_is_exact_however_late_a_sender_is_woken(rate: float, lateness_s: float) -> None:
    """Pieces of 10 ms, each asked for when the one before has left and a little later."""
    draw = random.Random(1)
    line, now, num_bytes, begun = RateLimiter(rate), 5.0, rate / 100, 5.0
    for _ in range(1000):
        if (free_at := line.send(round(num_bytes), now)) > now:
            now = free_at + draw.uniform(0, lateness_s)
    took_s = now - begun
    assert took_s == pytest.approx(1000 * round(num_bytes) / rate, rel=0.002, abs=2 * lateness_s)


def test_rest_gives_no_credit() -> None:
    line = RateLimiter(100.0)
    assert line.send(100, now=0.0) == 1.0
    assert line.send(100, now=50.0) == 51.0  # not earlier than if it had never rested
    assert line.send(100, now=50.0) == 52.0  # behind the one before


def test_two_senders_share_a_line() -> None:
    line, times = RateLimiter(1000.0), {"a": 0.0, "b": 0.0}
    for _ in range(500):
        for name, now in times.items():
            times[name] = line.send(10, now=now)
    assert times["a"] == pytest.approx(10.0, abs=0.05)  # 2 * 5000 bytes
    assert times["b"] == pytest.approx(10.0, abs=0.05)


def test_receiving_at_the_senders_pace_adds_nothing() -> None:
    sends, receives, now = RateLimiter(1000.0), RateLimiter(1000.0), 7.0
    for _ in range(100):
        now = sends.send(10, now)
        assert receives.receive(10, now) == pytest.approx(now, abs=0.011)
    assert now == pytest.approx(8.0)


def test_a_receiver_is_slower_than_two_senders() -> None:
    receives, now = RateLimiter(1000.0), 0.0
    done = 0.0
    for _ in range(100):
        now += 0.01
        for _ in range(2):
            done = receives.receive(10, now)
    assert done == pytest.approx(2.0, abs=0.06)


def test_reading_late_now_and_then_does_not_slow_a_receiver() -> None:
    receives, draw, done = RateLimiter(1000.0), random.Random(2), 0.0
    for piece in range(1, 1001):
        done = receives.receive(10, piece * 0.01 + draw.uniform(0, 0.04))
    assert done == pytest.approx(10.0, abs=0.06)


def test_control_messages_pass_at_once_and_are_paid_for() -> None:
    line = RateLimiter(1000.0)
    line.charge(500, now=0.0)
    assert line.send(500, now=0.0) == pytest.approx(1.0)


class FakeLoop:
    """Timers without a clock of their own, for the watchdog."""

    def __init__(self) -> None:
        self.now = 0.0
        self.timers: list[tuple[float, Callable[[], None]]] = []

    def time(self) -> float:
        return self.now

    def call_at(self, when: float, callback: Callable[[], None]) -> None:
        self.timers.append((when, callback))

    def run_to(self, now: float, step: float = 0.05) -> None:
        while self.now < now:
            self.jump_to(min(now, self.now + step))

    def jump_to(self, now: float) -> None:
        self.now = now
        due = [t for t in self.timers if t[0] <= now]
        self.timers = [t for t in self.timers if t[0] > now]
        for _, callback in due:
            callback()


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> FakeLoop:
    fake = FakeLoop()
    monkeypatch.setattr("asyncio.get_running_loop", lambda: fake)
    return fake


def test_the_watchdog_waits_for_a_whole_period_without_food(fake: FakeLoop) -> None:
    stalls: list[float] = []
    dog = Watchdog(1.0, lambda: stalls.append(fake.now))
    for _ in range(10):
        fake.run_to(fake.now + 0.9)
        dog.feed()
    assert stalls == []
    fake.run_to(fake.now + 5)
    assert stalls == [pytest.approx(10.0, abs=0.06)]
    assert dog.tripped


def test_the_watchdog_forgives_a_process_that_was_frozen(fake: FakeLoop) -> None:
    stalls: list[float] = []
    Watchdog(1.0, lambda: stalls.append(fake.now))
    fake.run_to(0.5)
    fake.jump_to(30.0)  # stopped, and continued: nobody else is to blame yet
    assert stalls == []
    fake.run_to(32.0)
    assert stalls == [pytest.approx(31.0, abs=0.06)]


@pytest.mark.parametrize(("rate", "delay_s"), [(0.0, 0.0), (-1.0, 0.0), (1.0, -0.1)])
def test_rates_and_delays_make_sense(rate: float, delay_s: float) -> None:
    with pytest.raises(ConfigError, match="rate is positive"):
        GrpcTransport(0, "run", listen="127.0.0.1:0", credentials=None, rate=rate, delay_s=delay_s)


@pytest.mark.parametrize("numel", [1 << 16, 1 << 21], ids=["in chunks", "pushed"])
async def test_an_unlimited_message_passes_the_limit_of_neither_end(numel: int) -> None:
    """At the limit it would take 40 minutes or more."""
    payload = torch.arange(float(numel))
    async with connected(rate=100.0, is_unlimited=lambda _: True) as (first, second):
        first.send(1, Tag("any", 0), payload)
        assert torch.equal(await asyncio.wait_for(second.recv(0, Tag("any", 0), 60), 60), payload)


def waits_for_a_core_s() -> dict[str, float]:
    """Return how long each thread of this process has waited for a core; empty except on Linux."""
    waits = {}
    for thread in Path("/proc/self/task").glob("*"):
        with suppress(OSError):  # it has just ended
            waits[thread.name] = int((thread / "schedstat").read_text().split()[1]) / 1e9
    return waits


class Exchange(NamedTuple):
    """Seconds until both have the other's payload, and until both know that it was delivered.

    `held_s` is the time for which other programs have kept this one from running meanwhile.
    """

    received_s: float
    delivered_s: float
    held_s: float


async def _exchange(rate: float, delay_s: float, num_bytes: int) -> Exchange:
    payload, tag = torch.zeros(num_bytes, dtype=torch.uint8), Tag("mix1", 0)
    async with connected(rate=rate, delay_s=delay_s) as ends:
        for worker, end in enumerate(ends):  # connect first
            await end.send(1 - worker, Tag("warm", 0), payload[:1]).delivered()
        await asyncio.sleep(0.15)  # or the limiter goes on where it was, before the clock starts
        loop, before = asyncio.get_running_loop(), waits_for_a_core_s()
        begun = loop.time()
        transfers = [end.send(1 - worker, tag, payload) for worker, end in enumerate(ends)]
        await asyncio.gather(*(end.recv(1 - w, tag, 30.0) for w, end in enumerate(ends)))
        received_s = loop.time() - begun
        await asyncio.gather(*(transfer.delivered() for transfer in transfers))
        delivered_s = loop.time() - begun
        held_s = sum(s - before.get(thread, 0.0) for thread, s in waits_for_a_core_s().items())
        return Exchange(received_s, delivered_s, held_s)


def exchanges(rate: float, delay_s: float, num_bytes: int) -> Iterator[Exchange]:
    """Yield a few: a busy machine can be late, but never early."""
    for _ in range(5):
        found = asyncio.run(_exchange(rate, delay_s, num_bytes))
        assert found.received_s >= 0.98 * (num_bytes / rate + delay_s)
        assert found.delivered_s >= 0.98 * 2 * delay_s  # there, and the news of it back
        yield found


def test_an_exchange_takes_as_long_as_its_line_says() -> None:
    """1 MB both ways at 1 MB/s, within 2 % and the lateness of one timer."""
    tries = exchanges(rate=1e6, delay_s=0.0, num_bytes=1_000_000)
    assert any(found.received_s - found.held_s <= 1.03 for found in tries)


@pytest.mark.extended
def test_a_delay_comes_once_each_way() -> None:
    """Beside the same exchange without a delay, whose messages cost this machine as much."""
    without = min(exchanges(rate=1e7, delay_s=0.0, num_bytes=100))
    assert any(
        found.received_s - found.held_s <= without.received_s + 0.24
        and found.delivered_s - found.held_s <= without.delivered_s + 0.48
        for found in exchanges(rate=1e7, delay_s=0.2, num_bytes=100)
    )


@pytest.mark.extended
async def test_a_message_that_waits_for_its_turn_is_no_stalled_one() -> None:
    """Four of 1 s each on one link, with a keepalive of 0.4 s: the last one waits for 3 s."""

    payloads = [torch.full((100_000,), float(k)) for k in range(4)]
    async with connected(Limits(keepalive=0.4), rate=4e5) as (first, second):
        for k, payload in enumerate(payloads):
            first.send(1, Tag("mix", 0, segment=k), payload)
        for k, payload in enumerate(payloads):
            assert torch.equal(await second.recv(0, Tag("mix", 0, segment=k), 10.0), payload)
