"""The frames of the data path, and what a port makes of blocks in any order."""

import contextlib
import random
import threading
import tracemalloc
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import pytest
import torch
from xxhash import xxh3_64_intdigest

from gossamer.cluster.transport import blocks
from gossamer.cluster.transport.arrivals import Arrivals, Destination, Progress
from gossamer.cluster.transport.blocks import BlockHeader, DataPort, Grant, Manifest
from gossamer.cluster.transport.wire import Header, Reason, Refused
from gossamer.comm.traffic import PAYLOAD, Tag

TOKEN = b"t" * 16
HEADER = Header("run", 0, 1, Tag("mix", 0), torch.float32, (10,), PAYLOAD, bytes(16), bytes(16))
MANIFEST = Manifest(TOKEN, 2, (3, 5, 2), (0, 1, 0))

Example = tuple[Any, Callable[[Any], bytes], Callable[[bytes], Any]]  # a value, pack, parse


def a_block(rng: random.Random) -> Example:
    size = rng.randint(0, blocks.BLOCK_BYTES_MAX)
    block = BlockHeader(rng.randbytes(16), rng.getrandbits(64), size, rng.getrandbits(64))
    return block, lambda each: blocks.BLOCK_HEADER.pack(*each), blocks.parse_block_header


def a_manifest(rng: random.Random) -> Example:
    lengths = tuple(rng.randint(1, 1 << 40) for _ in range(rng.randint(1, 6)))
    ranks = tuple(rng.randrange(9) for _ in lengths)
    parse = partial(blocks.parse_manifest, header=replace(HEADER, shape=(sum(lengths),)))
    manifest = Manifest(rng.randbytes(16), 9, lengths, ranks, rng.getrandbits(40))
    return manifest, blocks.pack_manifest, parse


def a_grant(rng: random.Random) -> Example:
    hosts = rng.choices(["127.0.0.1", "[::1]", "site.invalid"], k=rng.randint(1, 4))
    ports = tuple(DataPort(f"{host}:{rng.randint(1, 65535)}", rng.randbytes(16)) for host in hosts)
    grant = Grant(ports, rng.getrandbits(40), rng.randint(1, 600))
    return grant, blocks.pack_grant, blocks.parse_grant


@pytest.mark.parametrize("example", [a_block, a_manifest, a_grant])
def test_a_frame_is_read_exactly_or_refused(example: Callable[[random.Random], Example]) -> None:
    rng = random.Random(0)
    for _ in range(50):
        value, pack, parse = example(rng)
        frame = pack(value)
        assert parse(frame) == value
        for other_length in [*(frame[:end] for end in range(len(frame))), frame + b"\0"]:
            with pytest.raises(Refused):
                parse(other_length)
        for at in range(len(frame)):
            changed = frame[:at] + rng.randbytes(rng.randint(0, 2)) + frame[at + 1 :]
            with contextlib.suppress(Refused):
                assert pack(parse(changed)) == changed


def test_absurd_lengths_are_refused_before_anything_is_allocated() -> None:
    no_ranges = blocks.pack_manifest(replace(MANIFEST, lengths=(), ranks=()))
    tracemalloc.start()
    try:
        for parse, frame in [
            (blocks.parse_block_header, blocks.BLOCK_HEADER.pack(TOKEN, 0, 2**32 - 1, 0)),
            (partial(blocks.parse_manifest, header=HEADER), no_ranges[:-4] + b"\xff" * 4),
            (blocks.parse_grant, b"\xff" * 12),
        ]:
            with pytest.raises(Refused):
                parse(frame)
        assert tracemalloc.get_traced_memory()[1] < 1 << 20
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize(
    "change",
    [
        {"lengths": (3, 5, 3)},
        {"lengths": (5, 5, 0)},
        {"ranks": (0, 2, 0)},
        {"lengths": (), "ranks": ()},
        {"num_ranks": 65535},
    ],
    ids=str,
)
def test_a_manifest_that_does_not_fit_its_message_is_refused(change: dict[str, Any]) -> None:
    with pytest.raises(Refused):
        blocks.parse_manifest(blocks.pack_manifest(replace(MANIFEST, **change)), HEADER)


