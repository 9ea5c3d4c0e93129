"""The plan of one merge: all that the syncer decides before it touches the answers' values."""

from dataclasses import dataclass, field

from gossamer.comm.codec.partial.formats import PartialFormat
from gossamer.comm.mixing.merge import APART_STEPS, token_weight
from gossamer.decoupled.merging.last_merge import rounding_for
from gossamer.decoupled.merging.outer_step import MergeKind, Occasion, OuterRule, OuterStep
from gossamer.decoupled.merging.relearning import Relearning
from gossamer.decoupled.merging.rounding import Rounding


@dataclass(frozen=True, kw_only=True)
class MergeFacts:
    """The facts about a merge's answers and its run, besides its `Occasion`.

    Args:
        form: that of partial answers; None for dense ones.
        is_precise: the update should have more bits, as some answer has.
        may_be_partial: other merges of the run may be partial.
        share: for a last merge, its `share_of_sites`.
        has_shared_data: false if the sites have their own data, with data weights.
    """

    form: PartialFormat | None = None
    is_precise: bool = False
    may_be_partial: bool = False
    share: float = 1.0
    has_shared_data: bool = True
    relearning: Relearning = field(default_factory=Relearning)


@dataclass(frozen=True, kw_only=True)
class MergePlan:
    """The decisions about one merge; by default a dense, plain average.

    Args:
        occasion: the one from which `step` follows.
        form: that of a partial merge's answers and update; None for a dense merge.
        rounding: that of a dense update.
        share: a factor of the mean.
        may_be_apart: the answers' weights are those of
            `gossamer.comm.mixing.merge.weights_if_apart`.
    """

    occasion: Occasion = field(default_factory=Occasion)
    step: OuterStep = field(default_factory=OuterStep)
    form: PartialFormat | None = None
    rounding: Rounding = Rounding.USUAL
    share: float = 1.0
    may_be_apart: bool = False


def plan_merge(occasion: Occasion, facts: MergeFacts, rule: OuterRule) -> MergePlan:
    """Return the plan of a merge whose answers have arrived."""
    if facts.form is not None:
        # A slice has the steps of a whole sweep, so it is a rare merge, and gets momentum.
        occasion = occasion._replace(steps=occasion.steps * facts.form.num_slices)
        occasion = facts.relearning.limited(occasion)
        return MergePlan(occasion=occasion, step=rule.step(occasion), form=facts.form)
    may_carry_sweep = facts.may_be_partial and occasion.kind != MergeKind.USUAL
    follows_long_outage = occasion.kind == MergeKind.OVERDUE and occasion.steps > APART_STEPS
    return MergePlan(
        occasion=occasion,
        step=rule.step(occasion),
        rounding=rounding_for(is_precise=facts.is_precise, may_carry_sweep=may_carry_sweep),
        share=facts.share,
        may_be_apart=follows_long_outage and facts.has_shared_data,
    )


def answer_weight(tokens: int, steps: int, data_weight: float | None) -> float:
    """Return an answer's weight in the mean: tokens^2 / steps, or a data weight / steps."""
    if data_weight is None:
        return token_weight(tokens, steps)
    return data_weight / steps
