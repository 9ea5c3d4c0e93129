"""Generates text with a trained language model."""

import codecs
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Protocol

import torch
from torch import Tensor, nn

from gossamer.errors import ConfigError


class Vocabulary(Protocol):
    """Ids, and the text that they stand for."""

    @property
    def size(self) -> int:
        """Return the number of ids; further ids of the model are never drawn."""

    @property
    def end(self) -> int | None:
        """Return the id that ends a text; None if there is none."""

    def encode(self, text: str) -> list[int]:
        """Return the ids of a text."""

    def pieces(self, ids: Iterator[int]) -> Iterator[str]:
        """Yield the text of ids as they come, each character when it is complete."""


class Bytes:
    """The vocabulary of UTF-8 bytes."""

    size = 256
    end = None

    def encode(self, text: str) -> list[int]:
        """Return the bytes of a text."""
        return list(text.encode(errors="replace"))

    def pieces(self, ids: Iterator[int]) -> Iterator[str]:
        """Yield the text of bytes; invalid UTF-8 becomes the replacement character."""
        decoder = codecs.getincrementaldecoder("utf-8")(errors="replace")
        for byte in ids:
            if piece := decoder.decode(bytes((byte,))):
                yield piece
        if rest := decoder.decode(b"", final=True):
            yield rest


@dataclass(frozen=True)
class Writer:
    """A model that continues texts.

    Args:
        model: is put into evaluation mode.
        logits: returns the model's logits [1, T, V] for ids int64 [1, T].
        vocabulary: translates between ids and text.
        window: number of previous ids that the model is given. Text gets worse if this is longer
            than its training sequences.
    """

    model: nn.Module
    logits: Callable[[Tensor], Tensor]
    vocabulary: Vocabulary
    window: int

    @classmethod
    def of_bytes(cls, model: nn.Module, window: int) -> Writer:
        """Return the writer of a byte-level model."""
        return cls(model, model, Bytes(), window)


def generate(
    writer: Writer,
    prompt: str,
    *,
    length: int,
    temperature: float = 0.8,
    top_k: int | None = None,
    seed: int,
) -> str:
    """Return the continuation of the prompt; the arguments are those of `stream`."""
    return "".join(
        stream(writer, prompt, length=length, temperature=temperature, top_k=top_k, seed=seed)
    )


def stream(
    writer: Writer,
    prompt: str,
    *,
    length: int,
    temperature: float = 0.8,
    top_k: int | None = None,
    seed: int,
) -> Iterator[str]:
    """Yield the prompt's continuation piece by piece, as it is drawn.

    Args:
        writer: the model and its vocabulary.
        prompt: what to continue; an empty one starts after a line break.
        length: number of ids (bytes or tokens) to draw; fewer where the text ends.
        temperature: logits are divided by it; 0 always takes the most likely id.
        top_k: draw from the k most likely ids only; None for all.
        seed: the random seed of the draws, which do not use the global generator.

    Raises `ConfigError` if an argument is out of range, before anything is drawn.
    """
    if length < 0:
        raise ConfigError(f"length must not be negative, got {length}")
    if not 0 <= temperature < float("inf"):
        raise ConfigError(f"temperature must be finite and not negative, got {temperature}")
    if top_k is not None and top_k < 1:
        raise ConfigError(f"top_k must be at least 1, got {top_k}")
    if not 0 <= seed < 2**63:
        raise ConfigError(f"seed must be from 0 to 2^63 - 1, got {seed}")
    rng = torch.Generator().manual_seed(seed)
    vocabulary = writer.vocabulary

    def pick(logits: Tensor) -> int:
        return draw(logits[: vocabulary.size], temperature, top_k, rng)

    # Some tokenizers drop white space: then the text starts after an end token.
    context = vocabulary.encode(prompt or "\n") or [vocabulary.end or 0]
    return vocabulary.pieces(_ids(writer, context, length, pick))


def _ids(
    writer: Writer, context: list[int], length: int, pick: Callable[[Tensor], int]
) -> Iterator[int]:
    """Yield at most `length` ids after `context`. Each is computed from the whole window."""
    writer.model.eval()
    device = next(writer.model.parameters()).device
    for _ in range(length):
        ids = torch.tensor([context[-writer.window :]], device=device)
        with torch.no_grad():
            logits = writer.logits(ids)[0, -1]
        context.append(pick(logits.float().cpu()))
        if context[-1] == writer.vocabulary.end:
            return
        yield context[-1]


def draw(logits: Tensor, temperature: float, top_k: int | None, generator: torch.Generator) -> int:
    """Draw one id from `logits` [V]."""
    if temperature == 0:
        return int(logits.argmax())
    if top_k is not None and top_k < len(logits):
        least = logits.topk(top_k).values[-1]
        logits = logits.masked_fill(logits < least, float("-inf"))
    # The largest logit becomes 0, so that the softmax stays finite at small temperatures.
    shares = torch.softmax((logits - logits.max()).double() / temperature, dim=-1)
    return int(torch.multinomial(shares, 1, generator=generator))
