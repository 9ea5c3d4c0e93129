"""The verdict on a run: what it has trained, what that took, and what cost most.

Consoles, `summary.json` and reports all show this record. It compares times, not models.
"""

from collections.abc import Mapping
from typing import Any

from pydantic import BaseModel, ConfigDict

from gossamer.core.units import format_bytes, format_duration
from gossamer.runtime.performance.alone import TimeAlone, time_alone
from gossamer.runtime.performance.causes import Kind, main_cause
from gossamer.runtime.performance.costs import RunCosts
from gossamer.stored.runs import open_verdict


class Verdict(BaseModel):
    """The key `verdict` of a run's summary and status; see `RunCosts` and `Workload`.

    Args:
        trained: of the planned examples; those that were trained again count once.
        repeated: those that were trained again, or in vain; see `RunCosts`.
        machine_hours: the sum of the sites' times.
        alone_s: an estimate for the fastest site alone, at its speed in this run.
        alone_least_s, alone_most_s: the range of that time; see `runtime.performance.alone`.
        alone_unknown: why that range is too wide for one figure.
        alone_share: the share of the examples that the program would train in that time.
        total_s, total_machine_hours: with the setup, the start and the download of the results, if
            a launcher has counted them.
        download_s, download_bytes: of that download.
        bytes_sent: by all sites and syncers.
        is_extrapolated: a lost host had the earlier figures. The bytes count from its loss, and
            goodput and the time alone follow from the speeds since then.
        cause, cost: what has cost most, as a code and in words.
    """

    model_config = ConfigDict(frozen=True)

    unit: str
    trained: int
    planned: int
    repeated: int = 0
    sites: int
    time_s: float
    machine_hours: float
    goodput: float | None
    alone_s: float
    alone_least_s: float
    alone_most_s: float
    alone_unknown: str | None = None
    alone_share: float
    total_s: float | None = None
    total_machine_hours: float | None = None
    download_s: float = 0.0
    download_bytes: int = 0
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
            lines.append(self._total_line(_bill(self.total_s, self.total_machine_hours)))
        if self.sites > 1:
            lines.append(f"gain: {self._gain()}")
        lines.append(f"largest cost: {self.cost or self._without_cost()}")
        if self.remedy:
            lines.append(f"remedy: {self.remedy}")
        if self.sites > 1:
            lines.append(self._caveat_line())
        return lines

    def answer(self) -> str | None:
        """Return whether the sites have saved time, as a sentence; None for a single site."""
        if self.sites < 2:
            return None
        took = "took" if self.is_finished else "have so far taken"
        virtual = " of virtual time" if self.is_simulated else ""
        together = f"The {self.sites} sites {took} {format_duration(self.time_s)}{virtual}"
        alone = self._alone
        gain = alone.gain(self.time_s)
        if alone.is_known:
            alone_text = f"the fastest alone would take {self._time_alone()}"
            return f"{together}, and {alone_text}: together they are {gain}."
        if alone.pays(self.time_s) is not None:
            together += f", and are {gain} compared with one alone"
        return f"{together}. The time of one alone is {self._time_alone()}{self._why_unknown()}."

    @property
    def _alone(self) -> TimeAlone:
        return TimeAlone(self.alone_least_s, self.alone_most_s, self.alone_unknown)

    def _gain(self) -> str:
        alone = self._alone
        pays = alone.pays(self.time_s)
        if pays is None:
            return f"unknown{self._why_unknown()}"
        text = f"{alone.gain(self.time_s)}, so the sites {'pay' if pays else 'do not pay'}"
        if pays and self.total_s is not None:
            text += f"; {alone.gain(self.total_s)} if only they need setup and start"
        return text if alone.is_known else f"{text}; not exact{self._why_unknown()}"

    def _total_line(self, total: str) -> str:
        if not self.download_bytes:
            return f"with setup and start: {total}"
        added = format_duration(self.download_s)
        download = f"{format_bytes(self.download_bytes)}, which added {added}"
        return f"with setup, start and download: {total}; downloaded: {download}"

    def _why_unknown(self) -> str:
        return f", as {self.alone_unknown}" if self.alone_unknown else ""

    def _without_cost(self) -> str:
        return "none of those measured stands out" if self.alone_unknown else "none stands out"

    def _work_line(self) -> str:
        amount = f"{self.trained:,} of {self.planned:,} planned {self.unit}"
        line = f"trained: {amount}" if self.is_finished else f"trained so far: about {amount}"
        if self.repeated:
            line += f" (and at least {self.repeated:,} repeated)"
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
        alone = self._alone
        if alone.is_known:
            return f"about {format_duration(self.alone_s)}"
        if self.alone_unknown:
            return "not measured"
        # A stored verdict may have only its range.
        return f"between {format_duration(alone.least_s)} and {format_duration(alone.most_s)}"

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
    """Return the lines of the verdict in a summary, if it has one."""
    stored = summary.get("verdict")
    return Verdict.model_validate(open_verdict(stored)).lines() if stored else []


def answer_in(summary: Mapping[str, Any]) -> str | None:
    """Return the `Verdict.answer` in a summary, if it has one."""
    stored = summary.get("verdict")
    return Verdict.model_validate(open_verdict(stored)).answer() if stored else None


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
        repeated=round(run.repeated),
        sites=span.sites,
        time_s=span.time_s,
        machine_hours=span.machine_s / 3600,
        goodput=_goodput(run),
        alone_s=alone.estimate_s,
        alone_least_s=alone.least_s,
        alone_most_s=alone.most_s,
        alone_unknown=None if alone.is_known else alone.why_unknown,
        total_s=run.bill.total.time_s if run.bill else None,
        total_machine_hours=run.bill.total.machine_s / 3600 if run.bill else None,
        download_s=run.bill.download_s if run.bill else 0.0,
        download_bytes=run.bill.download_bytes if run.bill else 0,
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
