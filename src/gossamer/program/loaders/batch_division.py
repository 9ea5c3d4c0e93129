"""Divides a program's batch among the sites, so that the run keeps the program's optimizer steps.

`train.global_batch` says what may shrink. With "auto" it is the gradient accumulation of a program
whose epochs the sites divide, which changes neither its micro-batches nor its examples. With "keep"
it is the accumulation and the micro-batch of any program. Sizes are rounded up, so the global batch
is never below the program's.
"""

import math
from dataclasses import dataclass
from fractions import Fraction

from gossamer.training.settings import GlobalBatch
from gossamer.training.step_plan import StepPlan

_GROWTH_WORTH_ADVICE = 1.5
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


class BatchDivision:
    """The sizes that one site has lowered; they are settled before the run starts.

    Args:
        given: `train.global_batch`; None if it is unset.
        sites: the planned ones.
        by_default: the method divides batches, unless `given` says otherwise.
        has_given_length: --rounds or a token budget overrules the program's epochs.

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

    @property
    def needs_divided_epochs(self) -> bool:
        """True if sizes were lowered on the premise that the sites divide the program's epochs."""
        return self.setting == "auto" and self.divisor > 1

    def divides(self, *, has_divided_epochs: bool) -> bool:
        """Return whether the batch of such a program is to be divided."""
        if self.setting != "auto":
            return self.setting == "keep"
        return has_divided_epochs and not (self._has_given_length or self.is_offloaded)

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

    def share_of_accumulation(self, count: int) -> int:
        """Return the fewest micro-batches that a site may accumulate in place of `count`."""
        return min(count, max(self.share_of(count), self._accumulation_min))

    def lower_accumulation(self, count: int, *, has_divided_epochs: bool) -> int:
        """Settle and return this site's accumulation, for a program that accumulates `count`."""
        if self.accumulation is None or self.accumulation.program != count:
            self.accumulation = None  # so that `share_of` leaves an earlier answer out
            is_divided = self.divides(has_divided_epochs=has_divided_epochs)
            of_site = self.share_of_accumulation(count) if is_divided else count
            self.accumulation = Lowered(count, of_site)
            self.could_shrink |= count > 1 and not is_divided
        return self.accumulation.site

    def lower_micro_batch(self, size: int) -> int:
        """Settle and return this site's micro-batch, for a program whose batches have `size`."""
        if self.setting != "keep":
            self.could_shrink |= size > 1
            return size
        self.micro_batch = Lowered(size, self.share_of(size))
        return self.micro_batch.site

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
        if self._gives_advice and plan.batch_growth >= _GROWTH_WORTH_ADVICE:
            parts.append(self._advice(plan, accumulate))
        return "; ".join(filter(None, parts))

    def _advice(self, plan: StepPlan, accumulate: int) -> str:
        """Return how a run whose batch has grown could keep the program's; may be empty."""
        if plan.steps is None or plan.has_own_data:
            return ""
        if self.is_offloaded:
            return "the batch stays whole, as more steps of an offloaded optimizer take too long"
        has_fewer_steps = plan.step_ratio > 1
        if has_fewer_steps and self._accumulation_min > 1:
            return f"a step keeps up to {ENOUGH_EXAMPLES} examples, as DeepSpeed clips it by itself"
        could_ask = self.setting == "auto" and self.accumulation is None and accumulate > 1
        if has_fewer_steps and could_ask:
            return f"`run.accumulation({accumulate})` would keep more of the program's steps"
        if not self.could_shrink:
            return ""
        if not has_fewer_steps:
            return "train.global_batch=keep would keep the program's batch, and take less time"
        return "train.global_batch=keep would keep the program's batch and steps"


def _in_place_of(size: Lowered) -> str:
    return f"{size.site} in place of {size.program}"
