"""A fetch of only those blocks in which a process's weights differ from a peer's.

Sites that load the same pretrained model often differ only in a new head, or in the rows of added
tokens. So they compare the `digests_of` their `tensor_pieces`, and then those of the `blocks_in`
each piece that differs. The peer passes these blocks to `fetch.serve`, and the other
process calls `fetch_pieces`. Any vector may be sharded.
"""

from collections.abc import Collection, Iterator, Sequence
from typing import NamedTuple

from torch import Tensor

from gossamer.comm.checks import checksum
from gossamer.comm.transfers import announced
from gossamer.errors import PayloadCorrupt
from gossamer.sharding.crc import crc32
from gossamer.training.layout import ParameterLayout, length_of, merge
from gossamer.transfer.fetch import Fetcher, put_weights

PIECE_VALUES = 1 << 24  # bounds the memory of a transfer
SEED_REMEDY = (
    "the sites have built different weights; to avoid this wait, set the same seed at all of them "
    "before building the model, as with torch.manual_seed(0)"
)

_GROUPS_MAX = 1024  # of tensors; a receiver keeps a bounded number of parts for each sender
_BLOCKS_MAX = 64  # in a piece; each digest costs a sharded site a round trip to its ranks
_BLOCK_VALUES_MIN = 1024  # so that the digests are under a hundredth of the values' bytes
_BATCH_PIECES = 16  # are asked for at once, as each request costs a round trip
_BATCH_BYTES = 8 << 20  # within any receiver's room for unread messages


class WantedPiece(NamedTuple):
    """A piece to fetch: its `part` in a request, its place in the vector, and its digest.

    Only the slices in `blocks` travel.
    """

    part: int
    span: slice
    digest: str
    blocks: tuple[slice, ...]

    @property
    def numel(self) -> int:
        """The number of its values that travel."""
        return length_of(self.blocks)


def tensor_pieces(layout: ParameterLayout) -> list[slice]:
    """Return a slice for each tensor; large ones are cut, and of very many, neighbours joined."""
    group_size = max(1, -(-len(layout.slots) // _GROUPS_MAX))
    pieces = []
    for first in range(0, len(layout.slots), group_size):
        group = layout.slots[first : first + group_size]
        end = group[-1].end
        starts = range(group[0].offset, end, PIECE_VALUES)
        pieces += [slice(start, min(start + PIECE_VALUES, end)) for start in starts]
    return pieces


def blocks_in(piece: slice) -> list[slice]:
    """Return the slices in which a piece that differs is compared."""
    size = max(_BLOCK_VALUES_MIN, -(-length_of([piece]) // _BLOCKS_MAX))
    starts = range(piece.start, piece.stop, size)
    return [slice(start, min(start + size, piece.stop)) for start in starts]


def chosen_blocks(piece: slice, indices: Collection[int]) -> tuple[slice, ...]:
    """Return some of the `blocks_in` a piece, with neighbours joined."""
    return merge(block for index, block in enumerate(blocks_in(piece)) if index in indices)


def digest_of(values: Tensor) -> str:
    """Return a digest of checksums, which a site's ranks compute on their own ranges."""
    if values.is_meta:
        return ""
    return f"{crc32(values):08x}{checksum(values):016x}"


def digests_of(vector: Tensor, pieces: Sequence[slice]) -> list[str]:
    """Return the digest of each piece of a vector."""
    return [digest_of(vector[span]) for span in pieces]


def differing(own: Sequence[str], theirs: Sequence[str]) -> list[int]:
    """Return the indices of the digests that differ. Raises `PayloadCorrupt` for another number."""
    if len(theirs) != len(own):
        raise PayloadCorrupt(f"a peer has {len(theirs)} digests of its weights, not {len(own)}")
    return [index for index, digest in enumerate(own) if digest != theirs[index]]


async def fetch_pieces(
    fetcher: Fetcher, peer: int, vector: Tensor, wanted: Sequence[WantedPiece]
) -> None:
    """Fetch pieces of the run's first weights into a vector.

    Raises `PayloadCorrupt` if one has not its digest, and the errors of `Fetcher`.
    """
    ctx = fetcher.ctx

    async def fetch(piece: WantedPiece) -> None:
        weights = await fetcher.fetch(peer, piece.part)
        await ctx.compute(put_weights, vector, piece.blocks, weights)
        if await ctx.compute(digests_of, vector, [piece.span]) != [piece.digest]:
            raise PayloadCorrupt(f"peer {peer} has sent other weights than its digests describe")

    def bytes_of(pieces: Sequence[WantedPiece]) -> int:
        return sum(piece.numel for piece in pieces) * vector.dtype.itemsize

    purpose = "fetching the run's first weights"
    with announced(ctx, purpose, bytes_of(wanted), remedy=SEED_REMEDY) as transfer:
        for batch in _batches(wanted, _BATCH_BYTES // vector.dtype.itemsize):
            async with ctx.task_group() as tasks:
                for piece in batch:
                    tasks.start(fetch(piece))
            transfer.advance(bytes_of(batch))


def _batches(pieces: Sequence[WantedPiece], values_max: int) -> Iterator[list[WantedPiece]]:
    batch: list[WantedPiece] = []
    for piece in pieces:
        num_values = piece.numel + sum(earlier.numel for earlier in batch)
        is_full = len(batch) == _BATCH_PIECES or num_values > values_max
        if batch and is_full:
            yield batch
            batch = []
        batch.append(piece)
    if batch:
        yield batch
