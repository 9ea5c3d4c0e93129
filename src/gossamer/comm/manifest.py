"""The manifest of a state transfer: the tensors that a joiner gets, their formats and messages.

Values that differ between workers are sent with fewer bits. Values that all workers hold alike are
sent as they are, unless the method rounds them on all workers afterwards (`comm.outer_step`).

The ranks of a site encode and decode their own ranges. A payload has the same bytes with any number
of ranks.
"""

import itertools
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Any, Literal, get_args

import torch
from torch import Tensor

from gossamer.comm.codec.logarithm import largest_size, log_bytes, log_decoded, log_encoded
from gossamer.comm.traffic import CONTROL, PAYLOAD, Traffic
from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.values import is_finite
from gossamer.errors import EncodingError
from gossamer.training.devices import to_host
from gossamer.training.layout import blocks_of
from gossamer.training.sharding import (
    LocalShard,
    Placement,
    ShardedTensor,
    ShardGroup,
    call,
    gathered,
    on_ranks,
    placed,
)

PART_VALUES = 1 << 22
"""The most values in one message, and so the most that is held in addition to the state."""

Writing = Literal["exact", "fp24", "bf16", "log8", "zero"]
"""The form in which values are sent.

As they are; fp32 rounded to three bytes or two; in one byte (see `comm.codec.logarithm`); or not at
all, so that the joiner begins with zeros.
"""

RUNNING_MEANS = frozenset(
    {"exp_avg", "exp_avg_sq", "max_exp_avg_sq", "exp_inf", "momentum_buffer", "square_avg"}
)
"""Names that PyTorch's optimizers give to tensors that may be rounded. Others may be weights."""

_TYPES = {
    str(dtype).removeprefix("torch."): dtype
    for dtype in (
        torch.float64,
        torch.float32,
        torch.float16,
        torch.bfloat16,
        torch.int64,
        torch.int32,
        torch.int16,
        torch.int8,
        torch.uint8,
        torch.bool,
    )
}


def is_sendable(dtype: torch.dtype) -> bool:
    """Return whether a state may have tensors of this type."""
    return dtype in _TYPES.values()


@dataclass(frozen=True, slots=True)
class Item:
    """One tensor of a state."""

    name: str
    shape: tuple[int, ...]
    dtype: torch.dtype
    writing: Writing = "exact"

    @classmethod
    def of(cls, name: str, tensor: Tensor, rounded: Mapping[str, Writing]) -> Item:
        """Describe a tensor.

        Args:
            rounded: writings by patterns of names; the first that matches counts.
        """
        wanted = next((how for pattern, how in rounded.items() if fnmatchcase(name, pattern)), None)
        is_mean = not name.startswith("moments.") or name.rpartition(".")[2] in RUNNING_MEANS
        is_wide = tensor.is_floating_point() and tensor.element_size() > 2
        writing = wanted if wanted and is_mean and is_wide and tensor.dim() else "exact"
        return cls(name, tuple(tensor.shape), tensor.dtype, writing)

    @classmethod
    def from_json(cls, given: Mapping[str, Any]) -> Item:
        """Return what `to_json` described. Raises `KeyError`, `TypeError` or `ValueError`."""
        name = given["name"]
        shape = tuple(given["shape"])
        writing = given["writing"]
        is_shape = all(type(size) is int and size >= 0 for size in shape)
        if not isinstance(name, str) or not is_shape or writing not in get_args(Writing):
            raise ValueError(f"{name!r} of shape {shape}, written as {writing!r}, is not a tensor")
        return cls(name, shape, _TYPES[given["type"]], writing)

    def to_json(self) -> dict[str, Any]:
        """Return the tensor's description as JSON."""
        kind = str(self.dtype).removeprefix("torch.")
        return {
            "name": self.name,
            "shape": list(self.shape),
            "type": kind,
            "writing": self.writing,
        }

    @property
    def numel(self) -> int:
        """Number of values in the tensor."""
        return math.prod(self.shape)

    def traffic(self, num_parameters: int) -> Traffic:
        """Return the tensor's class of traffic: `PAYLOAD` if it grows with the model.

        That includes the optimizer state of a part of the model. All other tensors are `CONTROL`.
        """
        is_moment = self.name.startswith("moments.") and self.dtype.is_floating_point
        return PAYLOAD if self.numel >= num_parameters or (is_moment and self.shape) else CONTROL


