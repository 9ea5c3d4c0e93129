"""The rounding of a dense merge, whose errors later merges correct.

    learner:  sent = round(global weights - weights)      later: weights += sent - update
    syncer:   error += outer step(mean of sent);   update = round(error);   error -= update

This is the scheme of CocktailSGD (Wang et al. 2023). A learner's error stays in its weights. The
usual rounding is `gossamer.comm.codec.ternary`: in each block of 320, values below a fifth of the
largest become 0, and the others their sign times their mean magnitude.
"""

from enum import Enum, auto
from typing import Protocol

import torch
from torch import Tensor

from gossamer.comm.codec import codec_of
from gossamer.comm.codec.payloads import precise_codec
from gossamer.comm.codec.registry import unshortened


class Rounding(Enum):
    """The variant of a run's codec that a dense payload has; see `last_merge`."""

    USUAL = auto()
    PRECISE = auto()  # more bits; a receiver sees that in the payload's size
    UNSHORTENED = auto()  # the same bits, at a scale that keeps a block's own direction whole

    def codec(self, usual: str, numel: int) -> str:
        """Return the name of the codec for `numel` values."""
        if self is Rounding.PRECISE:
            return precise_codec(usual, numel)
        return unshortened(usual) if self is Rounding.UNSHORTENED else usual


class Coder(Protocol):
    """A codec for vectors of one length."""

    def encode(self, values: Tensor, /) -> Tensor: ...

    def decode(self, payload: Tensor, out: Tensor, /) -> Tensor: ...


def round_update(coder: Coder, before: Tensor, weights: Tensor, error: Tensor) -> Tensor:
    """Return the update for an outer step from `before` to `weights`; change those and the error.

    The syncer's weights become those that the learners compute from the update.
    `gossamer.comm.codec.loops.merge` does the mean, the step and this in one pass, with the same
    bits.
    """
    step = torch.sub(before, weights).add_(error)
    update = coder.encode(step)
    sent = coder.decode(update, weights)
    error.copy_(step.sub_(sent))
    torch.sub(before, sent, out=weights)
    return update


def codec_of_payload(payload: Tensor, usual: str, numel: int) -> str:
    """Infer from its size whether a payload has the `usual` codec or the higher-precision one.

    Return that codec's name. `numel` is the number of encoded values.
    """
    precise = precise_codec(usual, numel)
    is_precise = precise != usual and payload.numel() == codec_of(precise).num_bytes(numel)
    return precise if is_precise else usual
