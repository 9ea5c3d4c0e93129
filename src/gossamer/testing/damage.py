"""Damaged payloads, as a faulty worker sends them."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

import torch
from torch import Tensor

from gossamer.comm.context import Outgoing, Transfer
from gossamer.comm.tags import Tag
from gossamer.comm.traffic import CONTROL
from gossamer.members.context import WorkerContext

Damage = Callable[[Tensor], Tensor]
Dispatch = Callable[[WorkerContext, Outgoing], Transfer]

DAMAGES: dict[str, Damage] = {
    "one value too many": lambda x: torch.cat([x.flatten(), x.new_ones(1)]),
    "one value": lambda x: x.new_ones(1 if x.numel() != 1 else 2),
    "a column": lambda x: x.unsqueeze(-1),
    "another dtype": lambda x: x.to(torch.int16),
    "NaN": lambda x: torch.full_like(x, float("nan")) if x.is_floating_point() else x[:0],
}


def damaging(
    worker: int,
    damage: Damage,
    concerns: Callable[[Tag], bool] = lambda tag: True,
    *,
    unchecked: bool = True,
) -> Dispatch:
    """Return a `WorkerContext.dispatch` that damages what one worker sends.

    With `unchecked` it says of each damaged payload that nobody need check it.
    """
    dispatch = WorkerContext.dispatch

    def damaged(ctx: WorkerContext, message: Outgoing) -> Transfer:
        if ctx.worker == worker and concerns(message.tag):
            traffic = CONTROL if unchecked else message.traffic
            message = replace(message, payload=damage(message.payload), traffic=traffic)
        return dispatch(ctx, message)

    return damaged


def shifted(worker: int, rounds: int, concerns: Callable[[Tag], bool]) -> Dispatch:
    """Return a `WorkerContext.dispatch` by which one worker's messages name another round."""
    dispatch = WorkerContext.dispatch

    def mislabelled(ctx: WorkerContext, message: Outgoing) -> Transfer:
        tag = message.tag
        if ctx.worker == worker and concerns(tag):
            message = replace(message, tag=tag._replace(round_index=tag.round_index + rounds))
        return dispatch(ctx, message)

    return mislabelled


def faulty_from(worker: int, fault: str, round_index: int) -> Dispatch:
    """Return the `dispatch` of a worker with a lasting fault.

    Args:
        fault: one of `DAMAGES`, "malformed votes", "a later round" or "an earlier round".
    """

    def concerns(tag: Tag) -> bool:
        return tag.round_index >= round_index

    if fault in DAMAGES:
        return damaging(worker, DAMAGES[fault], concerns, unchecked=False)
    if fault == "malformed votes":
        return damaging(worker, DAMAGES["a column"], lambda tag: concerns(tag) and tag.phase == 2)
    return shifted(worker, {"a later round": 5, "an earlier round": -1}[fault], concerns)


def first_attempt_of(round_index: int) -> Callable[[Tag], bool]:
    """Return whether a message belongs to the first attempt at a round's average."""
    return lambda tag: tag.round_index == round_index and tag.attempt == 0