@dataclass(frozen=True, slots=True)
class Part:
    """Slices of tensors that are sent in one message, one behind the other.

    Args:
        slices: name, start and end in the tensor's values, in order.
        dtype: the number type of these tensors.
        writing: the format in which they are sent.
        traffic: the message's class of traffic.
    """

    slices: tuple[tuple[str, int, int], ...]
    dtype: torch.dtype
    writing: Writing
    traffic: Traffic

    def _sizes(self) -> list[int]:
        """Return the length of each slice in the payload."""
        sizes = [end - start for _, start, end in self.slices]
        if self.writing == "fp24":
            return [3 * size for size in sizes]
        return [log_bytes(size) for size in sizes] if self.writing == "log8" else sizes

    @property
    def _payload_dtype(self) -> torch.dtype:
        return {"exact": self.dtype, "bf16": torch.bfloat16}.get(self.writing, torch.uint8)

    @property
    def num_bytes(self) -> int:
        """The size of the part's payload."""
        return sum(self._sizes()) * self._payload_dtype.itemsize

    def is_like(self, payload: Tensor) -> bool:
        """Return whether a payload has the shape and dtype of this part's."""
        return payload.shape == (sum(self._sizes()),) and payload.dtype is self._payload_dtype

    def of(self, tensors: Mapping[str, Tensor]) -> Tensor:
        """Return the part's payload, in a tensor of its own in host memory; sharded if they are."""
        pieces = [tensors[name].detach().reshape(-1)[a:b] for name, a, b in self.slices]
        group = next((p.group for p in pieces if isinstance(p, ShardedTensor)), None)
        if group is not None:
            return _sharded_payload(group, pieces, self.writing)
        return torch.cat([_encoded(to_host(piece), self.writing) for piece in pieces])

    def put(self, payload: Tensor, tensors: Mapping[str, Tensor]) -> None:
        """Decode a payload into its slices of `tensors`, which must be contiguous.

        Raises `EncodingError` where a value that was encoded is not finite.
        """
        pieces = torch.split(payload, self._sizes())
        for (name, start, end), piece in zip(self.slices, pieces, strict=True):
            out = tensors[name].view(-1)[start:end]
            if isinstance(out, ShardedTensor):
                _decode_sharded(piece, self.writing, out)
            else:
                _decode(gathered(piece), self.writing, out)


def round_as_sent_(values: Tensor, writing: Writing) -> None:
    """Round a vector in place to the values that a joiner has of it.

    For "fp24" and "bf16", with which rounding a second time changes nothing.
    """
    if isinstance(values, ShardedTensor):
        values.group.start(_round_own, values, writing).result()
    elif not values.is_meta:
        for (block,) in blocks_of(values):
            _decode(_encoded(to_host(block), writing), writing, block)
            beat()


def _encoded(values: Tensor, writing: Writing) -> Tensor:
    if writing == "fp24":
        bits = values.float().view(torch.int32) + 0x80  # half of the byte that is dropped
        return bits.view(torch.uint8).view(-1, 4)[:, 1:].reshape(-1)  # little-endian, as the wire
    if writing == "log8":
        return log_encoded(values)
    return values.bfloat16() if writing == "bf16" else values


