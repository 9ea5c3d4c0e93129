"""The console's line about a run: round, step, loss, goodput, time left, and what is wrong."""

import asyncio
import math
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import datetime, timedelta

from gossamer.core.metrics import mean
from gossamer.core.units import format_duration
from gossamer.notices import hides_details
from gossamer.printing import bars_cleared, folded
from gossamer.runtime.measure.pooled import missing_note
from gossamer.runtime.membership.protocol import Status, Trouble

LINE_EVERY_S = 5.0
WITHIN_ROUND_EVERY_S = 30.0  # only the step is new in these lines
TROUBLES_SHOWN = 3
BRIEF_S = 2.0  # younger troubles may be part of an orderly change
LOOK_EVERY_S = 1.0  # as often as processes report
LINE_WIDTH = 91  # and a time before it
_ABSENCES = ("lost", "silent")


@dataclass(frozen=True)
class ProgressPoint:
    """The progress of a run or one site; `share` is the part that is done, from 0 to 1."""

    rounds_completed: int
    num_rounds: int
    step: int
    share: float
    loss: float | None
    goodput: float | None
    held_out: float | None = None
    merges: int = 0
    held_out_note: str = ""  # says if that loss is not of all sites' data
    held_out_round: int = 0
    best_score: str = ""  # see `Status`
    left_s: float | None = None  # likewise

    def line(self) -> str:
        """Return the figures that are known as one line; the least important give way to fit."""
        done = self.rounds_completed
        is_outdated = self.share >= 1 and self.held_out_round < done  # not the final model's
        when = f" after round {self.held_out_round}" if is_outdated else ""
        step = f"step {self.step}"
        merges = f"merge {self.merges} done" if self.merges else ""
        goodput = "" if self.goodput is None else f"goodput {self.goodput:.0%}"
        share = f"{self.share:.0%} done" if self.left_s else ""
        parts = [
            f"round {done} done (of {self.num_rounds})" if done else "first round",
            step,
            "" if hides_details() else merges,
            "" if self.loss is None else f"loss {self.loss:.4g}",
            ""
            if self.held_out is None or self.best_score
            else f"held-out loss {self.held_out:.4g}{when}{self.held_out_note}",
            self.best_score and f"best checkpoint's {self.best_score}",
            goodput,
            share,
            f"about {format_duration(self.left_s)} left" if self.left_s else "",
        ]
        parts = [part for part in parts if part]
        for spare in (goodput, step, share):
            if len(" · ".join(parts)) > LINE_WIDTH and spare in parts:
                parts.remove(spare)
        return " · ".join(parts)


def position_of(status: Status) -> ProgressPoint | None:
    """Return a run's position, which is its slowest worker's; None while nobody trains."""
    present = [row for row in status.workers if row.phase in ("running", "finished")]
    workers = [row for row in present if row.role == "worker" and row.step]
    if not workers:
        return None
    losses = [row.loss for row in workers if row.loss is not None]
    merges = [row.ages.get("exchange") for row in present if row.role == "syncer"]
    counts = [age.count for age in merges if age is not None] or [0]
    return ProgressPoint(
        rounds_completed=min(row.rounds_completed for row in workers),
        num_rounds=status.num_rounds,
        step=min(row.step for row in workers),
        share=min(1.0 if row.phase == "finished" else row.share_done for row in workers),
        loss=mean(losses) if losses else None,
        goodput=status.goodput,
        held_out=None if status.held_out is None else status.held_out.loss,
        held_out_note=missing_note(status.held_out.missing if status.held_out else ()),
        held_out_round=status.held_out.round if status.held_out else 0,
        best_score=status.best_score,
        merges=max(counts) if status.owners else min(counts),  # a syncer may have had no share
        left_s=status.left_s,
    )


def troubles_to_show(status: Status) -> list[Trouble]:
    """Return a run's troubles as a launcher's user gets them: one for each site."""
    troubled = {trouble.worker for trouble in status.troubles if trouble.kind in _ABSENCES}
    sites = {row.worker: row for row in status.workers if row.role == "worker"}
    absent = {row.name for worker, row in sites.items() if worker in troubled}
    hidden = {row.worker for row in status.workers if row.role == "syncer" and row.name in absent}
    if status.owners:  # other syncers take over from an absent one
        hidden |= {peer for peer in troubled if peer is not None and peer not in sites}
    is_training = any(row.phase == "running" for row in sites.values())

    def worded(trouble: Trouble) -> Trouble:
        if trouble.kind != "lost" or trouble.worker not in sites or not is_training:
            return trouble
        # This stays true while the launcher starts that site again.
        return trouble.model_copy(update={"text": f"training without worker {trouble.worker}"})

    return [worded(trouble) for trouble in status.troubles if trouble.worker not in hidden]


