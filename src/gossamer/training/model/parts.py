"""The parts of a model, whatever it calls them: the embedding, layers, final norm and head.

Only names, shapes and the order of the tensors are looked at, so no model is needed. `blocks_of`
works for every `torch.nn.Module`, and `decoder_of` for decoders.
"""

import glob
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from gossamer.training.layout import ParameterLayout, Slot, merge

_HEAD = re.compile(r"(?<![a-z])(head|out|output|unembed[a-z]*|classifier|score)(?![a-z])")
_EMBEDDING = re.compile(r"emb|wte|wpe")
_LAYERS = frozenset({"layers", "blocks", "h"})

_Path = tuple[str, ...]
_Stack = dict[int, list[Slot]]  # the tensors of each layer, by its number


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


@dataclass(frozen=True)
class DecoderParts:
    """The trainable tensors of a decoder's parts. A frozen embedding or head has none."""

    embedding: tuple[Slot, ...]  # of tokens and of positions
    head: tuple[Slot, ...]  # a tied matrix is in both
    layers: dict[int, tuple[Slot, ...]]  # by their numbers in the model, ascending


def decoder_of(layout: ParameterLayout) -> DecoderParts | None:
    """Return the parts of a decoder, or None if the model has another structure.

    The layers are the numbered list of modules with the most parameters. Matrices outside such
    lists are the embedding if they come before the layers, and else the head, unless their names
    say otherwise. The final norm is in no part.
    """
    stacks = _stacks(layout)
    if not stacks:
        return None
    path = max(stacks, key=lambda p: (sum(s.numel for s in _slots(stacks[p])), -len(p)))
    inside = _slots(stacks[path])
    if any(len(slot.shape) > 3 for slot in inside):  # convolutions of images
        return None
    start = min(slot.offset for slot in inside)
    stacked = {slot.name for stack in stacks.values() for slot in _slots(stack)}
    outside = {slot.name: slot for slot in layout.slots if slot.name not in stacked}
    embedding: list[Slot] = []
    head: list[Slot] = []
    has_table = False
    for slot in outside.values():
        if len(slot.shape) < 2:
            continue
        bias = outside.get(slot.name.removesuffix("weight") + "bias")
        module = [slot] if bias is None else [slot, bias]
        if slot.aliases:
            embedding.append(slot)
            head += module
            biases = (name.removesuffix("weight") + "bias" for name in slot.aliases)
            head += [outside[name] for name in biases if name in outside]
            has_table = True
        elif _is_head(slot, path, start):
            head += module
        else:
            embedding += module
            has_table |= len(slot.shape) == 2 and bias is None
    if embedding and not has_table:  # the input is features or pixels, not tokens
        return None
    layers = {number: tuple(slots) for number, slots in sorted(stacks[path].items())}
    return DecoderParts(tuple(embedding), tuple(head), layers)


def _slots(stack: _Stack) -> list[Slot]:
    return [slot for layer in stack.values() for slot in layer]


def _stacks(layout: ParameterLayout) -> dict[_Path, _Stack]:
    """Return the layers of each numbered list of modules that has any, by the list's path."""
    lists: dict[_Path, _Stack] = {}
    for slot in layout.slots:
        path = tuple(slot.name.split("."))
        for depth, part in enumerate(path[:-1]):
            if part.isdecimal():
                lists.setdefault(path[:depth], {}).setdefault(int(part), []).append(slot)
    outer = {p[:depth] for p, inner in lists.items() if len(inner) > 1 for depth in range(len(p))}
    stacks = {path: _layers_among(lists[path], path, path in outer) for path in lists}
    return {path: stack for path, stack in stacks.items() if stack}


def _layers_among(members: _Stack, path: _Path, holds_lists: bool) -> _Stack:
    """Return the members of a list that are layers: an `nn.Sequential` may hold a whole model.

    A layer has modules or several matrices. Where members repeat, a first or last one that has
    no tensor's name in common with another is no layer. Where none does, a list that holds
    further lists is only a wrapper, unless it is named as layers are (one layer with experts).
    """
    names = {
        number: {slot.name.split(".", len(path) + 1)[-1] for slot in slots}
        for number, slots in sorted(members.items())
    }
    numbers = [
        number
        for number in names
        if any("." in name for name in names[number])
        or sum(len(slot.shape) > 1 for slot in members[number]) > 1
    ]
    counts = Counter(name for number in numbers for name in names[number])
    repeated = [n for n in numbers if any(counts[name] > 1 for name in names[n])]
    if repeated:
        return {n: members[n] for n in numbers if repeated[0] <= n <= repeated[-1]}
    if holds_lists and _LAYERS.isdisjoint(path[-1:]):
        return {}
    return {n: members[n] for n in numbers}


def _is_head(slot: Slot, layers_path: _Path, layers_offset: int) -> bool:
    """Return whether a matrix outside the layers belongs to the head, and not the embedding."""
    own_name = ".".join(part for part in slot.name.split(".") if part not in layers_path).lower()
    if _HEAD.search(own_name):
        return True
    return not _EMBEDDING.search(own_name) and slot.offset > layers_offset
