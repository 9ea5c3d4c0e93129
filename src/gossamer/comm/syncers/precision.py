"""Few bits suffice only if later merges soon make up for the rounding, so some merges take more.

With `Encoding.keeps_error` and `keeps_error_down`, no rounding error is lost:

    learner:  sent = round(weights - global weights)      later: weights += update - sent
    syncer:   error += outer step(mean of sent);   update = round(error);   error -= update

This is the scheme of CocktailSGD (Wang et al. 2023). No merge follows a learner's last one, and the
error of a merge after an outage is as large as many usual updates. Such merges may be *precise*:
they use `PRECISE_CODEC`. A receiver tells the two codecs apart by the payload's size.
"""

from __future__ import annotations

from torch import Tensor

from gossamer.codec import PLAIN, codec_of
from gossamer.comm.coding import Encoding

PRECISE_CODEC = "int8"
_LARGE_SHARE = 0.1  # of a run's steps; the rounding error of fewer hardly changes the model
_LONGER_RATIO = 2  # from which an interval is clearly longer than another


def is_overdue(steps: int, *, usual_steps: int, round_steps: int) -> bool:
    """Return whether a merge has far more steps than the one before, if that is known (not 0)."""
    return usual_steps > 0 and steps > _LONGER_RATIO * max(round_steps, usual_steps)


def deserves_precision(steps: int, *, usual_steps: int, wanted_steps: int, run_steps: int) -> bool:
    """Return whether a last or overdue merge has much of the run, or the link has time to spare.

    Args:
        usual_steps: the interval between the fragment's previous merges.
        wanted_steps: the interval that a fast link would give.
    """
    return steps > _LARGE_SHARE * run_steps or usual_steps <= _LONGER_RATIO * wanted_steps


def precise_codec(usual: str, numel: int) -> str:
    """Return the codec of a precise merge: the usual one, if its payload is no smaller."""
    if usual == PLAIN:
        return usual
    return max(usual, PRECISE_CODEC, key=lambda name: codec_of(name).num_bytes(numel))


def answer_widths(encoding: Encoding) -> tuple[float, float]:
    """Return the bytes for each value in a usual answer, and in a precise one."""
    numel, usual = 2**20, "fp32" if encoding.codec == PLAIN else encoding.codec
    precise = precise_codec(usual, numel) if encoding.keeps_error else usual
    return codec_of(usual).num_bytes(numel) / numel, codec_of(precise).num_bytes(numel) / numel


def codec_of_payload(payload: Tensor, usual: str, numel: int) -> str:
    """Return the codec of a payload of `numel` values, which may be of a precise merge."""
    precise = precise_codec(usual, numel)
    is_precise = precise != usual and payload.numel() == codec_of(precise).num_bytes(numel)
    return precise if is_precise else usual
