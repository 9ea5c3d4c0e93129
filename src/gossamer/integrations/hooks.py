"""Hooks for what Trainers do not tell their callbacks, such as a step's tokens."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial, wraps
from typing import Any

import torch
from torch import Tensor

from gossamer.core.private import get_private


def wrap(owner: object, name: str, around: Callable[..., Any]) -> None:
    """Let `around` stand for an object's method, which it gets as its first argument."""
    method = get_private(owner, name)
    setattr(owner, name, wraps(method)(partial(around, method)))


@contextmanager
def wrapped(owner: object, name: str, around: Callable[..., Any]) -> Iterator[None]:
    """Apply `wrap` within a `with`."""
    method, is_own = get_private(owner, name), name in vars(owner)
    wrap(owner, name, around)
    try:
        yield
    finally:
        if is_own:
            setattr(owner, name, method)
        else:
            delattr(owner, name)


def tokens_of(batch: object) -> Tensor | int | None:
    """Return the number of a batch's `input_ids` without padding; None if it has none."""
    if not isinstance(batch, Mapping) or not isinstance(ids := batch.get("input_ids"), Tensor):
        return None
    mask = batch.get("attention_mask")
    is_of_tokens = isinstance(mask, Tensor) and mask.shape == ids.shape
    return torch.count_nonzero(batch["attention_mask"]) if is_of_tokens else ids.numel()