class ProgressLines:
    """Decides when a position is worth a line.

    Where details are hidden, the pause doubles with each line, up to `WITHIN_ROUND_EVERY_S`.
    """

    def __init__(self) -> None:
        self._every_s = LINE_EVERY_S
        self._began_s: float | None = None  # since when there has been a position
        self._shown: ProgressPoint | None = None
        self._shown_s = -math.inf
        self._told: list[str] = []  # the troubles in the last line

    def due(
        self,
        position: ProgressPoint | None,
        now_s: float,
        troubles: Sequence[Trouble] = (),
        *,
        is_last: bool = False,
    ) -> str:
        """Return the lines to show, or "". A run that stands still gets them only in trouble."""
        line = self._figures_due(position, now_s, is_last=is_last)
        troubles = [each for each in troubles if _is_due(each, position) and not is_last]
        texts = [each.kind if each.kind == "waiting" else each.text for each in troubles]
        pause_s = WITHIN_ROUND_EVERY_S if texts == self._told else LINE_EVERY_S
        if not line and not ((texts or self._told) and now_s - self._shown_s >= pause_s):
            return ""
        self._shown, self._shown_s, self._told = position, now_s, texts
        parts = [
            line or (position.line() if position else ""),
            *(trouble_line(each.text, each.age_s) for each in troubles[:TROUBLES_SHOWN]),
            "`gossamer status` lists more" if len(troubles) > TROUBLES_SHOWN else "",
        ]
        return "\n".join(filter(None, parts))

    def _figures_due(self, position: ProgressPoint | None, now_s: float, *, is_last: bool) -> str:
        if position is None:
            self._began_s = None
            return ""
        if self._began_s is None:
            self._began_s = now_s
        left_s = position.left_s
        is_timed = left_s or (left_s is None and now_s - self._began_s >= LINE_EVERY_S)
        if not is_last and not (is_timed and now_s - self._shown_s >= self._pause_s(position)):
            return ""
        if hides_details():
            self._every_s = min(2 * self._every_s, WITHIN_ROUND_EVERY_S)
        return position.line()

    def _pause_s(self, position: ProgressPoint) -> float:
        if self._shown is None or position.rounds_completed != self._shown.rounds_completed:
            return self._every_s
        return math.inf if position.step == self._shown.step else WITHIN_ROUND_EVERY_S


def _is_due(trouble: Trouble, position: ProgressPoint | None) -> bool:
    """Return whether to show a trouble. An event tells of a wait, so its line only reminds."""
    is_reminder = position is None or trouble.kind == "waiting"
    return trouble.age_s >= (WITHIN_ROUND_EVERY_S if is_reminder else BRIEF_S)


@contextmanager
def showing_progress(
    position: Callable[[], ProgressPoint | None],
    show: Callable[[str], None] | None,
    troubles: Callable[[], Sequence[Trouble]] = tuple,
) -> Iterator[None]:
    """Show lines from a task of the running loop, and one at the end; none without `show`."""
    lines = ProgressLines()

    def look(*, is_last: bool = False) -> None:
        if show is None:
            return
        due = lines.due(position(), time.monotonic(), troubles(), is_last=is_last)
        for line in due.splitlines():
            show(line)

    async def follow() -> None:
        while show is not None:
            await asyncio.sleep(LOOK_EVERY_S)
            look()

    following = asyncio.create_task(follow(), name="progress lines")
    try:
        yield
        look(is_last=True)
    finally:
        following.cancel()


def print_progress(line: str) -> None:
    """Write a line to stderr, after the time; a log also gets the date."""
    with bars_cleared(), suppress(BrokenPipeError):  # the end of `| tee log` must not end a run
        layout = "%H:%M:%S" if sys.stderr.isatty() else "%Y-%m-%d %H:%M:%S"
        sys.stderr.write(folded(f"{datetime.now():{layout}} {line}", sys.stderr) + "\n")


def trouble_line(text: str, age_s: float) -> str:
    """Return a trouble with the local time at which it began."""
    now = datetime.now()
    began = now - timedelta(seconds=age_s)
    day = "" if began.date() == now.date() else f"{began:%Y-%m-%d} "
    return f"{text}, since {day}{began:%H:%M:%S} ({format_duration(round(age_s))})"
