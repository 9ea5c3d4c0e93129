"""The bytes that eight sharded ranks send each other in a partial merge, and their loads.

    python benchmarks/tile_traffic.py

Only shapes are computed, without masks. A load is the busiest rank's values over an equal share,
summed over the fragments, which the ranks do one by one.
"""

import torch
from torch import nn

from gossamer.comm.codec.partial.formats import PartialCodec, PartialFormat
from gossamer.comm.mixing.fragments import count_for_size, equal_fragments
from gossamer.decoupled.vectors.partial_merge import tiles_in
from gossamer.decoupled.vectors.tile_batches import owners_of
from gossamer.training.layout import ParameterLayout
from gossamer.training.sharding import Placement

RANKS = 8
FORM = PartialFormat(rank=32, num_slices=40)
Shapes = list[tuple[int, int]]


def attention(width: int, queries: int, keys: int) -> Shapes:
    return [(queries, width), (keys, width), (keys, width), (width, queries)]


def mlp(width: int, hidden: int) -> Shapes:
    return [(hidden, width), (hidden, width), (width, hidden)]


MODELS = {
    "Qwen2.5-0.5B": [(151_936, 896)] + (attention(896, 896, 128) + mlp(896, 4864)) * 24,
    "Llama 3 8B": [(128_256, 4096)] * 2 + (attention(4096, 4096, 1024) + mlp(4096, 14_336)) * 32,
    "four layers of 128 experts": (attention(2048, 4096, 512) + mlp(2048, 768) * 128) * 4,
}


def describe(shapes: Shapes) -> str:
    tensors = (torch.empty(shape, device="meta") for shape in shapes)
    layout = ParameterLayout.of(nn.ParameterList(tensors))
    num_bytes = encoded = decoded = 0
    for part in equal_fragments(layout, count_for_size(layout.numel)):
        held = Placement.joined(
            Placement.by_rows(shape, RANKS).within(start, stop)
            for *shape, start, stop in part.sections
        )
        tiles = tiles_in(part)
        owned = Placement.of([tile.numel for tile in tiles], owners_of(tiles, held, RANKS))
        lengths, senders, receivers = held.pieces(owned)
        num_bytes += torch.bfloat16.itemsize * int(lengths[senders != receivers].sum())
        # The answer is gathered; then it and the update go to all other ranks.
        num_bytes += (2 * RANKS - 1) * PartialCodec(tiles, FORM).num_bytes
        encoded += max(map(owned.local_numel, range(RANKS)))
        decoded += max(map(held.local_numel, range(RANKS)))
    share = layout.numel / RANKS
    loads = f"{encoded / share:.2f} to encode, {decoded / share:.2f} to decode"
    return f"{num_bytes / layout.numel:.2f} bytes a value; a load of {loads}"


def main() -> None:
    for name, shapes in MODELS.items():
        print(f"{name}: {describe(shapes)}")


if __name__ == "__main__":
    main()
