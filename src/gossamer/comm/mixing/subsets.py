"""Choice of the tensors that are mixed, by name or as parts of a decoder."""

from collections.abc import Sequence

from gossamer.errors import ConfigError
from gossamer.training.layout import ParameterLayout, Slot, merge
from gossamer.training.model.parts import decoder_of

# The subset of the paper: embedding, head and the first two layers, 43 % of its 1.5B model.
PAPER_SUBSET = ["embedding", "head", "layers.0", "layers.1"]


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
