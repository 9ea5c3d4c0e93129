"""The sharing of tensors that are close to the final model, such as a best checkpoint or an EMA.

Members compare each tensor's checksum, and it takes the cheapest way that keeps its quality:

1. Nothing is sent if all have the tensor, or if it equals its *base*: a tensor of the final model.
2. A matrix goes as its difference from the base, in eight bits. The error is about 1 % of that
   difference, and no value leaves the tensor's range, which a loop may have clamped.
3. The rest goes exactly: small tensors, and those that are far from their base or lack one.

What has to travel becomes a mean of some members' vectors, which all members fetch from each other
(`_average_batches`).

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

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from gossamer.comm.checks import checksum
from gossamer.comm.codec.payloads import PLAIN
from gossamer.comm.codec.registry import codec_of
from gossamer.comm.coding import EncodedVector
from gossamer.comm.context import Context
from gossamer.comm.shown import non_finite
from gossamer.comm.transfers import announced
from gossamer.core.tensors.host_memory import returned_memory
from gossamer.core.tensors.values import is_finite
from gossamer.errors import PayloadCorrupt
from gossamer.runtime.ending.final_group import FinalGroup, Place
from gossamer.training.layout import blocks_of, concatenated, new_like
from gossamer.training.sharding import gathered

_STAGES = 6
_MEAN = 0  # the number of an owner's payload; those of a source's chunks follow
DIFFERENCE_CODEC = "int8"
FEW_VALUES = 1 << 16  # take no time on any link, and so are not rounded
_CHECKSUMS = 2**40 - 87  # a prime, small enough for `FinalGroup.gather`
_ABSENT = -1  # in place of a checksum
_VOTE_VALUES = 1 << 23  # take about as long to share as a batch's votes
_DISTANCE_MAX = 2.0  # from the base, as a multiple of a tensor's norm
_CHANCE_ZEROS = 1e-3  # a larger share of a tensor's values is zero on purpose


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


async def _average_batches(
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


@dataclass(frozen=True, eq=False)
class FinalTensor:
    """One member's side of a tensor to share. Its tensors may be sharded, or on any device.

    Args:
        dtype: a floating-point type, in which it is averaged.
        own: this member's values; only one that is no source may lack them.
        take: is given the result as a vector, unless that equals `own` at all members.
        base: returns the final model's values.
    """

    shape: tuple[int, ...]
    dtype: torch.dtype
    own: Tensor | None
    take: Callable[[Tensor], object]
    base: Callable[[], Tensor] | None = None
    is_buffer: bool = False

    def is_spoilt(self, values: Tensor) -> bool:
        """Return whether weights have a NaN. An EMA may include infinite attention masks."""
        if self.is_buffer or is_finite(values):  # which is much faster to check
            return False
        return bool(values.isnan().any())

    @property
    def numel(self) -> int:
        return math.prod(self.shape)

    def own_checksum(self) -> int:
        """Return the checksum of `read_own`, taken where the values are if that is possible."""
        if self.own is None:
            return _ABSENT
        is_as_read = self.own.dtype == self.dtype
        return _checksum_of(self.own.reshape(-1) if is_as_read else self.read_own())

    def read_own(self) -> Tensor:
        """Return `own` as a vector in host memory."""
        assert self.own is not None
        return gathered(self.own).reshape(-1).to("cpu", self.dtype)

    def read_base(self) -> Tensor:
        """Return `base` as a vector in host memory."""
        assert self.base is not None
        return gathered(self.base()).reshape(-1).to("cpu", self.dtype)

    def write(self, values: Tensor) -> None:
        """Check the result that peers have sent, and `take` it."""
        if self.is_spoilt(values):
            raise PayloadCorrupt("a peer has sent weights that are not finite")
        self.take(values)


class _Marks(NamedTuple):
    """A member's checksums of a tensor. Only a source has `own`, and a range if it `may_round`."""

    base: float = _ABSENT
    own: float = _ABSENT
    may_round: float = False
    lowest: float = 0.0
    highest: float = 0.0


async def share_tensors(
    group: FinalGroup, tensors: Sequence[FinalTensor], shares: Mapping[int, float], name: str
) -> None:
    """Give all members the same bits for the weighted mean of some members' tensors.

    Raises `MemberLost`, after which the results so far are invalid.

    Args:
        shares: the weight of each source; their sum is 1.
        name: of the tensors for the user, such as "EMA".
    """
    ctx = group.ctx
    differing = await _differing(group, [tensor for tensor in tensors if tensor.numel])
    if not differing:
        return
    batches = [_Batch(ctx, some, shares, name) for some in _batches(ctx, differing)]
    await _average_batches(group, batches, shares, f"sharing the {name}")


async def _differing(group: FinalGroup, tensors: Sequence[FinalTensor]) -> list[FinalTensor]:
    """Return the tensors that not all members have; only their bases need be read from disk."""
    rows = await group.gather([await group.ctx.compute(each.own_checksum) for each in tensors])
    by_tensor = zip(tensors, *rows.values(), strict=True)
    return [tensor for tensor, *checksums in by_tensor if len(set(map(round, checksums))) > 1]


