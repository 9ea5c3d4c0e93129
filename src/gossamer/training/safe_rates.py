"""The *safe rate*: the learning rate up to which learning-rate scaling may raise a program's.

Adam moves a weight by about its learning rate, so the safe rate is a small share of a typical
weight. Optimizers whose steps depend on the gradient's size, such as SGD, have none.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Any

from torch import Tensor, nn

from gossamer.core.heartbeat import beat
from gossamer.core.tensors import as_one_call
from gossamer.training.layout import embeddings_of
from gossamer.training.tensor_kinds import dense_parts
from gossamer.training.weight_points import is_ordinary

_SAFE_SHARE = 0.005  # of a typical weight
_ADAPTER_GAIN_MAX = 10.0  # a model bears longer steps where few of its weights take them
_ADAPTER_RATE_MAX = 5e-4  # published sweeps of LoRA are mostly best below this
_ADAM_RMS = 0.2  # of an update at rate 1, to which Muon's are usually matched
_USUAL_WEIGHT = 0.02
_SAMPLED = 1 << 16  # values of a matrix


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
