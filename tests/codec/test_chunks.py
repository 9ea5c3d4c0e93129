"""SparseLoCo's messages: what they keep, whatever the blocks and ranks are, and what is refused."""

import pytest
import torch
from torch import Tensor, nn

from gossamer.comm.codec import chunks
from gossamer.comm.codec.chunks import ChunkFormat
from gossamer.errors import EncodingError
from gossamer.training.layout import ParameterLayout
from gossamer.training.sharding import gathered
from harnesses.shard_groups import shard_groups, sharded


def layout_of(*shapes: tuple[int, ...]) -> ParameterLayout:
    return ParameterLayout.of(nn.ParameterList(torch.zeros(shape) for shape in shapes))


MIXED = layout_of((192, 70), (6, 5, 3, 3), (2, 32, 64), (0, 4), (67,), (), (640,))
VECTOR = torch.randn(MIXED.numel, generator=torch.Generator().manual_seed(0))


def decoded(form: ChunkFormat, payload: Tensor, numel: int) -> Tensor:
    vector = torch.zeros(numel)
    form.check(payload)
    form.subtract(vector, payload)
    return -vector


def test_each_chunk_keeps_its_share_and_at_least_one_value() -> None:
    form = ChunkFormat(MIXED, 128, quantizes=False)
    kept = decoded(form, form.encode(VECTOR), MIXED.numel)
    counts = [int(view.count_nonzero()) for view in MIXED.views(kept).values()]
    # Chunks: 6 of 64 x 35, 6 x 45, 64 x 64, none, 67 single values, one, 10 runs of 64.
    assert counts == [6 * 70, 8, 128, 0, 67, 1, 10 * 2]
    assert torch.equal(kept[kept != 0], VECTOR[kept != 0])
    assert form.norm(form.encode(VECTOR)) == pytest.approx(float(kept.norm()))


def test_of_equal_magnitudes_the_first_are_kept() -> None:
    form = ChunkFormat(layout_of((128,)), 192, quantizes=False)
    vector = torch.cat([torch.ones(64), torch.arange(64.0)])
    vector[[1, 40]] = torch.tensor([-1.0, 2.0])
    kept = decoded(form, form.encode(vector), 128)
    assert kept.nonzero().view(-1).tolist() == [0, 1, 40, 125, 126, 127]


@pytest.mark.parametrize("quantizes", [True, False])
def test_a_tensor_of_zeros_does_not_count_as_sent(quantizes: bool) -> None:
    form = ChunkFormat(MIXED, 4096, quantizes=quantizes)
    payloads = [form.encode(VECTOR), form.encode(0 * VECTOR)]
    point = torch.zeros(MIXED.numel)
    form.subtract_mean(point, payloads, weights=[1, 1], factors=[1, 1], over_senders=True)
    assert torch.equal(-point, decoded(form, payloads[0], MIXED.numel))


@pytest.mark.parametrize("quantizes", [True, False])
def test_small_blocks_of_a_sharded_vector_give_the_same_bits(
    quantizes: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    def results(vector: Tensor) -> tuple[Tensor, Tensor]:
        form = ChunkFormat(MIXED, 100, quantizes=quantizes)
        payloads = [form.encode(vector), form.encode(VECTOR.flip(0))]
        form.subtract(vector, payloads[0])
        form.subtract_mean(vector, payloads, weights=[1, 2], factors=[1, 3], over_senders=True)
        return payloads[0], gathered(vector)

    whole = results(VECTOR.clone())
    monkeypatch.setattr(chunks, "_BLOCK_VALUES", 500)
    with shard_groups(3) as groups:
        in_parts = results(sharded(groups[0], VECTOR, [5000, 77]))
    assert all(map(torch.equal, whole, in_parts, strict=True))


@pytest.mark.parametrize(
    ("place", "byte", "message"),
    [
        (slice(0, 4), 255, "not finite"),
        (slice(16, 18), 7, "not ascending"),
        (slice(17, 18), 64, "outside their chunks"),
        (slice(18, 19), 0x10, "outside their chunks"),
    ],
)
def test_a_malformed_message_is_refused(place: slice, byte: int, message: str) -> None:
    """It has a table of 16 bytes, 2 + 1 bytes of indices, and a byte of codes."""
    form = ChunkFormat(layout_of((64,)), 128)
    payload = form.encode(VECTOR[:64])
    form.check(payload)
    for other in (payload[1:], payload.float(), payload[None]):
        with pytest.raises(EncodingError, match="has 20 bytes here"):
            form.check(other)
    payload[place] = byte
    with pytest.raises(EncodingError, match=message):
        form.check(payload)