def _decode(payload: Tensor, writing: Writing, out: Tensor) -> None:
    if writing == "fp24":
        padded = torch.nn.functional.pad(to_host(payload).view(-1, 3), (1, 0))
        values = padded.view(torch.float32).view(-1)
        if not is_finite(values):  # transports check floats, and these were bytes
            raise EncodingError("a parameter is not finite")
        out.copy_(values)
    elif writing == "log8":
        log_decoded(payload, out)
    else:
        out.copy_(payload)


def _payload_placement(values: Placement, writing: Writing) -> Placement:
    """Return the placement in which each rank has its own values' part of a payload."""
    own = Placement.of(values.lengths * (3 if writing == "fp24" else 1), values.ranks)
    scale = Placement.of([log_bytes(0) if writing == "log8" else 0], [0])
    return Placement.joined([scale, own])


def _sharded_payload(group: ShardGroup, pieces: Sequence[Tensor], writing: Writing) -> Tensor:
    handles = [
        p if isinstance(p, ShardedTensor) else placed(group, p, Placement.of([p.numel()], [0]))
        for p in pieces
    ]
    scales = None
    if writing == "log8":
        scales = torch.stack(group.call(_largest_of_own, handles)).amax(dim=0)
    return call(group, _encode_own, handles, writing, scales)


def _decode_sharded(payload: Tensor, writing: Writing, out: ShardedTensor) -> None:
    scale = gathered(payload[: log_bytes(0)]) if writing == "log8" else None
    own = placed(out.group, payload, _payload_placement(out.placement, writing))
    out.group.call(_decode_own, own, writing, scale, out)


@on_ranks
def _largest_of_own(group: ShardGroup, pieces: Sequence[LocalShard]) -> Tensor:
    sizes = [float(largest_size(local)) if local.numel() else 0.0 for _, local in pieces]
    return torch.tensor(sizes, dtype=torch.float32, device="cpu")


@on_ranks
def _encode_own(
    group: ShardGroup, pieces: Sequence[LocalShard], writing: Writing, scales: Tensor | None
) -> LocalShard:
    values = [to_host(piece.local) for piece in pieces]
    if scales is None:
        payloads = [_encoded(own, writing) for own in values]
    else:
        first = log_bytes(0) if group.rank else 0
        payloads = [log_encoded(*pair)[first:] for pair in zip(values, scales, strict=True)]
    placement = Placement.joined(_payload_placement(piece.placement, writing) for piece in pieces)
    return LocalShard(placement, torch.cat(payloads))


@on_ranks
def _decode_own(
    group: ShardGroup, payload: LocalShard, writing: Writing, scale: Tensor | None, out: LocalShard
) -> None:
    if out.local.numel():
        own = payload.local.to(out.local.device)
        if scale is not None and group.rank:
            own = torch.cat([scale.to(own.device), own])
        _decode(own, writing, out.local)


@on_ranks
def _round_own(group: ShardGroup, values: LocalShard, writing: Writing) -> None:
    if values.local.numel():
        round_as_sent_(values.local, writing)


def parts_of(items: Sequence[Item], num_parameters: int) -> list[Part]:
    """Group tensors by dtype, format and traffic, and split them into parts; alike on both ends."""
    groups: dict[tuple[torch.dtype, Writing, Traffic], list[Item]] = {}
    for item in items:
        if item.numel and item.writing != "zero":
            kind = item.dtype, item.writing, item.traffic(num_parameters)
            groups.setdefault(kind, []).append(item)
    return [Part(slices, *kind) for kind, group in groups.items() for slices in _slices(group)]


def _slices(items: Sequence[Item]) -> Iterator[tuple[tuple[str, int, int], ...]]:
    """Yield the slices of these tensors, in parts of at most `PART_VALUES` values."""
    starts = list(itertools.accumulate((item.numel for item in items), initial=0))
    for begin in range(0, starts[-1], PART_VALUES):
        bounds = [
            (item.name, max(begin - start, 0), min(begin + PART_VALUES - start, item.numel))
            for item, start in zip(items, starts, strict=False)
        ]
        yield tuple((name, first, last) for name, first, last in bounds if first < last)