def _batches(ctx: Context, tensors: Sequence[FinalTensor]) -> Iterator[list[FinalTensor]]:
    """Yield the tensors in batches.

    Each batch costs votes, and the work on the first and the last overlaps with nothing. A square
    root makes the sum of both least.
    """
    total = sum(tensor.numel for tensor in tensors)
    values_max = math.sqrt(total * _VOTE_VALUES / ctx.rules.size_scale)
    batch: list[FinalTensor] = []
    num_values = 0
    for tensor in tensors:
        if batch and num_values + tensor.numel > values_max:
            yield batch
            batch = []
            num_values = 0
        batch.append(tensor)
        num_values += tensor.numel
    yield batch


class _Batch:
    """Chooses the way in which each of some tensors travels; see `Batch`."""

    def __init__(
        self, ctx: Context, tensors: Sequence[FinalTensor], shares: Mapping[int, float], name: str
    ) -> None:
        self._ctx = ctx
        self._tensors = tensors
        self._sources = list(shares)
        self._name = name
        self._is_small = sum(tensor.numel for tensor in tensors) <= FEW_VALUES
        self._differences: dict[FinalTensor, Tensor] = {}  # kept, to save a second reading

    def expected_bytes(self) -> int:
        return sum(each.numel * (1 if each.base else each.dtype.itemsize) for each in self._tensors)

    def describe(self) -> list[float]:
        return [number for tensor in self._tensors for number in self._marks_of(tensor)]

    def _marks_of(self, tensor: FinalTensor) -> _Marks:
        if tensor.base is None:
            return _Marks()
        base = tensor.read_base()
        if self._ctx.worker not in self._sources:
            return _Marks(_checksum_of(base))
        own = tensor.read_own()
        marks = _Marks(_checksum_of(base), _checksum_of(own))
        is_small_vector = len(tensor.shape) < 2 and tensor.numel <= FEW_VALUES
        if self._is_small or is_small_vector:
            return marks
        difference = _difference_to_round(own, base)
        if difference is None:
            return marks
        self._differences[tensor] = difference
        lowest, highest = own.aminmax()
        return marks._replace(may_round=True, lowest=float(lowest), highest=float(highest))

    def vectors(self, rows: Mapping[int, Sequence[float]]) -> list[Vector]:
        """Return the tensors that have to travel, and take those that equal their base."""
        width = len(_Marks._fields)
        vectors = []
        for index, tensor in enumerate(self._tensors):
            span = slice(index * width, (index + 1) * width)
            of_sources = [_Marks(*rows[source][span]) for source in self._sources]
            bases = {round(_Marks(*row[span]).base) for row in rows.values()}
            has_base = len(bases) == 1 and _ABSENT not in bases
            if has_base and bases == {round(marks.own) for marks in of_sources}:
                self._differences.pop(tensor, None)
                tensor.take(tensor.read_base())
            elif has_base and all(marks.may_round for marks in of_sources):
                vectors.append(self._rounded(tensor, of_sources))
            else:
                self._differences.pop(tensor, None)
                vectors.append(self._exact(tensor))
        return vectors

    def _rounded(self, tensor: FinalTensor, of_sources: Sequence[_Marks]) -> Vector:
        lowest = min(marks.lowest for marks in of_sources)
        highest = max(marks.highest for marks in of_sources)

        def take(values: Tensor) -> None:
            for block, base in blocks_of(values, tensor.read_base()):
                block.add_(base).clamp_(lowest, highest)
            tensor.write(values)

        read = partial(self._differences.pop, tensor)
        return Vector(tensor.numel, tensor.dtype, DIFFERENCE_CODEC, read, take)

    def _exact(self, tensor: FinalTensor) -> Vector:
        def read() -> Tensor:
            values = tensor.read_own()
            if tensor.is_spoilt(values):
                raise non_finite(self._ctx, self._name)
            return values

        return Vector(tensor.numel, tensor.dtype, PLAIN, read, tensor.write)


def _checksum_of(values: Tensor) -> int:
    return checksum(values) % _CHECKSUMS


def _difference_to_round(own: Tensor, base: Tensor) -> Tensor | None:
    """Return `own - base`; None if one has diverged, or rounding would fill in pruned weights."""
    difference = new_like(own)
    squared_distance = 0.0
    squared_norm = 0.0
    lost_zeros = 0
    for own_block, base_block, block in blocks_of(own, base, difference):
        squares = torch.square(own_block, out=block)
        squared_norm += float(squares.sum())
        if squares.min() == 0:  # comparisons are slow, and most blocks have no zero
            lost_zeros += int(torch.count_nonzero((own_block == 0) & (base_block != 0)))
        torch.sub(own_block, base_block, out=block)
        squared_distance += float(block.dot(block))
    is_near = squared_distance < _DISTANCE_MAX**2 * squared_norm
    return difference if is_near and lost_zeros <= _CHANCE_ZEROS * len(own) else None
