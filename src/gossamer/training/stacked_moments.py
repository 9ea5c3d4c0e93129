"""AdamW and SGD for several replicas at once, on their stacked vectors."""

import math
from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from gossamer.errors import ConfigError
from gossamer.training.layout import ParameterLayout
from gossamer.training.settings import Training

# The settings that batched training supports. A new one is refused until it is listed here.
_SUPPORTED = {
    "workers",
    "rounds",
    "batch_size",
    "sequence_length",
    "optimizer",
    "learning_rate",
    "beta1",
    "beta2",
    "epsilon",
    "momentum",
    "weight_decay",
    "clip_norm",
    "schedule",
    "warmup_steps",
    "schedule_steps",
    "final_learning_rate",
    "device",
    "compile",
}


def refuse_unbatched(training: Training) -> None:
    """Raise `ConfigError` for settings that only unbatched training supports."""
    if training.optimizer not in ("adamw", "sgd"):
        raise ConfigError(
            f"run.batched: replicas are computed together with the optimizers adamw and sgd; "
            f"train.optimizer is {training.optimizer!r}: use one of them, or leave run.batched out"
        )
    for name, field in type(training).model_fields.items():
        value = getattr(training, name)
        if name not in _SUPPORTED and value != field.default:
            raise ConfigError(
                f"run.batched: train.{name} = {value!r} is not possible where replicas are "
                f"computed together; leave one of them out"
            )


class StackedMoments:
    """The inner optimizers of M replicas.

    Args:
        parameters: [M, P], updated in place.
        states: the optimizer state of each replica, as `InnerOptimizer.state_tensors` gives them;
            copied.
    """

    def __init__(
        self,
        training: Training,
        layout: ParameterLayout,
        parameters: Tensor,
        states: Sequence[Mapping[str, Tensor]],
    ) -> None:
        self._training = training
        self._num_decayed = layout.num_decayed
        self._parameters = parameters
        bounds = [(0, layout.num_decayed), (layout.num_decayed, layout.numel)]
        self._slices = [slice(start, stop) for start, stop in bounds if start < stop]
        names = ["exp_avg", "exp_avg_sq"]
        if training.optimizer == "sgd":
            names = ["momentum_buffer"] if training.momentum else []
        self._moments = {name: torch.zeros_like(parameters) for name in names}
        self._steps = [0] * len(states)
        for row, state in enumerate(states):
            for name, value in state.items():
                index, _, key = name.partition(".")
                if key == "step":
                    self._steps[row] = int(value)
                else:
                    self._moments[key][row, self._slices[int(index)]] = value

    def step(self, gradients: Tensor, rates: Sequence[float]) -> None:
        """Do one update of the first N replicas, as torch's own optimizers do it.

        Args:
            gradients: [N, P], overwritten.
            rates: learning rate of each.
        """
        count = len(rates)
        parameters = self._parameters[:count]
        for row in range(count):
            self._steps[row] += 1
        moments = [moment[:count] for moment in self._moments.values()]
        if self._training.optimizer == "sgd":
            self._sgd(parameters, gradients, moments, _column(rates, parameters))
        else:
            self._adamw(parameters, gradients, moments, rates)

    def _sgd(
        self, parameters: Tensor, gradients: Tensor, moments: Sequence[Tensor], rate: Tensor
    ) -> None:
        decayed = slice(0, self._num_decayed)
        decay = self._training.weight_decay
        gradients[:, decayed].add_(parameters[:, decayed], alpha=decay)
        if moments:
            gradients = moments[0].mul_(self._training.momentum).add_(gradients)
        parameters.sub_(gradients * rate)

    def _adamw(
        self,
        parameters: Tensor,
        gradients: Tensor,
        moments: Sequence[Tensor],
        rates: Sequence[float],
    ) -> None:
        training, steps = self._training, self._steps
        first, second = moments
        kept = _column([1 - rate * training.weight_decay for rate in rates], parameters)
        parameters[:, : self._num_decayed].mul_(kept)
        first.lerp_(gradients, 1 - training.beta1)
        second.mul_(training.beta2).addcmul_(gradients, gradients, value=1 - training.beta2)
        pairs = list(zip(rates, steps, strict=False))
        size = _column([-rate / (1 - training.beta1**step) for rate, step in pairs], parameters)
        scale = _column([math.sqrt(1 - training.beta2**step) for _, step in pairs], parameters)
        denominator = second.sqrt().div_(scale).add_(training.epsilon)
        parameters.addcdiv_(first * size, denominator)

    def state(self, row: int) -> dict[str, Tensor]:
        """Return a replica's state, as `InnerOptimizer.load_state_tensors` takes it; views."""
        state: dict[str, Tensor] = {}
        for index, piece in enumerate(self._slices):
            if self._training.optimizer == "adamw":
                state[f"{index}.step"] = torch.tensor(
                    float(self._steps[row]), device=self._parameters.device
                )
            state |= {f"{index}.{key}": m[row, piece] for key, m in self._moments.items()}
        return state


def _column(values: Sequence[float], like: Tensor) -> Tensor:
    """Return a column [N, 1] with one value for each row."""
    return torch.tensor(values, dtype=like.dtype, device=like.device)[:, None]
