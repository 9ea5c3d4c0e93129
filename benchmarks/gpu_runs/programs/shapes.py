"""The shapes of the Llamas."""

from typing import NamedTuple

HELD_OUT_TOKENS = 2**18  # at the start of a file of tokens


class Shape(NamedTuple):
    width: int
    feed_forward: int
    layers: int
    heads: int
    key_value_heads: int
    vocabulary: int
    ties_embeddings: bool = True


SHAPES = {
    "tiny": Shape(128, 512, 2, 2, 2, 512),
    "123m": Shape(768, 2048, 12, 12, 12, 49152),
    "360m": Shape(960, 2560, 32, 15, 5, 49152),  # of SmolLM2
    "1b": Shape(2048, 8192, 16, 32, 8, 128256),  # of Llama 3.2
    "8b": Shape(4096, 14336, 32, 32, 8, 128256, ties_embeddings=False),  # of Llama 3.1
}
