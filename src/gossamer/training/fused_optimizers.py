"""AdamW and SGD by PyTorch's fused kernels, without its `Optimizer` classes.

The first `torch.optim.Optimizer` of a process imports PyTorch's compiler, which takes seconds in
each worker process, almost as long as importing the rest of it. The functional interface does not.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any, Protocol

import torch
from torch import Tensor, nn
from torch.optim.adamw import adamw
from torch.optim.sgd import sgd

from gossamer.training.settings import Training


class Update(Protocol):
    """One update of some tensors in place, with their gradients and states."""

    def __call__(
        self,
        pieces: list[Tensor],
        gradients: list[Tensor],
        states: list[dict[str, Any]],
        training: Training,
        *,
        lr: float,
        weight_decay: float,
    ) -> None: ...


class FusedOptimizer:
    """The part of a `torch.optim.Optimizer` that `InnerOptimizer` uses, with the same names.

    Args:
        groups: each with `params` and `weight_decay`.
    """

    def __init__(self, update: Update, groups: list[dict[str, Any]], training: Training) -> None:
        self._update = update
        self._training = training
        self.param_groups = [
            {**group, "lr": training.learning_rate, "fused": True} for group in groups
        ]
        self.state: defaultdict[nn.Parameter, dict[str, Any]] = defaultdict(dict)

    @torch.no_grad()
    def step(self) -> None:
        """Do one update with the present gradients."""
        for group in self.param_groups:
            pieces = group["params"]
            states = [self.state[piece] for piece in pieces]
            self._update(
                pieces,
                [piece.grad for piece in pieces],
                states,
                self._training,
                lr=group["lr"],
                weight_decay=group["weight_decay"],
            )


def update_by_adamw(
    pieces: list[Tensor],
    gradients: list[Tensor],
    states: list[dict[str, Any]],
    training: Training,
    *,
    lr: float,
    weight_decay: float,
) -> None:
    """Do what `torch.optim.AdamW(fused=True)` does in a step."""
    for piece, state in zip(pieces, states, strict=True):
        if not state:
            state["step"] = torch.zeros((), dtype=torch.float32, device=piece.device)
            state["exp_avg"] = torch.zeros_like(piece)
            state["exp_avg_sq"] = torch.zeros_like(piece)
    adamw(
        pieces,
        gradients,
        [state["exp_avg"] for state in states],
        [state["exp_avg_sq"] for state in states],
        [],
        [state["step"] for state in states],
        fused=True,
        amsgrad=False,
        maximize=False,
        beta1=training.beta1,
        beta2=training.beta2,
        eps=training.epsilon,
        lr=lr,
        weight_decay=weight_decay,
    )


def update_by_sgd(
    pieces: list[Tensor],
    gradients: list[Tensor],
    states: list[dict[str, Any]],
    training: Training,
    *,
    lr: float,
    weight_decay: float,
) -> None:
    """Do what `torch.optim.SGD(fused=True)` does in a step."""
    buffers = [state.get("momentum_buffer") for state in states] if training.momentum else []
    sgd(
        pieces,
        gradients,
        buffers,
        fused=True,
        momentum=training.momentum,
        dampening=0.0,
        nesterov=False,
        maximize=False,
        lr=lr,
        weight_decay=weight_decay,
    )
    for state, buffer in zip(states, buffers, strict=False):
        state["momentum_buffer"] = buffer
