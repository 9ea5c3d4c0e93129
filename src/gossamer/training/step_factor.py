"""The factor on inner steps that makes up for the updates that a run takes away.

Sites that divide a program's data take fewer steps than the program alone, by a ratio called the
*cut*, and their mean moves about as far as one of them. So each group of parameters steps with

    min(cut * rate, headroom * highest rate so far),   headroom = max(1, safe rate / peak rate)

Adam moves a weight by about its rate, so the *safe rate* is a small share of a typical weight.
A group at that rate or above has no headroom, nor has one whose steps depend on the gradient's
size, as with SGD. It gets a factor only with `always`: the formula then delays its decay.
`benchmarks/same_model` has the evidence.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate
from typing import Any, TypeVar

import torch
from torch import Tensor, nn

from gossamer.training.layout import embeddings_of
from gossamer.training.tensor_kinds import dense_parts
from gossamer.training.weight_points import is_ordinary

Rate = TypeVar("Rate", float, Tensor)

_SAFE_SHARE = 0.005  # of a typical weight
_ADAPTER_GAIN_MAX = 10.0  # a model bears longer steps where few of its weights take them
_ADAPTER_RATE_MAX = 5e-4  # published sweeps of LoRA are mostly best below this
_ADAM_RMS = 0.2  # of an update at rate 1, to which Muon's are usually matched
_USUAL_WEIGHT = 0.02
_SAMPLED = 1 << 16  # values of a matrix


def scaled_rate(
    rate: Rate, highest: Rate, *, cut: float, peak: float, safe: float, always: bool = False
) -> Rate:
    """Return the rate to step with; tensors are not read, as that would wait for their device.

    Args:
        highest: the program's highest rate so far, with this one.
        peak: the highest that it has declared; it may go beyond that. 0: `highest` counts.
        safe: from `safe_rate`; 0 if the optimizer has none.
    """
    least: Any = torch.clamp_max if isinstance(rate, Tensor) else min
    most: Any = torch.clamp_min if isinstance(rate, Tensor) else max
    raised = least(highest * (safe / peak), safe) if peak else safe
    applies = always or (peak < safe and highest < safe)
    scaled: Rate = least(rate + rate * applies * max(0.0, cut - 1), most(highest, raised))
    return scaled


def outer_gain_max(*, cut: float, factor: float, peak: float, safe: float) -> float:
    """Return the most by which the outer step may multiply inner steps that have this factor.

    With a raised peak, as in fine-tuning, both together move no further than one machine does.
    """
    return max(1.0, cut / factor) if cut > 1 and peak < safe else math.inf


def share_of_largest(batch_sizes: Sequence[int]) -> float:
    """Return the cut for each site that trains: the program alone has the largest batch."""
    return sum(batch_sizes) / (len(batch_sizes) * max(batch_sizes))


def safe_rate(model: nn.Module, *, caps_adapters: bool = True) -> float:
    """Return the rate up to which Adam's may be raised, from a model's weights at the start."""
    embeddings = embeddings_of(model)
    matrices = [own for own in model.parameters() if own.ndim > 1 and own not in embeddings]
    trained = sum(own.numel() for own in matrices if own.requires_grad)
    if not trained:
        return 0.0
    # Embeddings are rarely quantised, and stand in for the matrices that are.
    assumed = min([_USUAL_WEIGHT, *(_magnitude(own, _USUAL_WEIGHT) for own in embeddings)])
    if_all_train = _SAFE_SHARE * _typical_weight(matrices, assumed)
    gain = min(_ADAPTER_GAIN_MAX, math.sqrt(sum(map(_num_weights, matrices)) / trained))
    most = max(if_all_train, _ADAPTER_RATE_MAX) if caps_adapters else math.inf
    return _rounded(min(if_all_train * gain, most))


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
    (local,) = dense_parts(matrix.detach())
    size = float(local[:: 1 + local.numel() // _SAMPLED].float().square().mean().sqrt())
    return size if math.isfinite(size) else assumed


def describe_factor(*, cut: float, peak: float | None, safe: float, always: bool) -> str:
    """Return the learning-rate scaling in words.

    Args:
        peak: the schedule's. None without a scheduler, as the loop may then set any rate.
    """
    if peak is None and safe:
        how = f"up to x{cut:.3g} below lr={safe:g}" + ", or as the rate decays" * always
    elif peak is not None and peak < safe:
        factor = min(cut, safe / peak) if peak else cut
        later = f" at the peak, and up to x{cut:.3g} as the rate decays" * (factor < 0.99 * cut)
        how = f"x{factor:.3g}{later}"
    elif always:
        how = f"up to x{cut:.3g} as the rate decays"
    else:
        scope = f"applies only below lr={safe:g} for" if safe else "does not apply to"
        return f"no learning-rate scaling, which {scope} this model and optimizer"
    return f"learning-rate scaling: {how} (method.step_factor=off disables it)"
