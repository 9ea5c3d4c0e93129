"""The inner optimizer of one replica, and the learning rate of a step.

The optimizers work on the replica's flat vector instead of a list of tensors: on one slice with
weight decay and one without, so that a step is one fused call for each. Optimizers that depend on
the shapes of tensors, such as Muon, get a view for each tensor.

AdamW and SGD call PyTorch's fused kernels without its `Optimizer` classes.
The first `torch.optim.Optimizer` of a process imports PyTorch's compiler, which takes seconds in
each worker process, almost as long as importing the rest of it. The functional interface does not.
"""

import math
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim.adamw import adamw
from torch.optim.sgd import sgd

from gossamer.training.layout import ParameterLayout, Slot, embeddings_of, merge
from gossamer.training.optimizers.plain_values import with_plain_values, without_plain_values
from gossamer.training.optimizers.state import OWN, Entries, OptimizerState
from gossamer.training.settings import Training, is_own, own_optimizer

_Entries = dict[str, Any]


class _FusedOptimizer(ABC):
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


class _FusedAdamW(_FusedOptimizer):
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


class _FusedSGD(_FusedOptimizer):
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
        self._states: list[OptimizerState] = []
        self._is_own = is_own(training.optimizer)
        if not needs_shapes(training.optimizer):
            kind = _FusedAdamW if training.optimizer == "adamw" else _FusedSGD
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
            self._add(_FusedAdamW, [self._flat(slices) for slices in decayed])
        else:
            of_kind = [[s for s in layout.slots if s.decay is decay] for decay in (True, False)]
            self._own_pieces = [self._shaped(slots) for slots in of_kind]
            self._add(_own, self._own_pieces)
            self._mark_points()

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
        groups = _groups(pieces, self._training)
        if groups:
            self._pieces += [piece for group in pieces for piece in group]
            self._states.append(OptimizerState(build(groups, self._training)))

    @property
    def settings(self) -> dict[str, Any]:
        """Those of the first parameter group, by PyTorch's names."""
        group = self._states[0].optimizer.param_groups[0]
        return {name: value for name, value in group.items() if name != "params"}

    def step(self, learning_rate: float) -> None:
        """Do one update with the present gradient."""
        for state in self._states:
            state.points.follow()
            for group in state.optimizer.param_groups:
                group["lr"] = learning_rate
            state.optimizer.step()
        self._mark_points()

    def _mark_points(self) -> None:
        """Remember where the weights are: a method may move them before any step."""
        for state in self._states if self._is_own else ():  # the others have no points
            state.points.observe()
            state.points.mark()

    def state_tensors(self) -> dict[str, Tensor]:
        """Return the optimizer state by name, not copied; empty before the first step."""
        names: dict[Tensor | str, int] = {piece: i for i, piece in enumerate(self._pieces)}
        named = {
            f"{names.get(owner, OWN)}.{key}": value
            for state in self._states
            for owner, entries in state.read().items()
            for key, value in entries.items()
        }
        return with_plain_values(named)

    def load_state_tensors(self, tensors: dict[str, Tensor], *, copy: bool = True) -> None:
        """See `KeepsMoments.load_state_tensors`."""
        if not tensors and self._is_own:  # its constructor may make a part of its state
            groups = _groups(self._own_pieces, self._training)
            self._states = [OptimizerState(_own(groups, self._training))]
            self._mark_points()
            return
        given: Entries = {}
        for name, value in without_plain_values(tensors).items():
            index, _, key = name.partition(".")
            own = value.clone() if copy and isinstance(value, Tensor) else value
            given.setdefault(self._pieces[int(index)] if index else OWN, {})[key] = own
        for state in self._states:
            owners: list[Tensor | str] = [OWN, *state.parameters()]
            state.load({owner: given[owner] for owner in owners if owner in given})


Optimizer = torch.optim.Optimizer | _FusedOptimizer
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


def _groups(pieces: Sequence[list[nn.Parameter]], training: Training) -> list[dict[str, Any]]:
    decays = zip(pieces, (training.weight_decay, 0.0), strict=True)
    return [{"params": group, "weight_decay": decay} for group, decay in decays if group]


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
