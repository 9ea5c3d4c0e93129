"""The limits of learning-rate scaling: Adam's safe rate, and SGD's noise limit.

The *safe rate* is the learning rate up to which scaling may raise a program's.
Adam moves a weight by about its learning rate, so the safe rate is a small share of a typical
weight. Optimizers whose steps depend on the gradient's size, such as SGD, have none.

The *noise limit* is the learning rate up to which SGD bears the gradients of a smaller batch.
Near a minimum, gradient noise adds about rate * |gradient|^2 / (4 * (1 - momentum)) to SGD's loss.
A rate is far from unstable while that is at most a quarter of the loss itself. So the limit is
Polyak's step size, (1 - momentum) * loss / |gradient|^2, from running means of both.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

from torch import Tensor, nn

from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.values import as_one_call
from gossamer.training.layout import embeddings_of
from gossamer.training.optimizers.weight_points import is_ordinary
from gossamer.training.tensor_kinds import dense_parts

_SAFE_SHARE = 0.005  # of a typical weight
_ADAPTER_GAIN_MAX = 10.0  # a model bears longer steps where few of its weights take them
_ADAPTER_RATE_MAX = 5e-4  # published sweeps of LoRA are mostly best below this
_ADAM_RMS = 0.2  # of an update at rate 1, to which Muon's are usually matched
_USUAL_WEIGHT = 0.02
_SAMPLED = 1 << 16  # values of a matrix
MEASURED_EVERY = 4  # steps; a measurement waits for the device
_DECAY = 0.75  # of the running sums, at each measurement


@as_one_call
def safe_rate(model: nn.Module) -> float:
    """Return the rate up to which Adam's may be raised, from a model's weights at the start."""
    embeddings = embeddings_of(model)
    matrices = [
        parameter
        for parameter in model.parameters()
        if parameter.ndim > 1 and parameter not in embeddings
    ]
    num_trained = sum(matrix.numel() for matrix in matrices if matrix.requires_grad)
    if not num_trained:
        return 0.0
    # Embeddings are rarely quantised, and stand in for the matrices that are.
    assumed = min([_USUAL_WEIGHT, *(_magnitude(table, _USUAL_WEIGHT) for table in embeddings)])
    if_all_train = _SAFE_SHARE * _typical_weight(matrices, assumed)
    num_weights = sum(map(_num_weights, matrices))
    gain = min(_ADAPTER_GAIN_MAX, math.sqrt(num_weights / num_trained))
    return _rounded(min(if_all_train * gain, max(if_all_train, _ADAPTER_RATE_MAX)))


def safe_rate_of_tables(model: nn.Module) -> float:
    """Return the safe rate for the trained embeddings, whose weights are often far larger."""
    tables = [table for table in _tables_of(model) if table.requires_grad]
    return _rounded(_SAFE_SHARE * _typical_weight(tables, _USUAL_WEIGHT)) if tables else 0.0


def _tables_of(model: nn.Module) -> Iterable[Tensor]:
    kinds = nn.Embedding, nn.EmbeddingBag
    return (module.weight for module in model.modules() if isinstance(module, kinds))


def is_of_adam(group: Mapping[str, Any]) -> bool:
    """Return whether a parameter group has the settings of Adam's family."""
    return "betas" in group and "eps" in group


def safe_rate_in(group: Mapping[str, Any], of_adam: float) -> float:
    """Return the rate at which a group's optimizer steps as far as Adam does; 0 if unknown.

    Settings tell the optimizer, as each has several implementations.
    """
    if "beta2_decay" in group or group.get("scale_parameter"):  # Adafactor, relative to the weights
        return _SAFE_SHARE
    if "scale_parameter" in group or is_of_adam(group):
        return of_adam
    if "centered" in group:  # RMSprop, whose momentum is a sum
        return of_adam * (1 - float(group.get("momentum", 0)))
    if group.get("adjust_lr_fn") == "match_rms_adamw":  # Muon
        return of_adam
    if "adjust_lr_fn" in group:  # Muon as published: an update's RMS is 1 / sqrt(columns)
        columns = min((matrix.shape[-1] for matrix in group["params"]), default=0)
        return _rounded(of_adam * _ADAM_RMS * math.sqrt(columns))
    return 0.0


def _rounded(rate: float) -> float:
    return float(f"{rate:.2g}")  # so that devices and shards rarely make a difference


def _typical_weight(matrices: Sequence[Tensor], assumed: float) -> float:
    """Return the median over all weights of their matrices' RMS."""
    sizes = sorted((_magnitude(matrix, assumed), _num_weights(matrix)) for matrix in matrices)
    counts = list(accumulate(count for _, count in sizes))
    return next(size for (size, _), n in zip(sizes, counts, strict=True) if 2 * n >= counts[-1])


def _num_weights(matrix: Tensor) -> int:
    """Return a matrix's size; bitsandbytes packs several weights into an element."""
    return math.prod(getattr(getattr(matrix, "quant_state", None), "shape", None) or matrix.shape)


def _magnitude(matrix: Tensor, assumed: float) -> float:
    """Return the RMS of some of this process's rows; `assumed` if they cannot be read."""
    is_packed = matrix.element_size() == 1 or hasattr(matrix, "quant_state")
    if is_packed or matrix.is_meta or not (matrix.is_floating_point() and is_ordinary(matrix)):
        return assumed
    beat()
    (local,) = dense_parts(matrix.detach())
    stride = 1 + local.numel() // _SAMPLED
    size = float(local[::stride].float().square().mean().sqrt())
    return size if math.isfinite(size) else assumed


class GradientNoise(NamedTuple):
    """Running sums of a site's loss, and of the squared norm of the gradient that SGD gets."""

    loss: float = 0.0
    squared_norm: float = 0.0

    def after(self, loss: float, squared_norm: float) -> GradientNoise:
        """Return the sums with one more measurement, unless that is not finite."""
        if not math.isfinite(loss + squared_norm):
            return self
        return GradientNoise(_DECAY * self.loss + loss, _DECAY * self.squared_norm + squared_norm)

    def limit(self, group: Mapping[str, Any]) -> float:
        """Return a parameter group's noise limit; 0 without a gradient and a positive loss."""
        if not is_of_sgd(group):
            return math.inf
        if self.loss <= 0 or not self.squared_norm:
            return 0.0
        momentum = float(group.get("momentum", 0))
        return (1 - momentum) * self.loss / self.squared_norm


def is_of_sgd(group: Mapping[str, Any]) -> bool:
    """Return whether a parameter group's steps may grow with its gradients.

    Adaptive optimizers divide by the gradients' size, with an `eps`, or take signs, as Lion does.
    """
    return not any(name in group for name in ("eps", "betas"))


def is_of_adagrad(group: Mapping[str, Any]) -> bool:
    """Return whether a parameter group has the settings of Adagrad, or of its variant Adadelta."""
    is_of_adadelta = "rho" in group and "betas" not in group
    return "eps" in group and ("lr_decay" in group or is_of_adadelta)
