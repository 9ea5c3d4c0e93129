"""The mean of some members' vectors, which all members fetch from each other (`fetch`).

Each vector is cut into chunks. A chunk's *owner* fetches it from the *sources*, and the others
fetch the mean from the owner. So no link carries a vector more than twice, or once if there is one
source, however many members there are. All decode the same payloads, and get the same bits.

Vectors go in batches through a pipeline, so that arithmetic, disks and links work at the same time.
Between two votes of the members, each of six batches is in another stage:

1. All describe the batch, and so agree on what has to travel.
2. The sources encode it.
3. The owners fetch their chunks.
4. The owners take the means.
5. All fetch the means.
6. All decode them.
"""

from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from gossamer.comm.codec.payloads import PLAIN
from gossamer.comm.codec.registry import codec_of
from gossamer.comm.coding import EncodedVector
from gossamer.comm.transfers import announced
from gossamer.core.tensors.host_memory import returned_memory
from gossamer.errors import PayloadCorrupt
from gossamer.runtime.transfer.final_group import FinalGroup, Place
from gossamer.training.layout import concatenated

_STAGES = 6
_MEAN = 0  # the number of an owner's payload; those of a source's chunks follow


class Vector(NamedTuple):
    """A vector to average, in host memory. Sources `read` their own, and all `take` the mean."""

    numel: int
    dtype: torch.dtype
    codec: str
    read: Callable[[], Tensor]
    take: Callable[[Tensor], None]

    def num_bytes(self, numel: int) -> int:
        """Return the size of a payload with so many of its values."""
        if self.codec == PLAIN:
            return numel * self.dtype.itemsize
        return codec_of(self.codec).num_bytes(numel)


class Batch(Protocol):
    """Tensors that travel together."""

    def expected_bytes(self) -> int:
        """Return an estimate of the size of its encoded vectors."""

    def describe(self) -> list[float]:
        """Return this member's row for `vectors`; all rows have one length."""

    def vectors(self, rows: Mapping[int, Sequence[float]]) -> list[Vector]:
        """Return the vectors that have to travel, given each member's row."""


async def average_batches(
    group: FinalGroup, batches: Sequence[Batch], shares: Mapping[int, float], purpose: str
) -> None:
    """Give all members the weighted means of the sources' vectors. Raises `MemberLost`.

    Args:
        shares: the weight of each source; their sum is 1.
        purpose: see `announced`.
    """
    means = [_Mean(group, batch, shares) for batch in batches]
    with announced(group.ctx, purpose, sum(mean.left_bytes for mean in means)) as transfer:
        for newest in range(len(means) + _STAGES - 1):
            indices = range(newest, newest - _STAGES, -1)
            stages = [[means[index]] if 0 <= index < len(means) else [] for index in indices]
            transfer.advance(await _advance(group, stages))
            transfer.expect(sum(mean.left_bytes for mean in means))


async def _advance(group: FinalGroup, stages: Sequence[Sequence[_Mean]]) -> int:
    """Do each stage for its batch, if it has one; return the bytes on this member's link."""
    describing, encoding, collecting, averaging, spreading, decoding = stages
    work = [  # the oldest first, as they free memory
        *(mean.decode for mean in decoding),
        *(mean.average for mean in averaging),
        *(mean.encode for mean in encoding),
        *(mean.describe for mean in describing),
    ]
    travelling = [mean for mean in (*collecting, *spreading) if mean.travels]
    moved_bytes = 0
    if travelling:
        offered = {number: each for mean in travelling for number, each in mean.offered.items()}
        wanted = [place for mean in travelling for place in mean.wanted]
        fetched = await group.exchange(offered, wanted, meanwhile=work)
        for mean in travelling:
            moved_bytes += mean.receive(fetched)
    else:
        for step in work:
            await group.ctx.compute(step)
    for mean in describing:
        mean.rows = await group.gather(mean.row)
    return moved_bytes


