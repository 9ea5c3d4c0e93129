"""A whole model is too much to exchange at once, so it is divided into fragments that take turns.

`fragments_of` keeps tensors whole, as merges by a tensor's norm need. `equal_fragments` splits
tensors where fragments would otherwise differ in size, as with a large embedding.

A `Schedule` has the steps at which each is synchronised. `select_subset` chooses the tensors of a
mix that takes only some, by name or as parts of a decoder.
"""

import itertools
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Literal

from gossamer.errors import ConfigError
from gossamer.training.layout import ParameterLayout, Slot, merge
from gossamer.training.model.parts import blocks_of, decoder_of

Scheme = Literal["balanced", "layer", "strided"]

PAPER_FRAGMENTS = 24  # of Decoupled DiLoCo
_TINY_VALUES = 2**18  # above, two fragments pay off: one goes up a link while the other comes down
_SMALL_VALUES = 2**23  # the fixed cost of a merge is small beside the arithmetic on so many
_LARGE_VALUES = 2**29  # 2 GiB, of which a merge holds several copies
_SPREAD_MAX = 1.1  # the largest fragment over the smallest, up to which no tensor is split
_KERNEL_MAX = 64  # the width of a convolution's kernel
_ALIGNMENT_MAX = 4096  # values; a codec's block that spans two ranks has to be sent between them
# The subset of the paper: embedding, head and the first two layers, 43 % of its 1.5B model.
PAPER_SUBSET = ["embedding", "head", "layers.0", "layers.1"]


@dataclass(frozen=True)
class Fragment:
    """Some tensors of the flat vector, in its order.

    Args:
        index: 0-based.
        slots: its tensors; a section of a split tensor is a vector with that tensor's name.
        slices: its ranges of the flat vector [P]; `gather` and `scatter` read and write them.
        tensors: where each tensor lies in the fragment's own vector [numel].
        rows: the row count of each tensor; a vector is one row.
        sections: the rows and columns of each whole tensor, and the range of its values here.
    """

    index: int
    slots: tuple[Slot, ...]
    slices: tuple[slice, ...]
    tensors: tuple[slice, ...]
    rows: tuple[int, ...]
    sections: tuple[tuple[int, int, int, int], ...] = ()

    @property
    def names(self) -> tuple[str, ...]:
        """Return the names of its tensors."""
        return tuple(slot.name for slot in self.slots)

    @property
    def numel(self) -> int:
        """Values in the fragment."""
        return self.tensors[-1].stop if self.tensors else 0


