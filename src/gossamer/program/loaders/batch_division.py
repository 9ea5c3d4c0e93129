"""Divides a program's batch among the sites, so that the run keeps the program's optimizer steps.

The gradient accumulation shrinks first, which changes no micro-batch. Where that does not come near
a site's share, micro-batches shrink too: with `train.global_batch = "auto"` as far as a measurement
(`coupling`) has shown that to be harmless, and with "keep" in any case.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass
from fractions import Fraction

from gossamer.training.scaling.step_plan import StepPlan
from gossamer.training.settings import GlobalBatch

_GROWTH_WORTH_ADVICE = 1.5
_NEAR_ENOUGH = Fraction(9, 8)  # times a site's share; smaller micro-batches use a device less well
ENOUGH_EXAMPLES = 8
"""In a site's step, for its own token count and gradient norm to stand for the whole batch's."""


@dataclass(frozen=True)
class Lowered:
    """A size as the program has it, and as this site uses it."""

    program: int = 1
    site: int = 1

    @property
    def divisor(self) -> Fraction:
        return Fraction(self.program, self.site)


@dataclass(frozen=True)
class MicroBatchLimit:
    """The fewest examples with which a micro-batch trains as the program's does.

    Args:
        reason: why it is more than 1; it continues "as".
        is_measured: False if the micro-batch stays whole only because nothing is known.
    """

    least: int = 1
    reason: str = ""
    is_measured: bool = True


class BatchDivision:
    """The sizes that one site has lowered; they are settled before the run starts.

    Args:
        given: `train.global_batch`; None if it is unset.
        sites: the planned ones.
        by_default: the method divides batches, unless `given` says otherwise.
        has_given_length: --rounds or a token budget overrules the program's length.

    Attributes:
        setting: the value of `train.global_batch` that applies.
        accumulation: the micro-batches in a step; None unless the program has asked for it.
        micro_batch: the examples in a batch of the prepared loader.
        is_offloaded: the optimizer steps on the host, so that more steps would take too long.
        could_shrink: "keep" would lower a size that this site has left as it is.
    """

    accumulation: Lowered | None = None
    micro_batch = Lowered()
    is_offloaded = False
    could_shrink = False
    _accumulation_min = 1
    _limit: MicroBatchLimit | None = None
    _planned_micro_batch: int | None = None  # by `lower_both`

    def __init__(
        self,
        given: GlobalBatch | None = None,
        sites: int = 1,
        *,
        by_default: bool = False,
        has_given_length: bool = False,
    ) -> None:
        self.setting: GlobalBatch = given or ("auto" if by_default else "grow")
        self._gives_advice = given in (None, "auto")
        self._sites = sites
        self._has_given_length = has_given_length

    @property
    def divisor(self) -> Fraction:
        """The examples in a step of the program, divided by those in a step of this site."""
        return (self.accumulation or Lowered()).divisor * self.micro_batch.divisor

    def divides(self, *, has_own_data: bool) -> bool:
        """Return whether the batch of such a program is to be divided."""
        if self.setting != "auto":
            return self.setting == "keep"
        return not (has_own_data or self._has_given_length or self.is_offloaded)

    def share_of(self, size: int) -> int:
        """Return a site's share of a size, by as much as the batch is still to be divided."""
        return min(size, math.ceil(size * self.divisor / self._sites))

    def keep_enough_examples(self, micro_batch: int) -> None:
        """Leave a step `ENOUGH_EXAMPLES`, unless "keep" insists; call it before lowering sizes.

        Args:
            micro_batch: the examples in one batch of all this site's ranks.
        """
        if self.setting == "auto":
            self._accumulation_min = math.ceil(ENOUGH_EXAMPLES / micro_batch)

    def share_of_accumulation(self, count: int, *, by_epochs: bool = False) -> int:
        """Return the micro-batches that a site accumulates in place of `count`.

        That is rounded up, as a program that counts steps must not get fewer examples than alone.
        Epochs have the same examples either way, so they get the nearer batch.
        """
        share = self.share_of(count)
        exact = count * self.divisor / self._sites
        if by_epochs and self.setting == "auto" and exact**2 < share * (share - 1):
            share -= 1
        return min(count, max(share, self._accumulation_min))

    def lower_accumulation(
        self, count: int, *, by_epochs: bool = False, has_own_data: bool = False
    ) -> int:
        """Settle and return this site's accumulation, for a program that accumulates `count`."""
        if self.accumulation is None or self.accumulation.program != count:
            self.accumulation = None  # so that `share_of` leaves an earlier answer out
            is_divided = self.divides(has_own_data=has_own_data)
            share = self.share_of_accumulation(count, by_epochs=by_epochs)
            self.accumulation = Lowered(count, share if is_divided else count)
            self.could_shrink |= count > 1 and not is_divided
        return self.accumulation.site

    def lower_both(self, count: int, size: int, measure: Callable[[int], MicroBatchLimit]) -> None:
        """Settle the accumulation and the micro-batch together, if the latter should shrink.

        Otherwise this leaves both to `lower_accumulation` and `lower_micro_batch`.

        Args:
            count, size: the program's accumulation and micro-batch.
            measure: returns the limit for a site that would like micro-batches of the given size.
        """
        accumulate, micro_batch = self._fitting(count, size, least=1)
        if micro_batch < size and self.setting == "auto":
            self._limit = measure(micro_batch)
            accumulate, micro_batch = self._fitting(count, size, min(size, self._limit.least))
        if micro_batch < size:
            self.accumulation = Lowered(count, accumulate)
            self._planned_micro_batch = micro_batch

    def _fitting(self, count: int, size: int, least: int) -> tuple[int, int]:
        """Return the accumulation and micro-batch whose step is nearest above a site's share."""
        share = math.ceil(count * size / self._sites)
        fewest = self.share_of_accumulation(count)
        if fewest * size <= _NEAR_ENOUGH * share:
            return fewest, size
        shrunk = [(n, max(least, math.ceil(share / n))) for n in range(fewest, count + 1)]
        near = (pair for pair in shrunk if math.prod(pair) <= _NEAR_ENOUGH * share)
        return next(near, min(shrunk, key=math.prod))

    def lower_micro_batch(self, size: int) -> int:
        """Settle and return this site's micro-batch, for a program whose batches have `size`."""
        if self._planned_micro_batch is None and self.setting != "keep":
            self.could_shrink |= size > 1 and not self.is_measured
            return size
        self.micro_batch = Lowered(size, self._planned_micro_batch or self.share_of(size))
        return self.micro_batch.site

    @property
    def is_measured(self) -> bool:
        """True if a measurement has decided how few examples this site's micro-batches may have."""
        return self._limit is not None and self._limit.is_measured

    @property
    def would_gain_by_keep(self) -> bool:
        """True if "keep" would lower this site's batch, and its steps' time with it."""
        return self.could_shrink and not self.is_offloaded

    def note(self, plan: StepPlan, accumulate: int) -> str:
        """Return the opening line's remark: what was lowered, and what would keep more steps.

        Args:
            accumulate: the micro-batches in this site's steps.
        """
        lowered = []
        if self.accumulation is not None and self.accumulation.divisor > 1:
            lowered.append(f"accumulates {_in_place_of(self.accumulation)}")
        if self.micro_batch.divisor > 1:
            lowered.append(f"has batches of {_in_place_of(self.micro_batch)}")
        parts = [f"this site {', and '.join(lowered)}"] if lowered else []
        if self._limit is None and self._gives_advice and _has_grown(plan):
            parts.append(self._advice(plan, accumulate))
        return "; ".join(filter(None, parts))

    def cost_of_limit(self, plan: StepPlan) -> str:
        """Return what micro-batches that could not shrink enough cost the run; may be empty."""
        limit = self._limit
        if limit is None or limit.least == 1 or not _has_grown(plan):
            return ""
        kept = "stay whole" if self.micro_batch.divisor == 1 else f"keep {limit.least} examples"
        growth = f"{float(plan.batch_growth):.3g} times"
        if plan.step_ratio > 1:
            cost = f"takes {float(1 / plan.step_ratio):.0%} of its steps, and may need more epochs"
        else:
            cost = f"reads {growth} its data, in place of saving that much time"
        advice = "Fewer sites would come nearer to the program"
        if not limit.is_measured:
            advice = "If they do not, set train.global_batch=keep"
        return (
            f"micro-batches {kept}, as {limit.reason}. So the run has {growth} the program's "
            f"batch, {cost}. {advice}"
        )

    def _advice(self, plan: StepPlan, accumulate: int) -> str:
        """Return how a run whose batch has grown could keep the program's; may be empty."""
        if self.is_offloaded:
            return "the batch stays whole, as more steps of an offloaded optimizer take too long"
        if self._accumulation_min > 1:
            return f"a step keeps up to {ENOUGH_EXAMPLES} examples, as DeepSpeed clips it by itself"
        could_ask = self.accumulation is None and accumulate > 1
        if could_ask and self.divides(has_own_data=False):
            gain = "keep more of the program's steps" if plan.step_ratio > 1 else "take less time"
            return f"`run.accumulation({accumulate})` would {gain}"
        if not self.could_shrink:
            return ""
        gain = " and steps" if plan.step_ratio > 1 else ", and take less time"
        return (
            f"unless the examples of a batch affect each other, train.global_batch=keep would "
            f"keep the program's batch{gain}"
        )


def _has_grown(plan: StepPlan) -> bool:
    is_known = plan.steps is not None and not plan.has_own_data
    return is_known and plan.batch_growth >= _GROWTH_WORTH_ADVICE


def _in_place_of(size: Lowered) -> str:
    return f"{size.site} in place of {size.program}"