@pytest.mark.parametrize("address", ["127.0.0.1", "127.0.0.1\0:2", "127.0.0.1:0"])
def test_a_grant_with_a_bad_address_is_refused(address: str) -> None:
    with pytest.raises(Refused):
        blocks.parse_grant(blocks.pack_grant(Grant((DataPort(address, TOKEN),), 1, 1)))


# ----------------------------------------------------------------------------------------- arrivals

DATA = torch.arange(100.0).numpy().tobytes()


@dataclass
class Taker:
    """The receiving end of `DATA`."""

    arrivals: Arrivals = field(default_factory=Arrivals)
    token: bytes = TOKEN
    memory: bytearray = field(default_factory=lambda: bytearray(len(DATA)))
    reports: list[Progress] = field(default_factory=list)

    def expect(self) -> None:
        destination = Destination(memoryview(self.memory), torch.float32, 0, self.reports.append)
        self.arrivals.expect((None, self.token), destination)

    def put(self, start: int, end: int, *, breaks: bool = False) -> None:
        data = (2 * DATA)[start:end]
        block = BlockHeader(self.token, start, len(data), xxh3_64_intdigest(data))
        if slot := self.arrivals.begin(block, None, pytest.fail):
            slot.memory[:] = bytes(len(data)) if breaks else data
            self.arrivals.advance(slot, 1)
            (self.arrivals.abort if breaks else self.arrivals.finish)(slot)

    def outcome(self) -> Reason | None:
        (last,) = (report for report in self.reports if report.is_over)
        assert last.error or (self.memory == DATA and last.moved_bytes == len(DATA))
        return last.error and last.error.reason


def test_blocks_may_be_early_repeated_broken_off_and_in_any_order() -> None:
    rng = random.Random(0)
    for _ in range(200):
        taker = Taker()
        edges = [0, *sorted(rng.sample(range(4, len(DATA), 4), 8)), len(DATA)]
        puts = [partial(taker.put, *edges[i : i + 2]) for i in range(len(edges) - 1)]
        broken = [partial(put, breaks=True) for put in rng.choices(puts, k=3)]
        steps = [taker.expect, *puts, *rng.choices(puts, k=3), *broken]
        for step in rng.sample(steps, len(steps)):
            step()
        assert taker.outcome() is None
        assert len(taker.arrivals) == taker.arrivals.early_bytes == 0


@pytest.mark.parametrize("is_early", [False, True])
@pytest.mark.parametrize("second", [(100, 300), (204, 404), (200, 202)], ids=str)
def test_blocks_that_overlap_overshoot_or_split_a_value_fail(
    second: tuple[int, int], is_early: bool
) -> None:
    taker = Taker()
    steps = [partial(taker.put, 0, 200), partial(taker.put, *second)]
    for step in [*steps, taker.expect] if is_early else [taker.expect, *steps]:
        step()
    assert taker.outcome() in (Reason.MALFORMED, Reason.INTERRUPTED)


def test_early_blocks_are_bounded_and_the_oldest_go(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("gossamer.cluster.transport.arrivals._EARLY_BYTES_MAX", 5000)
    arrivals = Arrivals()
    takers = [Taker(arrivals, bytes([index]) * 16) for index in range(30)]
    for taker in takers:
        taker.put(0, len(DATA))
        assert len(arrivals) * len(DATA) <= arrivals.early_bytes <= 5000
    for taker, outcome in (takers[0], Reason.INTERRUPTED), (takers[-1], None):
        taker.expect()
        assert taker.outcome() is outcome


def test_a_repeated_block_waits_until_its_first_connection_writes_no_more() -> None:
    taker, interrupted = Taker(), threading.Event()
    taker.expect()
    stale = taker.arrivals.begin(BlockHeader(TOKEN, 0, len(DATA)), None, interrupted.set)
    again = threading.Thread(target=taker.put, args=(0, len(DATA)), daemon=True)
    again.start()
    assert stale is not None and interrupted.wait(30.0)
    stale.memory[:4] = b"late"
    taker.arrivals.abort(stale)
    again.join(30.0)
    assert taker.outcome() is None
