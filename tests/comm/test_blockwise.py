"""Exchanges block by block give the bits of whole vectors, and refuse the same payloads."""

import math

import pytest
import torch
from torch import Tensor

from gossamer.comm.checks import Digest, checksum
from gossamer.comm.codec import blocks
from gossamer.comm.coding import Coding, Encoding
from gossamer.comm.collectives import all_reduce_until_complete, average_survivors
from gossamer.comm.context import Context, Round
from gossamer.comm.neighbours import mix_neighbours
from gossamer.comm.pairs import average_pair
from gossamer.comm.shown import PeerView
from gossamer.comm.traffic import CONTROL, PAYLOAD, Tag, Traffic
from gossamer.errors import NonFiniteError, PayloadCorrupt
from gossamer.runtime.context import WorkerContext
from gossamer.training import layout
from gossamer.training.sharding import gathered
from harnesses.shard_groups import shard_groups, sharded
from harnesses.simulated_workers import run_workers

NUMEL = 3001


def use_small_blocks(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(layout, "BLOCK_VALUES", 128)
    patch.setattr(blocks, "_PIECE", 128)
    patch.setattr("gossamer.comm.checks._FEW", 16)


def values_of(worker: int, dtype: torch.dtype = torch.float32) -> Tensor:
    return torch.randn(NUMEL, generator=torch.Generator().manual_seed(worker), dtype=dtype)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("codec", "dtype", "feedback", "weighted"),
    [
        ("none", torch.float32, False, False),
        ("none", torch.float64, False, True),
        ("int4:24", torch.float32, False, False),
        ("int4:64", torch.float32, True, False),
        ("int8:64", torch.float64, False, True),
        ("e3m0:64", torch.float32, False, False),
        ("bf16", torch.float32, False, False),
    ],
)
def test_all_exchanges_keep_their_bits(
    codec: str, dtype: torch.dtype, feedback: bool, weighted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(WorkerContext, "weight", lambda ctx, worker: 1 + weighted * worker)

    async def work(ctx: WorkerContext, round_: Round) -> bytes:
        ctx.encoding = Encoding(codec, residuals={} if feedback else None)
        rows = values_of(ctx.worker, dtype).repeat(4, 1)
        others = [(worker, 0.3) for worker in range(3) if worker != ctx.worker]
        await all_reduce_until_complete(ctx, round_, "outer", rows[0])
        await average_survivors(ctx, round_, "survivors", rows[1])
        await average_pair(ctx, round_, "pair", rows[2], (1, 0, None)[ctx.worker])
        await mix_neighbours(ctx, round_, "neighbours", rows[3], others)
        return torch.cat([*rows, *(ctx.encoding.residuals or {}).values()]).numpy().tobytes()

    whole = run_workers(3, work).results
    use_small_blocks(monkeypatch)
    outcome = run_workers(3, work)
    assert len(whole) == 3 and outcome.results == whole and not outcome.recorded("retries")


@pytest.mark.parametrize("codec", ["none", "int4:24"])
def test_a_digest_of_blocks_is_the_checksum_of_their_vector(
    codec: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A site or a GPU takes it of the whole vector, and has to vote alike."""
    use_small_blocks(monkeypatch)
    owner, peer = (Coding(codec).of(values_of(worker)) for worker in range(2))
    made, taken = (Digest(owner.values, checks_finite=True) for _ in range(2))
    peer.take(owner.average([owner.values, peer.values], digest=made).payload, taken)
    raw = peer.values.numpy().tobytes()
    words = sum(int.from_bytes(raw[at : at + 8], "little") for at in range(0, len(raw), 8))
    assert made.checksum == taken.checksum == checksum(owner.values) == words % 2**64


@pytest.mark.parametrize("num_ranks", [1, 2])
@pytest.mark.parametrize("num_workers", [2, 3])
def test_the_sender_of_nan_that_no_transport_has_checked_is_left_out(
    num_workers: int, num_ranks: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_small_blocks(monkeypatch)
    send = WorkerContext.send

    def unchecked(
        ctx: WorkerContext, dst: int, tag: Tag, payload: Tensor, traffic: Traffic = PAYLOAD
    ) -> object:
        return send(ctx, dst, tag, payload, CONTROL)

    async def work(ctx: Context, round_: Round) -> Tensor:
        mine = values_of(ctx.worker)
        if ctx.worker == 1:
            mine[::200] = math.nan
        mine = mine if num_ranks == 1 else sharded(groups[0], mine)
        await all_reduce_until_complete(ctx, round_, "x", mine, is_finite=True)
        return gathered(mine)

    monkeypatch.setattr(WorkerContext, "send", unchecked)
    with shard_groups(num_ranks) as groups:
        outcome = run_workers(num_workers, work)
    assert [lost["worker"] for lost in outcome.lost] == [1]
    rest = torch.stack([values_of(worker) for worker in outcome.results])
    torch.testing.assert_close(outcome.results[0], rest.mean(0))


def test_gossip_that_stays_encoded_neither_sends_nor_accepts_nan(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    use_small_blocks(monkeypatch)

    async def work(ctx: WorkerContext, round_: Round) -> None:
        ctx.encoding = Encoding("int4:64")
        values = values_of(0)
        view = PeerView(ctx, "mix", values)
        spoilt = view.payload.clone()
        spoilt[40:42].view(torch.bfloat16).fill_(math.nan)
        for read in (view.accept, view.of_peer):
            with pytest.raises(PayloadCorrupt, match="not finite"):
                read(spoilt)
        values[-1] = math.nan
        with pytest.raises(NonFiniteError, match="mix vector"):
            PeerView(ctx, "mix", values)

    assert run_workers(1, work).results == {0: None}


def test_a_fragment_is_subtracted_slice_by_slice(monkeypatch: pytest.MonkeyPatch) -> None:
    use_small_blocks(monkeypatch)
    flat, given = values_of(0), values_of(1)[:500]
    wanted = torch.cat([flat[7:107], flat[900:1300]]) - given
    assert torch.equal(
        layout.subtract_from_(flat, [slice(7, 107), slice(900, 1300)], given), wanted
    )