def fragments_of(
    layout: ParameterLayout, count: int, *, scheme: Scheme = "balanced"
) -> tuple[Fragment, ...]:
    """Partition a model's tensors into `count` fragments, none of them empty.

    Args:
        layout: the layout of the flat vector.
        count: F, the number of fragments.
        scheme: "balanced" packs tensor by tensor, the largest first into the lightest fragment so
            far, equal ones by name: the heaviest fragment is at most 4/3 - 1/(3P) of the best
            possible (R. Graham, 1969). "layer" gives each fragment neighbouring layers; "strided"
            layer l to fragment l mod F.

    Raises `ConfigError` where there are fewer tensors or layers than fragments.
    """
    if count < 1:
        raise ConfigError(f"fragments: at least 1 is needed; got {count}")
    layers = [] if scheme == "balanced" else _layers(layout)
    if 0 < len(layers) < count:  # only then: stored runs depend on the fragments of whole blocks
        layers = _split_at_layers(layers, layout)
    units = len(layers or layout.slots)
    if units < count:
        what = "tensors" if scheme == "balanced" else "layers"
        raise ConfigError(
            f"fragments: {count} do not fit; the model has {units} {what}, so from 1 to {units}"
        )
    if scheme == "balanced":
        groups = _packed(layout.slots, count)
    else:
        groups = [[] for _ in range(count)]
        for position, layer in enumerate(layers):
            groups[position % count if scheme == "strided" else position * count // units] += layer
    return tuple(_fragment(index, group, layout) for index, group in enumerate(groups))


@lru_cache(maxsize=4)  # a learner asks in each round
def equal_fragments(layout: ParameterLayout, count: int) -> tuple[Fragment, ...]:
    """Partition a model into `count` fragments of about equal size, with fewer than `count` cuts.

    Raises `ConfigError` if the model has fewer values than that.
    """
    if count > layout.numel:
        raise ConfigError(f"fragments: at most {layout.numel}, the model's values; got {count}")
    groups = _packed(layout.slots, count)
    sizes = [sum(slot.numel for slot in group) for group in groups]
    if max(sizes) > _SPREAD_MAX * min(sizes):
        groups = _filled(layout, count)
    return tuple(_fragment(index, group, layout) for index, group in enumerate(groups))


def count_for_size(num_values: float, syncers: int = 1) -> int:
    """Return the number of fragments for a model's size, with equally many for each syncer."""
    least = 1 if num_values <= _TINY_VALUES else 2
    count = max(least, min(PAPER_FRAGMENTS, num_values / _SMALL_VALUES), num_values / _LARGE_VALUES)
    return math.ceil(count / syncers) * syncers


def most_fragments(layout: ParameterLayout, *, scheme: Scheme = "balanced") -> int:
    """Return the largest `count` for which `fragments_of` splits no tensor or block."""
    return len(layout.slots if scheme == "balanced" else _layers(layout))


def _layers(layout: ParameterLayout) -> list[list[Slot]]:
    """Return the tensors of each block of the model (embedding, each layer, norm, head)."""
    return [
        [s for s in layout.slots if any(b.start <= s.offset and s.end <= b.stop for b in slices)]
        for slices in (block.slices for block in blocks_of(layout))
    ]


def _split_at_layers(blocks: list[list[Slot]], layout: ParameterLayout) -> list[list[Slot]]:
    """Split a block that holds several layers of a decoder, as nested `nn.Sequential`s give."""
    decoder = decoder_of(layout)
    if decoder is None:
        return blocks
    numbers = {slot.name: number for number, slots in decoder.layers.items() for slot in slots}
    parts: dict[tuple[int, int | None], list[Slot]] = {}
    for position, block in enumerate(blocks):
        for slot in block:
            parts.setdefault((position, numbers.get(slot.name)), []).append(slot)
    return list(parts.values())


def _packed(slots: Sequence[Slot], count: int) -> list[list[Slot]]:
    """Pack tensors into `count` groups, the largest first into the lightest group."""
    groups: list[list[Slot]] = [[] for _ in range(count)]
    loads = [0] * count
    for slot in sorted(slots, key=lambda s: (-s.numel, s.name)):
        # Empty tensors must not leave a fragment without any: the emptier of equal ones first.
        lightest = min(range(count), key=lambda g: (loads[g], len(groups[g]), g))
        groups[lightest].append(slot)
        loads[lightest] += slot.numel
    return groups


def _filled(layout: ParameterLayout, count: int) -> list[list[Slot]]:
    """Pack tensors as `_packed` does, but pass on the values that exceed a group's fair share."""
    groups: list[list[Slot]] = [[] for _ in range(count)]
    rooms = [(layout.numel + index) // count for index in range(count)]
    # Cuts are rounded up to a power of two, in all by at most a sixteenth of a fair share.
    alignment = min(_ALIGNMENT_MAX, 1 << (rooms[0] // (32 * count)).bit_length())
    for slot in sorted(layout.slots, key=lambda s: (-s.numel, s.name)):
        offset = slot.offset
        while offset < slot.end:
            lightest = rooms.index(max(rooms))
            size = min(slot.end - offset, math.ceil(rooms[lightest] / alignment) * alignment)
            shape = slot.shape if size == slot.numel else (size,)
            groups[lightest].append(replace(slot, shape=shape, offset=offset))
            rooms[lightest] -= size
            offset += size
    return groups


def _fragment(index: int, slots: Sequence[Slot], layout: ParameterLayout) -> Fragment:
    wholes = {slot.name: slot for slot in layout.slots}
    ordered = sorted(slots, key=lambda s: s.offset)
    starts = [0]
    for slot in ordered:
        starts.append(starts[-1] + slot.numel)
    return Fragment(
        index=index,
        slots=tuple(ordered),
        slices=merge(slice(slot.offset, slot.end) for slot in ordered),
        tensors=tuple(slice(a, b) for a, b in itertools.pairwise(starts)),
        rows=tuple(map(_rows, ordered)),
        sections=tuple(_section(slot, wholes[slot.name]) for slot in ordered),
    )


def _rows(slot: Slot) -> int:
    return max(1, slot.shape[0]) if len(slot.shape) > 1 else 1


def _section(slot: Slot, whole: Slot) -> tuple[int, int, int, int]:
    rows = _rows(whole)
    if len(whole.shape) > 2 and whole.shape[-1] > _KERNEL_MAX:  # matrices in a stack, as of experts
        rows = max(1, math.prod(whole.shape[:-1]))
    return rows, whole.numel // rows, slot.offset - whole.offset, slot.end - whole.offset


@dataclass(frozen=True)
class Schedule:
    """Steps at which each fragment is due: t = 1, 2, ... with t mod period = its offset.

    Offsets are evenly spread over 0 .. period - 1, so each fragment is due once in a period. They
    are distinct unless there are more fragments than steps. A single fragment is due at the end of
    each period.
    """

    num_fragments: int
    period: int

    def check_one_at_a_time(self) -> None:
        """Raise `ConfigError` if several fragments are due at one step."""
        if self.num_fragments > self.period:
            raise ConfigError(
                f"fragments: from 1 to as many as the {self.period} steps of a cycle; "
                f"got {self.num_fragments}"
            )

    def offset(self, fragment: int) -> int:
        """Return a fragment's offset t_p, in 0 .. period - 1."""
        return fragment * self.period // self.num_fragments

    def all_due(self, step: int) -> range:
        """Return the fragments that are due at a global step; none if `step` < 1."""
        position = step % self.period
        first, end = (-(-at * self.num_fragments // self.period) for at in (position, position + 1))
        return range(first, end if step > 0 else first)

    def due(self, step: int) -> int | None:
        """Return the fragment that is due, if any, where they are due one at a time."""
        return next(iter(self.all_due(step)), None)

    def steps_since(self, fragment: int, step: int) -> int:
        """Return the steps from when the fragment was last due, or would have been, to `step`."""
        return (step - self.offset(fragment)) % self.period

    def steps_to_next(self, step: int) -> int:
        """Return the steps from `step` to the next at which any fragment is due."""
        position = step % self.period
        return self.offset(-(-(position + 1) * self.num_fragments // self.period)) - position


def select_subset(layout: ParameterLayout, patterns: Sequence[str]) -> tuple[slice, ...]:
    """Return the slices of a subset: as `layout.select`, and by structure where names fail.

    "embedding", "head" and "layers.N" are those parts of a decoder if no tensor has that name.
    `PAPER_SUBSET` takes what is trained of embedding and head, and the first two trained layers.
    Raises `ConfigError` for a pattern that selects nothing.
    """
    unmatched = [p for p in patterns if not any(slot.matches(p) for slot in layout.slots)]
    if not unmatched:
        return layout.select(patterns)
    decoder = decoder_of(layout)
    if set(patterns) == set(PAPER_SUBSET):
        if decoder is None:
            raise ConfigError(
                "the subset of embedding, head and first two layers needs a decoder with a "
                "numbered list of layers, and this model is none; set mix2_subset to names of its "
                f"tensors, such as {layout.names[0]!r}, or use GlobalM1LocalM2, which mixes all"
            )
        return _slices(layout, [decoder.embedding, decoder.head, *[*decoder.layers.values()][:2]])
    parts: dict[str, tuple[Slot, ...]] = {}
    if decoder is not None:
        parts = {"embedding": decoder.embedding, "head": decoder.head}
        parts |= {f"layers.{number}": slots for number, slots in decoder.layers.items()}
    layout.select([p for p in unmatched if not parts.get(p)])  # refuses them, with a hint
    named = [slot for slot in layout.slots if any(slot.matches(p) for p in patterns)]
    return _slices(layout, [named, *(parts[p] for p in unmatched)])


def _slices(layout: ParameterLayout, parts: Sequence[Sequence[Slot]]) -> tuple[slice, ...]:
    names = {slot.name for part in parts for slot in part}
    return merge(slice(slot.offset, slot.end) for slot in layout.slots if slot.name in names)
