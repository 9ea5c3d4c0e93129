"""The factor on inner steps that makes up for the updates that a run takes away.

Sites that divide a program's data take fewer steps than the program alone, by a ratio called the
*cut*, and their mean moves about as far as one of them. So each group of parameters steps with

    min(cut * rate, headroom * highest rate so far),   headroom = max(1, safe rate / peak rate)

Adam moves a weight by about its rate, so the *safe rate* is a small share of a typical weight.
A group at that rate or above, or of another optimizer, has no headroom. It gets no factor, unless
the setting is "always": the formula then delays its decay.
`benchmarks/same_model` has the evidence.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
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
_USUAL_WEIGHT = 0.02
_SAMPLED = 1 << 16  # values of a matrix


def scaled_rate(
    rate: Rate, highest: Rate, *, cut: float, peak: float, safe: float, always: bool = False
) -> Rate:
    """Return the rate to step with; tensors are not read, as that would wait for their device.

    Args:
        highest: the program's highest rate so far, with this one.
        peak: the highest that it has declared; it may go beyond that. 0: `highest` counts.
        safe: from `safe_rate`; 0 unless the optimizer is of Adam's family.
    """
    least: Any = torch.clamp_max if isinstance(rate, Tensor) else min
    most: Any = torch.clamp_min if isinstance(rate, Tensor) else max
    raised = least(highest * (safe / peak), safe) if peak else safe
    applies = always or (peak < safe and highest < safe)
    scaled: Rate = least(rate + rate * applies * max(0.0, cut - 1), most(highest, raised))
    return scaled


def share_of_largest(batch_sizes: Sequence[int]) -> float:
    """Return the cut for each site that trains: the program alone has the largest batch."""
    return sum(batch_sizes) / (len(batch_sizes) * max(batch_sizes))


def safe_rate(model: nn.Module) -> float:
    """Return the rate up to which Adam's may be raised, from a model's weights at the start."""
    embeddings = embeddings_of(model)
    matrices = [own for own in model.parameters() if own.ndim > 1 and own not in embeddings]
    total = sum(own.numel() for own in matrices)
    trained = sum(own.numel() for own in matrices if own.requires_grad)
    if not trained:
        return 0.0
    # Embeddings are rarely quantised, and stand in for the matrices that are.
    assumed = min([_USUAL_WEIGHT, *(_magnitude(own, _USUAL_WEIGHT) for own in embeddings)])
    sizes = sorted((_magnitude(own, assumed), own.numel()) for own in matrices)
    counts = accumulate(count for _, count in sizes)
    median = next(size for (size, _), n in zip(sizes, counts, strict=True) if 2 * n >= total)
    safe = _SAFE_SHARE * median * min(_ADAPTER_GAIN_MAX, math.sqrt(total / trained))
    return float(f"{safe:.2g}")  # so that devices and shards rarely make a difference


def _magnitude(matrix: Tensor, assumed: float) -> float:
    """Return the RMS of some of this process's rows; `assumed` if they cannot be read."""
    is_packed = matrix.element_size() == 1 or hasattr(matrix, "quant_state")
    if is_packed or matrix.is_meta or not (matrix.is_floating_point() and is_ordinary(matrix)):
        return assumed
    (local,) = dense_parts(matrix.detach())
    size = float(local[:: 1 + local.numel() // _SAMPLED].float().square().mean().sqrt())
    return size if math.isfinite(size) else assumed


def describe_factor(*, cut: float, peak: float, safe: float, always: bool) -> str:
    """Return the factor in words, for a schedule with this peak."""
    if peak >= safe and not always:
        why = (
            f"a rate of {peak:g} is high for these weights (a loop that sets rates below "
            f"{safe:g} gets one)"
            if safe
            else "it needs Adam and matrices"
        )
        return f"no step factor, as {why}"
    factor = scaled_rate(peak, peak, cut=cut, peak=peak, safe=safe) / peak if peak else cut
    later = f" at the peak rate, and up to {cut:.3g} as the rate falls" * (factor < 0.99 * cut)
    return f"step factor {factor:.3g}{later} (method.step_factor=off for none)"
