"""Tells a projection from other changes of weights, such as a decay or an update by hand.

A projection leaves its own result as it is, but for rounding. A small decay moves the weights no
further than rounding does, but it moves them on with each repeat.
"""

from collections.abc import Mapping

import torch
from torch import Tensor

from gossamer.program.state.projection_trace import Projection, shard_of

_ROUNDING = 1e-5  # of a tensor's norm, by which a second projection may move it in fp32
_REPEATS = 4
_STEADY = 3  # times the first move; a decay's moves add up to 4, and random errors to 2
_COPYING = {"copy", "to_copy", "clone"}


@torch.no_grad()
def is_at_rest(projection: Projection, weights: Mapping[int, Tensor]) -> bool:
    """Return whether a recording leaves this rank's weights as they are, but for rounding."""
    try:
        results = projection(weights)
        first = _distances(results, weights)
        # All ranks must rerun a collective equally often.
        if not any(first.values()) and not projection.has_collectives:
            return True
        for _ in range(_REPEATS - 1):
            results = projection({**weights, **results})
    except RuntimeError, IndexError:
        return False
    # The error of a sum may have the same sign in each repeat, as with `w / (norm + eps)`.
    may_creep = not all(map(_is_elementwise, projection.names))
    for slot, total in _distances(results, weights).items():
        shard = shard_of(weights[slot])
        precision = max(_ROUNDING, 2 * torch.finfo(shard.dtype).eps)  # a norm, and each value
        rounding = precision * _norm(shard)
        is_steady = total > _STEADY * first[slot]
        is_creep = may_creep and total <= rounding
        if first[slot] > rounding or (is_steady and not is_creep):
            return False
    return True


def _distances(results: Mapping[int, Tensor], weights: Mapping[int, Tensor]) -> dict[int, float]:
    return {slot: _norm(values - shard_of(weights[slot])) for slot, values in results.items()}


def _norm(values: Tensor) -> float:
    wide = torch.promote_types(values.dtype, torch.float32)
    return float(torch.linalg.vector_norm(values, dtype=wide))


def _is_elementwise(name: str) -> bool:
    if name in _COPYING:
        return True
    packet = getattr(torch.ops.aten, name, None)
    overloads = [] if packet is None else packet.overloads()
    return any(torch.Tag.pointwise in getattr(packet, overload).tags for overload in overloads)
