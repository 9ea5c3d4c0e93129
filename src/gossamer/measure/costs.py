"""A run's workload and its sites' costs, as both runtimes give them to `measure.verdict`."""

from __future__ import annotations

from typing import Annotated, NamedTuple

from pydantic import BaseModel, ConfigDict, Field

_Amount = Annotated[float, Field(ge=0, lt=1e100)]


class Workload(BaseModel):
    """The work that a run is to do, and how far it has come, as one site knows it.

    Args:
        unit: what all counts of examples count, such as "tokens".
        planned: the examples of all sites.
        step_examples: in one step of this site.
        planned_per_step: of all sites, if the plan counts steps; 0 if it counts examples.
        is_shared: the sites make up for each other, so that `share_done` counts all their work.
        missing: examples that the run's end has found untrained.
        surplus: `planned` divided by the examples of the program alone. It is above 1 if the
            program counts steps, and each site takes its whole batch.
        can_divide: `train.global_batch=keep` would divide that batch.
    """

    model_config = ConfigDict(frozen=True, allow_inf_nan=False)

    unit: str
    planned: _Amount
    step_examples: _Amount = 1
    planned_per_step: _Amount = 0
    share_done: Annotated[float, Field(ge=0, le=1)] = 0
    is_shared: bool = False
    missing: _Amount = 0
    surplus: Annotated[float, Field(gt=0)] = 1
    can_divide: bool = False


class Tally(BaseModel):
    """Sums over one process, or over all that a site has had.

    Args:
        examples: those that it has stepped on, even in vain.
        examples_s: the time of these steps.
        alive_s: from its first round on.
        stepping_s: in steps, including those whose examples are not counted yet.
        discarded_s: of steps that the method has discarded.
        own_work_s: in the program's other work, such as evaluation, which it would do alone too.
        transfer_s: for which its link has carried payloads.
        sized_merges: the merges whose size has followed the links.
        shortfall_sum: the sum of their `metrics.LINK_SHORTFALL`.
        merges, merged_rounds: the merges of its fragments, and the training in them.
    """

    model_config = ConfigDict(frozen=True, allow_inf_nan=False)

    examples: _Amount = 0
    examples_s: _Amount = 0
    alive_s: _Amount = 0
    stepping_s: _Amount = 0
    discarded_s: float = 0
    own_work_s: _Amount = 0
    bytes_sent: _Amount = 0
    transfer_s: _Amount = 0
    sized_merges: _Amount = 0
    shortfall_sum: _Amount = 0
    merges: _Amount = 0
    merged_rounds: _Amount = 0

    def __add__(self, other: Tally) -> Tally:
        return self.model_copy(update={name: value + getattr(other, name) for name, value in self})

    @property
    def speed(self) -> float:
        """The examples in a second of steps; 0 if that is unknown."""
        return self.examples / self.examples_s if self.examples_s else 0.0


class SiteCosts(NamedTuple):
    """A site's use of its time; `time_s` and `useful_s` are those of `membership.goodput`.

    Args:
        away_s: without a process, before it had finished.
        unheard: examples that its checkpoints have, and its tally lacks.
    """

    name: str
    time_s: float
    useful_s: float
    away_s: float
    tally: Tally
    unheard: float = 0.0


class RunCosts(NamedTuple):
    """All that a verdict is made from.

    Args:
        time_s: from the first round on, without the time from a stop to its resume.
        is_whole: False if times and bytes are known only since a resume.
        replanned: corrects `Workload.planned` for earlier steps with other sites or batches.
    """

    workload: Workload
    sites: list[SiteCosts]
    syncers: list[Tally]
    time_s: float
    goodput: float | None
    is_finished: bool
    is_whole: bool = True
    replanned: float = 0.0
    is_simulated: bool = False
