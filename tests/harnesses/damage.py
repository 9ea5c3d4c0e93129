"""Damaged payloads, as a faulty worker sends them."""

import math
from collections.abc import Callable
from dataclasses import replace
from typing import Any

import torch
from torch import Tensor

from gossamer.comm.context import Outgoing, Transfer
from gossamer.comm.traffic import CONTROL, Tag
from gossamer.runtime.context import WorkerContext

Damage = Callable[[Tensor], Tensor]
Dispatch = Callable[[WorkerContext, Outgoing], Transfer]

DAMAGES: dict[str, Damage] = {
    "one value too many": lambda x: torch.cat([x.flatten(), x.new_ones(1)]),
    "one value": lambda x: x.new_ones(1 if x.numel() != 1 else 2),
    "a column": lambda x: x.unsqueeze(-1),
    "another dtype": lambda x: x.to(torch.int16),
    "NaN": lambda x: torch.full_like(x, float("nan")) if x.is_floating_point() else x[:0],
}


def damaging(worker: int, damage: Damage, concerns: Callable[[Tag], bool]) -> Dispatch:
    """Return a `WorkerContext.dispatch` that damages payloads, and marks them as not to check."""
    dispatch = WorkerContext.dispatch

    def damaged(ctx: WorkerContext, message: Outgoing) -> Transfer:
        if ctx.worker == worker and concerns(message.tag):
            message = replace(message, payload=damage(message.payload), traffic=CONTROL)
        return dispatch(ctx, message)

    return damaged


Change = Callable[[Outgoing], Outgoing]
_MEANS, _VOTES = 1, 2  # phases of an all-reduce


def _of_payload(damage: Damage, phase: int | None = None) -> Change:
    def change(message: Outgoing) -> Outgoing:
        is_hit = phase in (None, message.tag.phase)
        return replace(message, payload=damage(message.payload)) if is_hit else message

    return change


def _of_tag(name: str, shift: int) -> Change:
    def change(message: Outgoing) -> Outgoing:
        wrong: dict[str, Any] = {name: max(0, getattr(message.tag, name) + shift)}
        return replace(message, tag=message.tag._replace(**wrong))

    return change


def _flipped(payload: Tensor) -> Tensor:
    """Return a copy in which a low bit of the first value differs."""
    raw = payload.clone().view(torch.uint8)
    raw.view(-1)[:1] ^= 2
    return raw.view(payload.dtype)


FAULTS: dict[str, Change] = {
    **{name: _of_payload(damage) for name, damage in DAMAGES.items()},
    "malformed votes": _of_payload(DAMAGES["a column"], _VOTES),
    "votes against": _of_payload(torch.zeros_like, _VOTES),
    "votes for another result": _of_payload(_flipped, _VOTES),
    "other means": _of_payload(_flipped, _MEANS),
    "the next round": _of_tag("round_index", 1),
    "a later round": _of_tag("round_index", 5),
    "an earlier round": _of_tag("round_index", -1),
    **{f"the next {name}": _of_tag(name, 1) for name in ("attempt", "phase", "segment", "epoch")},
    "another part": _of_tag("part", -1),
}
"""By name: what a faulty worker does to a message, without knowing of it."""


def faulty_from(worker: int, fault: str, first: int, last: float = math.inf) -> Dispatch:
    """Return the `dispatch` of a worker that has one of `FAULTS` from a round on, until `last`."""
    dispatch = WorkerContext.dispatch

    def faulty(ctx: WorkerContext, message: Outgoing) -> Transfer:
        is_hit = ctx.worker == worker and first <= message.tag.round_index <= last
        return dispatch(ctx, FAULTS[fault](message) if is_hit else message)

    return faulty


def first_attempt_of(round_index: int) -> Callable[[Tag], bool]:
    """Return whether a message belongs to the first attempt at a round's average."""
    return lambda tag: tag.round_index == round_index and tag.attempt == 0
