"""Codecs by the names that recipes use."""

import functools

import torch

from gossamer.comm.codec.base import Codec
from gossamer.comm.codec.blocks import E3M0Codec, IntegerCodec
from gossamer.comm.codec.floats import FloatCodec
from gossamer.comm.codec.sparse import TopKCodec
from gossamer.comm.codec.ternary import DIGITS, TernaryCodec, UnshortenedTernary
from gossamer.errors import ConfigError, nearest

_FLOATS = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}
_INTEGERS = {"int8": 8, "int4": 4, "int2": 2, "int1": 1}
_BLOCK = 1024
_BLOCK_E3M0 = 256
_BLOCK_TERNARY = 320
_UNSHORTENED = "ternary:unshortened"

CODECS = (*_FLOATS, *_INTEGERS, "e3m0", "ternary", "topk")


@functools.lru_cache(maxsize=64)
def codec_of(text: str) -> Codec:
    """Return the codec that a recipe calls `text`: a name, or NAME:NUMBER.

    Raises `ConfigError` naming what is allowed.
    """
    if text == _UNSHORTENED:
        return UnshortenedTernary(text, _BLOCK_TERNARY, torch.bfloat16)
    name, colon, argument = text.partition(":")
    if name not in CODECS:
        raise ConfigError(f"unknown codec {text!r}; {nearest(name, CODECS)}")
    if name in _FLOATS:
        if colon:
            raise ConfigError(f"codec {text!r}: {name} takes no argument")
        return FloatCodec(name, _FLOATS[name])
    if name == "topk":
        return TopKCodec(text, _share(text, argument))
    if name == "ternary":
        # Blocks are even too, as checksums are taken piece by piece, over pairs of values.
        block = _block(text, argument, 2 * DIGITS) if colon else _BLOCK_TERNARY
        return TernaryCodec(text, block, torch.bfloat16)
    block = _block(text, argument, 8) if colon else (_BLOCK_E3M0 if name == "e3m0" else _BLOCK)
    if name == "e3m0":
        return E3M0Codec(text, block, torch.float32, 4)
    return IntegerCodec(text, block, torch.bfloat16, _INTEGERS[name])


def unshortened(name: str) -> str:
    """Return the codec for a payload that no later one corrects; `name` decodes it."""
    return _UNSHORTENED if name == "ternary" else name


def _share(text: str, argument: str) -> float:
    try:
        share = float(argument)
    except ValueError:
        share = 0.0
    if not 0 < share <= 1:
        raise ConfigError(
            f"codec {text!r}: the share of values to keep is missing or wrong; above 0, up to 1, "
            'as in "topk:0.01"'
        )
    return share


def _block(text: str, argument: str, multiple: int) -> int:
    block = int(argument) if argument.isascii() and argument.isdigit() else 0
    if block < multiple or block % multiple:
        raise ConfigError(
            f"codec {text!r}: values per block are a positive multiple of {multiple}, as in "
            f'"{text.partition(":")[0]}:{32 * multiple}"'
        )
    return block
