"""The verdict on a run: what it has trained, what that took, and what cost most.

Consoles, `summary.json` and reports all show this record. It compares times, not models.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pydantic import BaseModel, ConfigDict

from gossamer.measure.alone import time_alone
from gossamer.measure.causes import main_cause
from gossamer.measure.costs import RunCosts
from gossamer.measure.remedies import Kind
from gossamer.utils.units import format_bytes, format_duration

_CLOSE = 1.1  # a range whose ends differ by less than this factor is shown as one figure


class Verdict(BaseModel):
    """The key `verdict` of a run's summary and status; see `RunCosts` and `Workload`.

    Args:
        trained: of the planned examples; those that were trained again count once.
        machine_hours: the sum of the sites' times.
        alone_s: an estimate for the fastest site alone, at its speed in this run.
        alone_least_s, alone_most_s: the range of that time; see `measure.alone`. Since 0.10.0.
        alone_share: the share of the examples that the program would train in that time.
        total_s, total_machine_hours: with the setup and the start, if a launcher has counted them.
        bytes_sent: by all sites and syncers.
        is_extrapolated: a lost host had the earlier figures. The bytes count from its loss, and
            goodput and the time alone follow from the speeds since then.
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
    alone_least_s: float | None = None
    alone_most_s: float | None = None
    alone_share: float
    total_s: float | None = None
    total_machine_hours: float | None = None
    bytes_sent: int
    cause: Kind | None
    cost: str | None
    remedy: str | None
    is_finished: bool
    is_whole: bool
    is_extrapolated: bool = False
    is_simulated: bool

    def lines(self) -> list[str]:
        """Return the verdict as lines of the form "subject: text"."""
        lines = [self._work_line(), self._time_line()]
        if self.total_s is not None and self.total_machine_hours is not None:
            lines.append(f"with setup and start: {_bill(self.total_s, self.total_machine_hours)}")
        lines.append(f"largest cost: {self.cost or 'none stands out'}")
        if self.remedy:
            lines.append(f"remedy: {self.remedy}")
        if self.sites > 1:
            lines.append(self._caveat_line())
        return lines

    def _work_line(self) -> str:
        amount = f"{self.trained:,} of {self.planned:,} planned {self.unit}"
        line = f"trained: {amount}" if self.is_finished else f"trained so far: about {amount}"
        if self.goodput is not None:
            line += f", with a goodput of {self.goodput:.0%}"
        sent = "sent since the move" if self.is_extrapolated else "sent"
        return f"{line}; {sent}: {format_bytes(self.bytes_sent)}"

    def _time_line(self) -> str:
        clock = "virtual time" if self.is_simulated else "time"
        if not self.is_whole:
            clock += " since the resume"
        line = f"{clock}: {_bill(self.time_s, self.machine_hours)}"
        if self.sites > 1:
            line += f"; the fastest of {self.sites} sites alone: {self._time_alone()}"
        return line

    def _time_alone(self) -> str:
        least_s = self.alone_least_s or self.alone_s
        most_s = self.alone_most_s or self.alone_s
        if most_s <= _CLOSE * least_s:
            return f"about {format_duration(self.alone_s)}"
        return f"between {format_duration(least_s)} and {format_duration(most_s)}"

    def _caveat_line(self) -> str:
        if self.alone_share < 1:
            amount = f"{self.alone_share:.0%} of the {self.unit}"
            return (
                f"note: the time alone is for {amount}, not an equal model; compare held-out losses"
            )
        return (
            f"note: equal {self.unit} are not an equal model; one site alone usually ends at a "
            f"lower loss"
        )


def _bill(time_s: float, machine_hours: float) -> str:
    hours = f"{machine_hours:,.0f}"
    if machine_hours < 10:
        hours = f"{round(machine_hours, 4):.2g}"
    return f"{format_duration(time_s)}, {hours} machine-hours"


def lines_in(summary: Mapping[str, Any]) -> list[str]:
    """Return the lines of the verdict in a summary; those from before 0.9.0 have none."""
    stored = summary.get("verdict")
    return Verdict.model_validate(stored).lines() if stored else []


def verdict_of(run: RunCosts) -> Verdict | None:
    """Return the verdict on a run; None if no site has trained."""
    span = run.span
    if not span.machine_s or not run.top_speed:
        return None
    work = run.workload
    tallies = [site.tally for site in run.sites]
    alone = time_alone(run)
    cause = main_cause(run)
    return Verdict(
        unit=work.unit,
        trained=round(run.trained),
        planned=round(work.planned + run.replanned),
        sites=span.sites,
        time_s=span.time_s,
        machine_hours=span.machine_s / 3600,
        goodput=_goodput(run),
        alone_s=alone.estimate_s,
        alone_least_s=alone.least_s,
        alone_most_s=alone.most_s,
        total_s=run.bill.total.time_s if run.bill else None,
        total_machine_hours=run.bill.total.machine_s / 3600 if run.bill else None,
        alone_share=1 / work.surplus,
        bytes_sent=round(sum(tally.bytes_sent for tally in (*tallies, *run.syncers))),
        cause=cause.kind if cause else None,
        cost=cause.text if cause else None,
        remedy=cause.remedy(run) if cause else None,
        is_finished=run.is_finished,
        is_whole=run.is_whole or run.with_moves is not None,
        is_extrapolated=run.timed_share < 1,
        is_simulated=run.is_simulated,
    )


def _goodput(run: RunCosts) -> float | None:
    if run.with_moves is None:
        return run.goodput
    useful_s = sum(site.useful_s for site in run.sites) / run.timed_share
    return min(1.0, useful_s / run.with_moves.machine_s)
