"""Vectors as the payloads that a method sends: encoded by a codec's name, or as they are."""

from torch import Tensor

from gossamer.comm.codec.blocks import BlockCodec
from gossamer.comm.codec.kernels import Kernels, Runs, kernels_for
from gossamer.comm.codec.registry import codec_of
from gossamer.comm.codec.sharded import decode_sharded, encode_sharded
from gossamer.comm.codec.sparse import TopKCodec
from gossamer.core.tensors.profiling import profiled
from gossamer.training.devices import queue_upload
from gossamer.training.sharding import ShardedTensor, gathered

PLAIN = "none"
_PRECISE = "int8"
"""The name for no codec: payloads are the vectors themselves, in their own dtype."""


def check_codec(name: str) -> None:
    """Raise `ConfigError` unless `name` is `PLAIN` or a codec's."""
    if name != PLAIN:
        codec_of(name)


def is_lossy(name: str) -> bool:
    """Return whether payloads have fewer bits than fp32."""
    return name not in (PLAIN, "fp32")


def is_sparse(name: str) -> bool:
    """Return whether values that are left out of a payload are decoded as 0."""
    return name != PLAIN and isinstance(codec_of(name), TopKCodec)


def block_codec_of(name: str) -> BlockCodec | None:
    """Return the codec of this name if it encodes block by block, else None."""
    codec = None if name == PLAIN else codec_of(name)
    return codec if isinstance(codec, BlockCodec) else None


def has_kernels(name: str) -> bool:
    """Return whether `gossamer.comm.codec.kernels` has the codec of this name."""
    codec = block_codec_of(name)
    return codec is not None and codec.has_kernels


def kernels_with(name: str, *vectors: Runs) -> tuple[Kernels, BlockCodec] | None:
    """Return the kernels and the codec of this name, if kernels take it and the vectors."""
    codec = block_codec_of(name)
    if codec is None or not codec.has_kernels:
        return None
    kernels = kernels_for(*vectors)
    return None if kernels is None else (kernels, codec)


@profiled("encode")
def encoded(values: Tensor, name: str) -> Tensor:
    """Return the payload of `values`; `values` themselves where there is no codec."""
    if name == PLAIN:
        return values
    if isinstance(values, ShardedTensor):
        return encode_sharded(values, name)
    return codec_of(name).encode(values)


@profiled("decode")
def decode_into(payload: Tensor, name: str, out: Tensor) -> None:
    """Write the values of a codec's payload to `out`; either may be sharded."""
    if isinstance(out, ShardedTensor):
        decode_sharded(payload, name, out)
    else:
        codec_of(name).decode(queue_upload(gathered(payload), out.device), out)


def decoded(payload: Tensor, name: str, *, numel: int, like: Tensor) -> Tensor:
    """Return the `numel` values of a payload, in the dtype and on the device of `like`."""
    if name == PLAIN:
        return payload
    values = like.new_empty(numel)
    decode_into(payload, name, values)
    return values


def precise_codec(usual: str, numel: int) -> str:
    """Return the higher-precision codec for `numel` values: int8, unless `usual` is as large."""
    if usual == PLAIN:
        return usual
    return max(usual, _PRECISE, key=lambda name: codec_of(name).num_bytes(numel))
