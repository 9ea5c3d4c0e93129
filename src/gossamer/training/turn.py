"""A turn: inner steps that run beside a method's other work, until the method needs the model."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.training.layout import add_to_, gather, scatter
from gossamer.training.replica import TrainReport


class Write(NamedTuple):
    """Values that are added to slices of the parameters, or replace them."""

    slices: Sequence[slice]
    values: Tensor
    replaces: bool = False


class BufferWrite(NamedTuple):
    """New values of the float buffers, NaN where they stay, and lower bounds of the counters."""

    floats: Tensor
    counters: Tensor

    @classmethod
    def blank(cls, floats: Tensor, counters: Tensor) -> BufferWrite:
        """Return the write that leaves such vectors as they are."""
        least = torch.iinfo(counters.dtype).min
        return cls(torch.full_like(floats, torch.nan), torch.full_like(counters, least))

    def apply(self, floats: Tensor, counters: Tensor) -> None:
        """Change the two vectors."""
        floats.copy_(torch.where(self.floats.isnan(), floats, self.floats))
        counters.copy_(torch.maximum(counters, self.counters))


@dataclass(eq=False, kw_only=True)
class Turn:
    """One hand-off of the model: `writes`, then copies of `reads`, then steps.

    The method does not touch the replica meanwhile. It may change `limit` and `tell_at`, which
    count from the turn's start. Both callbacks run in its event loop, before the turn ends.

    Args:
        buffers: applied before the first step.
        reads: the slices of each copy; like those of `writes`, they must not overlap.
        may_stream: the copies may be on the model's device, in `Replica.room`.
        on_copied: takes the copies for its own, as soon as they can be read.
        limit: the steps after which the turn ends; with 0 from the start it has none. If it is
            lowered, a site's ranks may need further steps to agree. A turn also ends when
            `Replica.rounds_passed` grows.
        tell_at: the steps after which `on_steps` is called at the latest.
        on_steps: takes the report of the steps since its last call, and their seconds. Training
            need not wait for it. The reports' samples add up only at the turn's end, and their
            losses may be NaN: the context reads them later.
    """

    writes: Sequence[Write] = ()
    buffers: BufferWrite | None = None
    reads: Sequence[Sequence[slice]] = ()
    may_stream: bool = False
    on_copied: Callable[[list[Tensor]], None] = lambda copies: None
    limit: int = 0
    tell_at: int = 1
    on_steps: Callable[[TrainReport, float], None] = lambda report, seconds: None

    def exchange(self, parameters: Tensor) -> list[Tensor]:
        """Apply the writes to the flat vector, and return the copies."""
        for slices, values, replaces in self.writes:
            (scatter if replaces else add_to_)(parameters, slices, values)
        self.writes = ()  # their memory is free during the steps
        return [gather(parameters, slices) for slices in self.reads]
