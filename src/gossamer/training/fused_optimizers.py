"""AdamW and SGD by PyTorch's fused kernels, without its `Optimizer` classes.

The first `torch.optim.Optimizer` of a process imports PyTorch's compiler, which takes seconds in
each worker process, almost as long as importing the rest of it. The functional interface does not.
"""

from abc import ABC, abstractmethod
from collections import defaultdict
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.adamw import adamw
from torch.optim.sgd import sgd

from gossamer.training.settings import Training

_Entries = dict[str, Any]


class FusedOptimizer(ABC):
    """The part of a `torch.optim.Optimizer` that `InnerOptimizer` uses, with the same names.

    Args:
        groups: each with `params` and `weight_decay`.
    """

    def __init__(self, groups: list[dict[str, Any]], training: Training) -> None:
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
            self._update(group, [piece.grad for piece in pieces], [self.state[p] for p in pieces])

    @abstractmethod
    def _update(self, group: _Entries, gradients: list[Tensor], states: list[_Entries]) -> None:
        """Update a group's tensors in place, with their gradients and states."""


class FusedAdamW(FusedOptimizer):
    """Does what `torch.optim.AdamW(fused=True)` does in a step."""

    def _update(self, group: _Entries, gradients: list[Tensor], states: list[_Entries]) -> None:
        pieces, training = group["params"], self._training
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
            lr=group["lr"],
            weight_decay=group["weight_decay"],
        )


class FusedSGD(FusedOptimizer):
    """Does what `torch.optim.SGD(fused=True)` does in a step."""

    def _update(self, group: _Entries, gradients: list[Tensor], states: list[_Entries]) -> None:
        pieces, training = group["params"], self._training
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
            lr=group["lr"],
            weight_decay=group["weight_decay"],
        )
        for state, buffer in zip(states, buffers, strict=False):
            state["momentum_buffer"] = buffer
