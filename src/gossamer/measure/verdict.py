"""The verdict on a run: what it has trained, what that took, and what cost most.

Consoles, `summary.json` and reports all show this record. It says nothing of the model's quality.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pydantic import BaseModel, ConfigDict

from gossamer.measure.causes import Kind, main_cause, seconds_at_fastest
from gossamer.measure.costs import RunCosts
from gossamer.utils.units import format_bytes, format_duration


class Verdict(BaseModel):
    """The key `verdict` of a run's summary and status; see `RunCosts` and `Workload`.

    Args:
        trained: of the planned examples; those that were trained again count once.
        machine_hours: the sum of the sites' times.
        alone_s: an estimate for the fastest site alone, at its speed in this run.
        alone_share: the share of the examples that the program would train in that time.
        bytes_sent: by all sites and syncers.
        cause, cost: what has cost most, as a code and in words.
    """

    model_config = ConfigDict(frozen=True)

    unit: str
    trained: int
    planned: int
    sites: int
    time_s: float
    machine_hours: float
    goodput: float | None
    alone_s: float
    alone_share: float
    bytes_sent: int
    cause: Kind | None
    cost: str | None
    remedy: str | None
    is_finished: bool
    is_whole: bool
    is_simulated: bool

    def lines(self) -> list[str]:
        """Return the verdict as three lines."""
        cost = ". ".join(filter(None, (self.cost, self.remedy)))
        return [self._work_line(), self._time_line(), f"largest cost: {cost or 'none stands out'}"]

    def _work_line(self) -> str:
        amount = f"{self.trained:,} of {self.planned:,} planned {self.unit}"
        line = f"trained: {amount}" if self.is_finished else f"trained so far: about {amount}"
        if self.goodput is not None:
            line += f", with a goodput of {self.goodput:.0%}"
        return line

    def _time_line(self) -> str:
        clock = "virtual time" if self.is_simulated else "time"
        if not self.is_whole:
            clock += " since the resume"
        hours = f"{self.machine_hours:,.0f}"
        if self.machine_hours < 10:
            hours = f"{round(self.machine_hours, 4):.2g}"
        parts = [f"{clock}: {format_duration(self.time_s)}, {hours} machine-hours"]
        if self.sites > 1:
            alone = f"the fastest of the {self.sites} sites alone, at its speed here: about "
            alone += format_duration(self.alone_s)
            if self.alone_share < 1:
                alone += f", for {self.alone_share:.0%} of the {self.unit}"
            parts.append(alone)
        parts.append(f"sent: {format_bytes(self.bytes_sent)}")
        return "; ".join(parts)


def lines_in(summary: Mapping[str, Any]) -> list[str]:
    """Return the lines of the verdict in a summary; those from before 0.9.0 have none."""
    stored = summary.get("verdict")
    return Verdict.model_validate(stored).lines() if stored else []


def verdict_of(run: RunCosts) -> Verdict | None:
    """Return the verdict on a run; None if no site has trained."""
    machine_s = sum(site.time_s for site in run.sites)
    if not machine_s or not any(site.tally.speed for site in run.sites):
        return None
    work = run.workload
    tallies = [site.tally for site in run.sites]
    own_work_s = max(tally.own_work_s for tally in tallies)
    cause = main_cause(run)
    return Verdict(
        unit=work.unit,
        trained=round(_trained(run)),
        planned=round(work.planned + run.replanned),
        sites=len(run.sites),
        time_s=run.time_s,
        machine_hours=machine_s / 3600,
        goodput=run.goodput,
        alone_s=seconds_at_fastest(run) / work.surplus + own_work_s,
        alone_share=1 / work.surplus,
        bytes_sent=round(sum(tally.bytes_sent for tally in (*tallies, *run.syncers))),
        cause=cause.kind if cause else None,
        cost=cause.text if cause else None,
        remedy=cause.remedy if cause else None,
        is_finished=run.is_finished,
        is_whole=run.is_whole,
        is_simulated=run.is_simulated,
    )


def _trained(run: RunCosts) -> float:
    """Return the examples up to the run's position, less those that absent sites have left out."""
    work = run.workload
    counted = sum(site.tally.examples + site.unheard for site in run.sites)
    reached = max(0.0, work.share_done * work.planned + run.replanned - work.missing)
    return reached if work.is_shared else min(reached, counted)
