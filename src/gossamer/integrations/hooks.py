"""Hooks for what Trainers do not tell their callbacks: a step's loss and its tokens."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from functools import partial, wraps
from typing import Any

import torch
from torch import Tensor, nn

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


class StepFigures:
    """Collects the losses and tokens of the batches of one step of a Hugging Face Trainer."""

    def __init__(self) -> None:
        self._losses: list[Tensor] = []
        self._tokens: list[Tensor | int] = []

    def listen(self, model: nn.Module, trainer: Any, hooks: ExitStack) -> None:
        """Collect until `hooks` is closed; without a Trainer, tokens only."""
        # A compiled model would otherwise compile this anew for each batch of a step.
        hook = torch.compiler.disable(self._on_forward)  # type: ignore[no-untyped-call]
        hooks.enter_context(model.register_forward_hook(hook, with_kwargs=True))
        if trainer is not None:  # not the model's own loss: `compute_loss` may train another
            hooks.enter_context(wrapped(trainer, "training_step", self._training_step))

    def _on_forward(
        self, model: nn.Module, inputs: Any, named: Mapping[str, Any], output: Any
    ) -> None:
        if model.training and (tokens := tokens_of(named)) is not None:
            self._tokens.append(tokens)

    def _training_step(self, step: Callable[..., Tensor], *given: Any, **named: Any) -> Tensor:
        loss = step(*given, **named)
        self._losses.append(loss.detach())
        return loss

    def take_tokens(self) -> Tensor | int | None:
        """Return the tokens of the step; None if the model was given no `input_ids`."""
        tokens, self._tokens = self._tokens, []
        # `DataParallel` calls the model, and so the hook, on each of its GPUs.
        device = next((count.device for count in tokens if isinstance(count, Tensor)), None)
        tokens = [count.to(device) if isinstance(count, Tensor) else count for count in tokens]
        return sum(tokens[1:], tokens[0]) if tokens else None

    def take_loss(self) -> Tensor | None:
        """Return the loss of the step: the Trainer has scaled its batches' so that they add up."""
        losses, self._losses = self._losses, []
        return torch.stack(losses).float().sum() if losses else None
