"""Brings layers that a program has frozen in mid-run to rest.

Momentum would carry them on, and rounding leaves a remainder that merges only ever shrink. So each
learner names its frozen values beside its answers. Those that all answers name lose their momentum.
Their earlier steps are still merged, for a few *sweeps*, in each of which all values travel once.
Then each learner takes the global weights, the syncer drops its rounding error, and all is zero.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction
from functools import reduce

from torch import Tensor

from gossamer.comm.mixing.fragments import Fragment
from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.messages import FrozenValues, Pull, read
from gossamer.outer.zero_pages import clear
from gossamer.training.layout import pieces_in

Slices = tuple[slice, ...]

_SWEEPS = 4  # each leaves less than half of what was unsent
_SLICES_MAX = 80  # that a header holds; a syncer then knows only of the longest


@dataclass
class _Frozen:
    """A fragment's frozen values."""

    slices: Slices
    sweeps: Fraction = Fraction(0)  # of answers since they were frozen
    is_at_rest: bool = False


class FrozenAtLearner:
    """Follows the values that a learner's steps leave alone."""

    def __init__(self, ctx: LetterContext) -> None:
        self._ctx = ctx
        self._seen: Slices = ()
        self._by_fragment: dict[int, _Frozen] = {}

    def come_to_rest(self, part: Fragment) -> Slices:
        """Return the values that must take the global weights before this answer; mostly none."""
        frozen = self._of(part)
        if frozen is None or frozen.is_at_rest or frozen.sweeps < _SWEEPS:
            return ()
        frozen.is_at_rest = True
        return frozen.slices

    def beside_answer(self, part: Fragment, pull: Pull) -> FrozenValues | None:
        """Count an answer, and return the message that goes with it, if any."""
        frozen = self._of(part)
        if frozen is None:
            return None
        is_first = not frozen.sweeps  # as when a GAN freezes one network for some steps
        frozen.sweeps += Fraction(1, 1 if pull.form is None else pull.form.num_slices)
        if is_first:
            return None
        longest = sorted(frozen.slices, key=lambda own: own.start - own.stop)[:_SLICES_MAX]
        return FrozenValues(
            step=pull.step,
            part=part.index,
            is_at_rest=int(frozen.is_at_rest),
            starts=tuple(own.start for own in longest),
            stops=tuple(own.stop for own in longest),
        )

    def _of(self, part: Fragment) -> _Frozen | None:
        if self._ctx.replica.frozen is not self._seen:  # even equal ones have been trained between
            self._seen = self._ctx.replica.frozen
            self._by_fragment.clear()
        if part.index not in self._by_fragment:
            self._by_fragment[part.index] = _Frozen(_in_both(self._seen, part.slices))
        frozen = self._by_fragment[part.index]
        return frozen if frozen.slices else None


class FrozenAtSyncer:
    """Keeps a syncer's merges from moving the values that its learners have frozen."""

    def __init__(self, ctx: LetterContext) -> None:
        self._ctx = ctx
        self._at_rest: dict[int, Slices] = {}  # by fragment

    def common(self, part: Fragment, step: int, learners: Sequence[int]) -> tuple[Slices, Slices]:
        """Return the values that all these learners have frozen, and those that now come to rest.

        Args:
            step: that of the pull which they have answered.
        """
        arrived = set(self._ctx.arrived())
        senders = [m for m in learners if (m, FrozenValues.kind, part.index) in arrived]
        messages = [read(self._ctx, FrozenValues, sender, part.index) for sender in senders]
        named = [message for message in messages if message and message.step == step]
        if not named or len(named) < len(learners):
            return (), ()
        by_learner = (tuple(map(slice, own.starts, own.stops, strict=True)) for own in named)
        frozen = reduce(_in_both, by_learner, part.slices)
        at_rest = frozen if all(own.is_at_rest for own in named) else ()
        # Only once, as a program may still change frozen values by hand.
        is_new = self._at_rest.get(part.index) != at_rest
        self._at_rest[part.index] = at_rest
        return frozen, at_rest if is_new else ()


def clear_error(error: Tensor, part: Fragment, slices: Slices) -> None:
    """Set a fragment's rounding error to zero, in these slices of the flat vector."""
    for piece, values in pieces_in(part.slices, error):
        within = _in_both(slices, [piece])
        clear(values, [slice(own.start - piece.start, own.stop - piece.start) for own in within])


def _in_both(these: Sequence[slice], those: Sequence[slice]) -> Slices:
    ends = ((max(a.start, b.start), min(a.stop, b.stop)) for a in these for b in those)
    return tuple(slice(start, stop) for start, stop in sorted(ends) if start < stop)
