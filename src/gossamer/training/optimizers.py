"""The inner optimizer of one replica, and the learning rate of a step.

The optimizers work on the replica's flat vector instead of a list of tensors: on one slice with
weight decay and one without, so that a step is one fused call for each. Optimizers that depend on
the shapes of tensors, such as Muon, get a view for each tensor.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from gossamer.training.fused_optimizers import FusedOptimizer, update_by_adamw, update_by_sgd
from gossamer.training.layout import ParameterLayout, Slot, embeddings_of, merge
from gossamer.training.optimizer_classes import own_optimizer
from gossamer.training.plain_values import (
    GroupNumbers,
    is_in_group,
    with_plain_values,
    without_plain_values,
)
from gossamer.training.settings import Training


def learning_rate_at(step: int, training: Training, total_steps: int) -> float:
    """The inner learning rate of a step, a function of the global step alone.

    Args:
        step: index of the inner step that is about to be done, 0-based.
        total_steps: inner steps in the run; the end of the cosine unless `schedule_steps` is set.
    """
    if step < training.warmup_steps:
        return training.learning_rate * (step + 1) / training.warmup_steps
    if training.schedule == "constant":
        return training.learning_rate
    horizon = training.schedule_steps or total_steps
    progress = (step - training.warmup_steps) / max(1, horizon - training.warmup_steps)
    floor = training.final_learning_rate
    cosine = 0.5 * (1 + math.cos(math.pi * min(1.0, progress)))
    return training.learning_rate * (floor + (1 - floor) * cosine)


class InnerOptimizer:
    """PyTorch's optimizers on a flat vector.

    Args:
        parameters: [P], updated in place.
        gradient: [P], read at each step; may be shared with other replicas.
        num_decayed: number of leading elements with weight decay.
        layout: offset of each tensor, for optimizers that depend on shapes (`needs_shapes`).
        hidden: names of the matrices that Muon is for; see `hidden_matrices`.
    """

    def __init__(
        self,
        parameters: Tensor,
        gradient: Tensor,
        num_decayed: int,
        training: Training,
        *,
        layout: ParameterLayout | None = None,
        hidden: Collection[str] = (),
    ) -> None:
        self._parameters = parameters
        self._gradient = gradient
        self._training = training
        self._pieces: list[nn.Parameter] = []
        self._owners: list[Optimizer] = []  # of each piece
        self._numbers: dict[Optimizer, GroupNumbers] = {}
        if not needs_shapes(training.optimizer):
            kind = _adamw if training.optimizer == "adamw" else _sgd
            bounds = [slice(0, num_decayed), slice(num_decayed, parameters.numel())]
            self._add(kind, [self._flat(bounds[:1]), self._flat(bounds[1:])])
            return
        assert layout is not None
        if training.optimizer == "muon":
            chosen = [slot for slot in layout.slots if slot.name in hidden]
            rest = [slot for slot in layout.slots if slot.name not in hidden]
            decayed = [
                merge(slice(slot.offset, slot.end) for slot in rest if slot.decay is decay)
                for decay in (True, False)
            ]
            self._add(_muon, [self._shaped(chosen), []])
            self._add(_adamw, [self._flat(slices) for slices in decayed])
        else:
            of_kind = [[s for s in layout.slots if s.decay is decay] for decay in (True, False)]
            self._add(_own, [self._shaped(slots) for slots in of_kind])

    def _piece(self, start: int, stop: int, shape: Sequence[int]) -> nn.Parameter:
        piece = nn.Parameter(self._parameters[start:stop].view(shape))
        piece.grad = self._gradient[start:stop].view(shape)
        return piece

    def _flat(self, slices: Iterable[slice]) -> list[nn.Parameter]:
        return [self._piece(s.start, s.stop, [-1]) for s in slices if s.start < s.stop]

    def _shaped(self, slots: Iterable[Slot]) -> list[nn.Parameter]:
        return [self._piece(slot.offset, slot.end, slot.shape) for slot in slots]

    def _add(self, build: Build, pieces: Sequence[list[nn.Parameter]]) -> None:
        """Add an optimizer for pieces with weight decay, and for others without."""
        decays = (self._training.weight_decay, 0.0)
        groups: list[dict[str, Any]] = [
            {"params": group, "weight_decay": decay}
            for group, decay in zip(pieces, decays, strict=True)
            if group
        ]
        if groups:
            optimizer = build(groups, self._training)
            own = [piece for group in pieces for piece in group]
            self._pieces += own
            self._owners += [optimizer] * len(own)
            self._numbers[optimizer] = GroupNumbers(optimizer)

    def step(self, learning_rate: float) -> None:
        """Do one update with the present gradient."""
        for optimizer in self._numbers:
            for group in optimizer.param_groups:
                group["lr"] = learning_rate
            optimizer.step()

    def state_tensors(self) -> dict[str, Tensor]:
        """Return the moments and counters by name, not copied; empty before the first step."""
        counted = {
            piece: changed
            for numbers in self._numbers.values()
            for piece, changed in numbers.by_parameter().items()
        }
        named = {
            f"{index}.{key}": value
            for index, (piece, optimizer) in enumerate(zip(self._pieces, self._owners, strict=True))
            for key, value in {**optimizer.state[piece], **counted[piece]}.items()
        }
        return with_plain_values(named)

    def load_state_tensors(self, tensors: dict[str, Tensor], *, copy: bool = True) -> None:
        """See `KeepsMoments.load_state_tensors`."""
        for optimizer in self._numbers:
            optimizer.state.clear()
        counted: dict[Tensor, dict[str, float]] = {piece: {} for piece in self._pieces}
        for name, value in without_plain_values(tensors).items():
            index, _, key = name.partition(".")
            piece, optimizer = self._pieces[int(index)], self._owners[int(index)]
            if is_in_group(key):
                counted[piece][key] = value
            elif isinstance(value, Tensor):
                own = value.clone() if copy else value
                optimizer.state[piece][key] = own.to(_device_of_state(key, piece, optimizer))
            else:
                optimizer.state[piece][key] = value
        for numbers in self._numbers.values():
            numbers.load(counted)


Optimizer = torch.optim.Optimizer | FusedOptimizer
Build = Callable[[list[dict[str, Any]], Training], Optimizer]


def needs_shapes(name: str) -> bool:
    """Return whether an optimizer works on each tensor in its own shape, not on flat slices."""
    return name not in ("adamw", "sgd")


def hidden_matrices(model: nn.Module) -> frozenset[str]:
    """Return the names of the trained matrices of hidden layers, which Muon is for.

    Embeddings and the model's last matrix, its output layer, are not among them.
    """
    every = list(model.named_parameters(remove_duplicate=False))
    matrices = [parameter for _, parameter in every if parameter.ndim == 2]
    outer = embeddings_of(model) | set(matrices[-1:])
    return frozenset(
        name
        for name, parameter in model.named_parameters()
        if parameter.ndim == 2 and parameter.requires_grad and parameter not in outer
    )


def _device_of_state(key: str, piece: nn.Parameter, optimizer: Optimizer) -> torch.device:
    """Return the device of a state: for step counts the CPU, unless a fused kernel reads them."""
    group = next(g for g in optimizer.param_groups if any(p is piece for p in g["params"]))
    if key == "step" and not (group.get("fused") or group.get("capturable")):
        return torch.device("cpu")
    return piece.device


def _sgd(groups: list[dict[str, Any]], training: Training) -> FusedOptimizer:
    return FusedOptimizer(update_by_sgd, groups, training)


def _adamw(groups: list[dict[str, Any]], training: Training) -> FusedOptimizer:
    return FusedOptimizer(update_by_adamw, groups, training)


def _muon(groups: list[dict[str, Any]], training: Training) -> torch.optim.Optimizer:
    """Muon, its updates scaled to the size of AdamW's, so that one learning rate suits both.

    Source: J. Liu et al., "Muon is Scalable for LLM Training", 2025, arXiv:2502.16982.
    """
    return torch.optim.Muon(
        groups,
        lr=training.learning_rate,
        momentum=training.momentum,
        adjust_lr_fn="match_rms_adamw",
    )


def _own(groups: list[dict[str, Any]], training: Training) -> torch.optim.Optimizer:
    return own_optimizer(training.optimizer, groups, training.learning_rate)
