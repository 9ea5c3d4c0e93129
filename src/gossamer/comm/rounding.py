"""Rounding of an anchor and its outer momentum, so that a joiner receives them in fewer bits.

All workers of DiLoCo hold the same bits of both. With a codec a donor sends them rounded, which
halves the state transfer. The joiner sets a flag in its first vote; on that flag all workers round
their own in the same way, once, before the outer step, and so hold the same bits again. A run
without a joiner never rounds. The anchor changes by at most 2^-16 of its size.
"""

from dataclasses import dataclass

from torch import Tensor

from gossamer.comm.context import MethodState
from gossamer.comm.manifest import Writing

ROUNDED_ANCHOR: dict[str, Writing] = {
    "parameters": "fp24",
    "state.momentum": "bf16",
    "moments.*.exp_avg": "zero",
}
"""The formats in which a joiner receives an `AnchorState`, for `Method.rounded_for_joiners`.

With a byte for Adam's second moment these are six bytes a parameter. The first moment is of the
donor's last ten batches, and the joiner soon has its own.
"""


@dataclass(kw_only=True)
class AnchorState(MethodState):
    """A state that is equal on all workers, and that a joiner may receive rounded.

    Args:
        anchor: the last agreed parameters [P].
        momentum: the outer momentum [P].
        is_rounded: both are a donor's with fewer bits, and the others have yet to round theirs.
    """

    anchor: Tensor
    momentum: Tensor
    is_rounded: bool = False

    def note_rounded(self) -> None:
        self.is_rounded = True