class _Mean:
    """One member's work on a batch. A payload has the same chunk of each of the batch's vectors.

    Attributes:
        travels: whether any member fetches some of it in its next stage.
        offered, wanted: for `FinalGroup.exchange`, in that stage.
        left_bytes: that this member's link has yet to carry.
    """

    def __init__(self, group: FinalGroup, batch: Batch, shares: Mapping[int, float]) -> None:
        self._worker = group.ctx.worker
        self._batch = batch
        self._shares = shares
        self._sole_source = min(shares) if len(shares) == 1 else None
        self._owners = [worker for worker in group.members if worker != self._sole_source]
        self._vectors: list[Vector] = []
        self._payloads: list[Tensor] = []
        self.row: list[float] = []
        self.rows: dict[int, list[float]] = {}
        self.travels = False
        self.offered: dict[int, Tensor] = {}
        self.wanted: list[Place] = []
        self.left_bytes = self._on_link(batch.expected_bytes())

    def describe(self) -> None:
        self.row = self._batch.describe()

    def encode(self) -> None:
        vectors = self._batch.vectors(self.rows)
        self.left_bytes = self._on_link(sum(each.num_bytes(each.numel) for each in vectors))
        if not vectors:
            return
        self._vectors = vectors
        self._owners = self._owners[: max(each.numel for each in vectors)]  # no payload is empty
        self.travels = True
        if self._worker in self._shares:
            by_vector = [self._encoded_chunks(vector) for vector in vectors]
            self._payloads = [concatenated(parts) for parts in zip(*by_vector, strict=True)]
            self.offered = dict(enumerate(self._payloads, _MEAN + 1))
        if self._worker in self._owners:
            number = _MEAN + 1 + self._owners.index(self._worker)
            self.wanted = [Place(source, number) for source in self._shares]

    def receive(self, fetched: Mapping[Place, Tensor]) -> int:
        """Take the `wanted` payloads, and return the bytes that this member's link has carried."""
        if self._worker == self._sole_source:  # the owners pass its payloads on as they are
            moved = list(self.offered.values())
        else:
            self._payloads = [fetched[place] for place in self.wanted]
            moved = [fetched[place] for place in self.wanted if place.member != self._worker]
        self.offered = {}
        self.wanted = []
        moved_bytes = sum(map(len, moved))
        self.left_bytes = max(0, self.left_bytes - moved_bytes)
        return moved_bytes

    def average(self) -> None:
        if not self._vectors:
            return
        if self._worker in self._owners:
            self.offered = {_MEAN: self._own_mean()}
        if self._worker != self._sole_source:
            self.wanted = [Place(owner, _MEAN) for owner in self._owners]

    def decode(self) -> None:
        by_owner = [self._parts(payload, index) for index, payload in enumerate(self._payloads)]
        self._payloads = []
        for vector, *parts in zip(self._vectors, *by_owner, strict=True):
            values = _new_vector(vector.numel, vector.dtype)
            for chunk, part in zip(self._chunks(values), parts, strict=True):
                _decode(vector.codec, chunk, part)
            vector.take(values)

    def _on_link(self, num_bytes: int) -> float:
        """Return the bytes on this member's link, for vectors of this encoded size."""
        if self._sole_source is not None:
            return num_bytes
        num_chunks = len(self._shares.keys() - {self._worker}) + len(self._owners) - 1
        return num_bytes * num_chunks / len(self._owners)

    def _chunks(self, values: Tensor) -> Sequence[Tensor]:
        return values.tensor_split(len(self._owners))

    def _chunk_length(self, vector: Vector, index: int) -> int:
        return len(range(index, vector.numel, len(self._owners)))  # as `tensor_split` cuts

    def _encoded_chunks(self, vector: Vector) -> list[Tensor]:
        return [_encode(vector.codec, chunk) for chunk in self._chunks(vector.read())]

    def _parts(self, payload: Tensor, index: int) -> Sequence[Tensor]:
        """Cut the payload of the chunks with this index by vector. Raises `PayloadCorrupt`."""
        sizes = [vector.num_bytes(self._chunk_length(vector, index)) for vector in self._vectors]
        if payload.shape != (sum(sizes),):
            raise PayloadCorrupt("a peer has sent no weights that fit this model")
        return torch.split(payload, sizes)

    def _own_mean(self) -> Tensor:
        """Return the payload of the mean of the sources' chunks that this member owns."""
        if self._sole_source is not None:
            return self._payloads[0]
        index = self._owners.index(self._worker)
        by_source = [self._parts(payload, index) for payload in self._payloads]
        means = []
        for vector, *parts in zip(self._vectors, *by_source, strict=True):
            scratch = _new_vector(self._chunk_length(vector, index), vector.dtype)
            # Double precision keeps exact values that are equal as they are.
            dtype = torch.float64 if vector.codec == PLAIN else torch.float32
            mean = _new_vector(len(scratch), dtype).zero_()
            for part, share in zip(parts, self._shares.values(), strict=True):
                mean.add_(_decode(vector.codec, scratch, part), alpha=share)
            means.append(_encode(vector.codec, mean.to(vector.dtype)))
        return concatenated(means)


def _new_vector(numel: int, dtype: torch.dtype) -> Tensor:
    return returned_memory(numel * dtype.itemsize).view(dtype)


def _coded(codec: str, chunk: Tensor) -> EncodedVector:
    """Return a chunk with its codec. Exact values go as bytes too, as masks may be infinite."""
    return EncodedVector(chunk, chunk, None, ((len(chunk), codec),))


def _encode(codec: str, chunk: Tensor) -> Tensor:
    return _coded(codec, chunk).encode(chunk)


def _decode(codec: str, into: Tensor, payload: Tensor) -> Tensor:
    """Write the values of a peer's payload, and return them. Raises `PayloadCorrupt`."""
    return _coded(codec, into).decode(payload, into)
