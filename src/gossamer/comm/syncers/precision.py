"""Coarse quantisation works only if later merges correct its error, so some merges use more bits.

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
_SHORT_WAIT_S = 10.0  # less than a run takes to start
_SHORT_WAIT_STEPS = 30  # learners count transfers in whole steps, too coarsely for less
_LONGER_RATIO = 2  # from which an interval is clearly longer than another


def overdue_after(*, usual_steps: int, round_steps: int) -> int:
    """Return the steps beyond which a merge is *overdue*: twice a round's and the usual merge's."""
    return _LONGER_RATIO * max(round_steps, usual_steps)


def is_overdue(steps: int, *, usual_steps: int, round_steps: int) -> bool:
    """Return whether a merge is known to be overdue; `usual_steps` of 0 means unknown."""
    is_known = usual_steps > 0
    return is_known and steps > overdue_after(usual_steps=usual_steps, round_steps=round_steps)


def deserves_precision(steps: int, *, usual_steps: int, wanted_steps: int, run_steps: int) -> bool:
    """Return whether a last or overdue merge of `steps` steps should be sent with more bits.

    It should if it covers a large share of the run, or if the link has bandwidth to spare.

    Args:
        usual_steps: the interval between the fragment's previous merges.
        wanted_steps: the interval that a fast link would give.
    """
    return steps > _LARGE_SHARE * run_steps or usual_steps <= _LONGER_RATIO * wanted_steps


def is_worth_waiting(steps: int, *, step_s: float, transfer_s: float, size_ratio: float) -> bool:
    """Return whether sites should wait for the further bits of a last merge of `steps` steps.

    They should if that is short, or no longer than those steps took.

    Args:
        transfer_s: the time that the links need for a usual merge.
        size_ratio: a precise payload's size over a usual one's.
    """
    further_s = (size_ratio - 1) * transfer_s
    return further_s <= max(_SHORT_WAIT_S, _SHORT_WAIT_STEPS * step_s, steps * step_s)


def precise_codec(usual: str, numel: int) -> str:
    """Return the higher-precision codec for `numel` values: int8, unless `usual` is as large."""
    if usual == PLAIN:
        return usual
    return max(usual, PRECISE_CODEC, key=lambda name: codec_of(name).num_bytes(numel))


def answer_widths(encoding: Encoding) -> tuple[float, float]:
    """Return the bytes per parameter that a learner sends: usually, and at higher precision."""
    numel = 2**20
    usual = "fp32" if encoding.codec == PLAIN else encoding.codec
    precise = precise_codec(usual, numel) if encoding.keeps_error else usual
    return codec_of(usual).num_bytes(numel) / numel, codec_of(precise).num_bytes(numel) / numel


def codec_of_payload(payload: Tensor, usual: str, numel: int) -> str:
    """Infer from its size whether a payload has the `usual` codec or the higher-precision one.

    Return that codec's name. `numel` is the number of encoded values.
    """
    precise = precise_codec(usual, numel)
    is_precise = precise != usual and payload.numel() == codec_of(precise).num_bytes(numel)
    return precise if is_precise else usual
