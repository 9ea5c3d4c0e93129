"""The fetch of weights that do not change meanwhile, in pieces: a run's first, or its last ones.

A peer passes the pieces to `fetch.serve`, and the other process calls `fetch_pieces`.
Sites that load the same pretrained model often differ only in a new head, or in the rows of added
tokens. So they compare the digests of their `tensor_pieces`, and then those of the `blocks_in` each
piece that differs. Any vector may be sharded.
"""

from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from typing import NamedTuple

from torch import Tensor

from gossamer.comm.checks import checksum
from gossamer.comm.transfers import announced
from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.messages import Weights
from gossamer.errors import PayloadCorrupt
from gossamer.training.layout import ParameterLayout, length_of, merge, scatter
from gossamer.training.sharding.crc import crc32

PIECE_VALUES = 1 << 24  # bounds the memory of a transfer

_GROUPS_MAX = 1024  # of tensors; a receiver keeps a bounded number of parts for each sender
_BLOCKS_MAX = 64  # in a piece; each digest costs a sharded site a round trip to its ranks
_BLOCK_VALUES_MIN = 1024  # so that the digests are under a hundredth of the values' bytes
_BATCH_PIECES = 16  # are asked for at once, as each request costs a round trip
_BATCH_BYTES = 8 << 20  # within any receiver's room for unread messages


class WantedPiece(NamedTuple):
    """A piece to fetch: its `part` in a request, and the slices of a vector that it fills.

    Args:
        check: a span of the vector, and the digest that this must have afterwards.
    """

    part: int
    vector: Tensor
    slices: Sequence[slice]
    check: tuple[slice, str] | None = None

    @property
    def num_bytes(self) -> int:
        """The size of its values."""
        return length_of(self.slices) * self.vector.dtype.itemsize

    def put(self, weights: Weights) -> None:
        """Write a peer's answer to the vector. Raises `PayloadCorrupt`."""
        peer = f"peer {weights.sender}"
        form = (length_of(self.slices),), self.vector.dtype
        if (weights.payload.shape, weights.payload.dtype) != form:
            raise PayloadCorrupt(f"{peer} has sent no weights that fit this model")
        scatter(self.vector, self.slices, weights.payload)
        if self.check is not None:
            span, digest = self.check
            if digest_of(self.vector[span]) != digest:
                raise PayloadCorrupt(f"{peer} has sent other weights than its digests describe")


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
    ctx: LetterContext,
    fetch: Callable[[int], Awaitable[Weights]],
    wanted: Sequence[WantedPiece],
    purpose: str,
    remedy: str = "",
) -> None:
    """Fetch pieces into their vectors. Raises `PayloadCorrupt`, and the errors of `fetch`.

    Args:
        fetch: returns the part of this number, from whichever peer; see `fetch.Fetcher`.
        purpose, remedy: see `announced`.
    """

    async def take(piece: WantedPiece) -> None:
        await ctx.compute(piece.put, await fetch(piece.part))
        transfer.advance(piece.num_bytes)

    num_bytes = sum(piece.num_bytes for piece in wanted)
    with announced(ctx, purpose, num_bytes, remedy=remedy) as transfer:
        for batch in _batches(wanted):
            async with ctx.task_group() as tasks:
                for piece in batch:
                    tasks.start(take(piece))


def _batches(pieces: Sequence[WantedPiece]) -> Iterator[list[WantedPiece]]:
    batch: list[WantedPiece] = []
    for piece in pieces:
        num_bytes = piece.num_bytes + sum(earlier.num_bytes for earlier in batch)
        is_full = len(batch) == _BATCH_PIECES or num_bytes > _BATCH_BYTES
        if batch and is_full:
            yield batch
            batch = []
        batch.append(piece)
    if batch:
        yield batch
