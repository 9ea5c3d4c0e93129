"""Division of a model into blocks: the embedding, each layer, the final norm, the head.

Only the tensors' names are looked at, so this works for every `torch.nn.Module`.
"""

import glob
from collections.abc import Sequence
from dataclasses import dataclass

from gossamer.training.layout import ParameterLayout, Slot, merge


@dataclass(frozen=True, slots=True)
class Block:
    """A group of tensors that is mixed as a unit."""

    name: str
    patterns: tuple[str, ...]  # globs; `layout.select(patterns)` gives `slices`
    slices: tuple[slice, ...]  # of the flat vector, ascending
    numel: int
    share: float  # of the model's parameters, in (0, 1]


def blocks_of(layout: ParameterLayout) -> tuple[Block, ...]:
    """The blocks of a model: disjoint, together all of it, in the order of their first tensors.

    A tensor's block is its path up to the first number (`layers.3.attention.wq.weight` is in
    `layers.3`). Without a number it is the first part of its path (`embedding`, `head`), or more
    where that part also holds numbered blocks or the whole model (`model.norm` next to
    `model.layers.3`), so that no block lies inside another.
    """
    paths = [tuple(name.split(".")) for name in layout.names]
    grouped: dict[tuple[str, ...], list[Slot]] = {}
    for head, slot in zip(_heads(paths), layout.slots, strict=True):
        grouped.setdefault(head, []).append(slot)
    return tuple(_block(".".join(head), slots, layout) for head, slots in grouped.items())


def _block(name: str, slots: Sequence[Slot], layout: ParameterLayout) -> Block:
    numel = sum(slot.numel for slot in slots)
    slices = merge(slice(slot.offset, slot.end) for slot in slots)
    return Block(name, (glob.escape(name),), slices, numel, numel / layout.numel)


def _heads(paths: Sequence[tuple[str, ...]]) -> list[tuple[str, ...]]:
    """Return the block of each path. No block is a proper prefix of another.

    This holds because the initial prefixes end in a number or are one part long, every proper
    prefix of a numbered one is a container, and a container is lengthened until it is none.
    """
    initial_lengths: list[int] = []
    containers = _prefixes(_common_module(paths))
    for path in paths:
        number = next((k for k, part in enumerate(path) if part.isdecimal()), 0)
        initial_lengths.append(number + 1)
        containers |= _prefixes(path[:number])
    heads = []
    for path, initial in zip(paths, initial_lengths, strict=True):
        length = initial
        while path[:length] in containers and length < len(path):
            length += 1
        heads.append(path[:length])
    return heads


def _common_module(paths: Sequence[tuple[str, ...]]) -> tuple[str, ...]:
    """Return the module path that all tensors share: a wrapper, which separates no blocks."""
    common = paths[0][:-1]
    for path in paths:
        while path[:-1][: len(common)] != common:
            common = common[:-1]
    return common


def _prefixes(path: tuple[str, ...]) -> set[tuple[str, ...]]:
    """Return all non-empty prefixes of a path, including the path."""
    return {path[:k] for k in range(1, len(path) + 1)}
