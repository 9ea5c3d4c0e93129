"""The parts of a user's program that its worker reads and calls."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

from gossamer.cluster.process.position import Position
from gossamer.comm.held_zeros import Masks
from gossamer.membership.protocol import UsedRate
from gossamer.notices import Channel


class ProgramHooks(NamedTuple):
    """A program's inputs to its worker; the defaults are those of a recipe."""

    notices: Channel | None = None
    position: Position | None = None  # if it has given its length or its loader
    loader_length: int | None = None  # of a loader in `state=`
    used_rates: Callable[[], tuple[UsedRate, ...]] = tuple
    on_step_offset: Callable[[int], None] = lambda _: None
    zero_masks: Callable[[], Masks | None] = dict
    write_template: Callable[[Path], None] | None = None
    await_conclusion: Callable[[dict[str, Any]], float | None] | None = None  # of a Trainer
