"""Merges that overlap with training, and with each other, for as long as their transfers take.

This is Decoupled DiLoCo's rule where `due_steps` is left out; `reports` has the paper's. Time is
counted in global steps, which follow the fastest learner, so a pause of all makes nobody late.

- A fragment is pulled when it is due and its last merge is done, even if others are under way. So
  neither latency nor a large fragment delays the rest, and overloaded links make merges rarer.
- A merge waits for every learner that keeps reporting. Once half of them have answered, it waits
  two more rounds for an answer whose bytes are moving, and half a round for one that has not begun;
  longer where the measured transfers are longer.
- A learner that is too slow for that is a straggler. No merge waits for it until it has answered
  within a round. It gets ever fewer updates, as each would replace the one that is still under way.
- With data weights the quorum is all learners, so no learner that reports is a straggler.
- A learner that ends asks for a last merge ("last"), which makes a fragment due at once. That
  merge, and one of far more steps than usual, as after an outage, is a plain average.

Answers stay in the letterbox until their merge, so that a checkpoint needs only plain values.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from gossamer.comm.syncers.letters import NOTHING, Letter, LetterContext, newest
from gossamer.comm.syncers.notes import AnswerNote, PaceNote
from gossamer.comm.syncers.outer_step import MergeKind, Occasion
from gossamer.comm.syncers.reports import Pulled, Reports
from gossamer.comm.syncers.rule import MergeRule
from gossamer.comm.syncers.shards import ByFragment
from gossamer.comm.traffic import CONTROL
from gossamer.mixing.fragments import Fragment
from gossamer.mixing.schedule import Schedule

OPEN_VALUES_MAX = 2**27
"""Values in the answers that a syncer awaits at once, beyond those of one fragment: 512 MiB."""

_OPEN_SHARE = 1 / 3  # of a syncer's values, where merges are frequent
_ROUNDS_MOVING = 2
_ROUNDS_MOVING_MAX = 4
_ROUNDS_SILENT = 0.5
_JITTER_S = 1.0  # a healthy process or connection may stall for so long
_JITTER_STEPS = 3
_OVERDUE_RATIO = 2  # to the usual steps in a merge
_STRAGGLER_MISSES = 2  # one may be a lost letter
_UPDATE_EVERY_MAX = 16  # merges


@dataclass
class _Exchange:
    """The pulls of one fragment; all times are in global steps.

    Args:
        pulled: when the open pull was sent; None if there is none.
        asked: the learners that it was sent to.
        answers: how many of them have answered.
        half_took, last_took: the time from the pull until half of the answers had come, and the
            newest.
        took: `last_took` of the previous merge.
        usual_delay: the steps for which all learners may hold their answers back after so long a
            merge.
        timeouts: pulls in a row that fewer than half have answered.
        misses: merges in a row that each learner has missed, by its number as JSON has it.
        is_last: a learner has asked for the next merge as its last.
        usual_steps: the most steps of a learner in the previous merge, unless that was overdue.
    """

    pulled: int | None = None
    asked: tuple[int, ...] = ()
    answers: int = 0
    half_took: int | None = None
    last_took: int = 0
    took: int = 0
    usual_delay: int = 0
    timeouts: int = 0
    misses: dict[str, int] = field(default_factory=dict)
    is_last: bool = False
    usual_steps: int = 0

    def missed(self, learner: int) -> int:
        return self.misses.get(str(learner), 0)

    def plain(self) -> dict[str, Any]:
        return vars(self) | {"asked": list(self.asked), "misses": dict(self.misses)}


def _gets_update(misses: int) -> bool:
    return misses.bit_count() <= 1 or misses % _UPDATE_EVERY_MAX == 0


class OverlappedPulls(Reports):
    """A syncer's open pulls; see `Reports` for the arguments."""

    def __init__(
        self,
        ctx: LetterContext,
        shards: ByFragment,
        fragments: Sequence[Fragment],
        rule: MergeRule,
        *,
        meanwhile: Callable[[], Awaitable[None]],
        known: Mapping[str, Any],
    ) -> None:
        super().__init__(
            ctx, minimum=rule.quorum, in_step=False, due_steps=0, meanwhile=meanwhile, known=known
        )
        self._shards = shards
        self._fragments = fragments
        self._schedule = rule.schedule
        self._is_frequent = rule.is_frequent
        self._paces = {m: PaceNote(*note) for m, *note in known.get("paces", ())}
        self._now: int = known.get("now", 0)
        # Until then pulls wait for the learners that have yet to report for the first time.
        self._early_until: float | None = known.get("early_until")
        self._gap_ended: int = known.get("gap_ended", 0)  # a time without anybody's reports
        self._due: list[int] = list(known.get("due", ()))  # fragments, the longest due first
        # By learner: the global step that its last report stood for.
        self._reached: dict[int, int] = dict(known.get("reached", ()))
        self._exchanges = [_Exchange(**e) for e in known.get("exchanges", [{}] * len(fragments))]

    def known(self) -> dict[str, Any]:
        return super().known() | {
            "now": self._now,
            "early_until": self._early_until,
            "gap_ended": self._gap_ended,
            "paces": [[m, *note] for m, note in self._paces.items()],
            "due": list(self._due),
            "reached": [list(item) for item in self._reached.items()],
            "exchanges": [exchange.plain() for exchange in self._exchanges],
        }

    def skips(self, learner: int, part: int) -> bool:
        return not _gets_update(self._exchanges[part].missed(learner))

    async def next(self, merged_step: int) -> Pulled:
        """Pull the fragments as they fall due, until one has its answers.

        Args:
            merged_step: the global step of the last merge; ahead after a restart or a takeover.
        """
        if merged_step > self._now:
            self._now = merged_step + 1
        while True:
            await self._meanwhile()  # even if one merge follows the other without a wait
            self._advance()
            if self._reached and not self._awaits_first_reports():
                self._pull_due()
            waiting = [(e.pulled, p) for p, e in enumerate(self._exchanges) if e.pulled is not None]
            arrived = set(self._ctx.arrived()) if waiting else set()
            for step, p in sorted(waiting):
                if self._is_complete(self._fragments[p], self._now - step, arrived):
                    pulled = await self._close(self._fragments[p], step)
                    if pulled.answers or self._reached:  # else all learners have ended
                        return pulled
            self._news = await self._ctx.mail(self._news)

    def _awaits_first_reports(self) -> bool:
        """Return whether this syncer has just started, and has heard only the nearest learners."""
        if self._early_until is None:
            self._early_until = _ROUNDS_SILENT * self._schedule.period
            if self._now > max(self._early_until, _JITTER_STEPS):
                # The run is under way: who is not asked loses all work since the last merge.
                self._early_until = self._now + self._schedule.period + self._jitter()
        return self._now <= self._early_until and len(self._reached) < len(self._connected)

    def _report_of(self, learner: int) -> Letter | None:
        if not self._is_frequent:
            return super()._report_of(learner)
        letter = newest(self._ctx, learner, "report", numbers=1 + len(PaceNote._fields))
        if letter is not None:
            self._paces[learner] = PaceNote(*letter.note[1:])
        return letter

    def _pace_of_all(self) -> PaceNote:
        """Return the longest interval that a learner asks for, and the furthest progress."""
        notes = [self._paces[m] for m in self._reached if m in self._paces]
        interval = max((note.interval for note in notes), default=0) or self._schedule.period
        return PaceNote(interval, max((note.progress for note in notes), default=0))

    def _advance(self) -> None:
        """Advance the global step by the new reports, and note the fragments that fall due."""
        before, steps_before = self._now, dict(self._steps)
        self._collect_events()
        while self._events:
            kind, learner = self._events.popleft()
            if kind != "ready":
                self._reached.pop(learner, None)
                for exchange in self._exchanges:
                    exchange.misses.pop(str(learner), None)
                    if kind == "joined":  # the pull went to its previous process
                        exchange.asked = tuple(m for m in exchange.asked if m != learner)
            elif learner in self._reached:
                steps = max(1, self._steps[learner] - steps_before[learner])
                # Slower learners are drawn along, to set the pace when the fastest has gone.
                self._reached[learner] = max(self._reached[learner] + steps, before - _JITTER_STEPS)
            else:
                self._reached[learner] = max(self._steps[learner], before)
        self._now = max([before, *self._reached.values()])
        if self._ctx.rules.ends_with_merge and self._take_requests():
            self._now = max(self._now, before + 1)  # a fragment's pulls need different steps
        if self._now - before > self._jitter():
            self._gap_ended = self._now  # the syncer was cut off, so the others were not silent
        schedule = Schedule(len(self._fragments), self._pace_of_all().interval)
        for step in range(before + 1, self._now + 1)[-self._schedule.period :]:
            for p in schedule.all_due(step):
                if p not in self._due and self._shards.merges(self._fragments[p]):
                    self._due.append(p)

    def _take_requests(self) -> bool:
        """Note the requests for last merges; return whether a fragment has fallen due."""
        count = len(self._due)
        for learner, kind, p in self._ctx.arrived():
            letter = newest(self._ctx, learner, kind, numbers=1, part=p) if kind == "last" else None
            if letter is None or p >= len(self._fragments):
                continue
            part, exchange = self._fragments[p], self._exchanges[p]
            # A learner with an older version asks again when its update has come.
            if self._shards.merges(part) and letter.note[0] >= self._shards.version(part):
                exchange.is_last = True
                if exchange.pulled is None and p not in self._due:
                    self._due.append(p)
        return len(self._due) > count

    def _pull_due(self) -> None:
        for p in [p for p in self._due if self._exchanges[p].pulled is None]:
            sizes = [
                part.numel
                for part, exchange in zip(self._fragments, self._exchanges, strict=True)
                if exchange.pulled is not None or part.index == p
            ]
            if (sum(sizes) - max(sizes)) * len(self._reached) > OPEN_VALUES_MAX:
                return
            if self._is_frequent and self._is_link_taken(sum(sizes) - self._fragments[p].numel):
                return
            self._due.remove(p)
            self._open(self._fragments[p])

    def _is_link_taken(self, open_values: int) -> bool:
        """Return whether further pulls wait, so that their answers go up while updates go down.

        Fragments that are always due would else travel together, in one direction at a time, and
        the small ones would crowd out the large.
        """
        own = sum(part.numel for part in self._fragments if self._shards.merges(part))
        return open_values > _OPEN_SHARE * own

    def _open(self, part: Fragment) -> None:
        ctx = self._ctx
        p = part.index
        exchange = self._exchanges[p]
        # Or a learner whose update alone was late would hold its answer back beyond the merge.
        delay_max = self._schedule.period // 4 + exchange.usual_delay
        exchange.pulled, exchange.answers, exchange.half_took = self._now, 0, None
        exchange.asked = tuple(m for m in sorted(self._reached) if not self.skips(m, p))
        for learner in sorted(self._reached):
            late = ctx.poll(*self._shards.answer_key(learner, part))
            if late is not None and self._now - late.step <= self._schedule.period + self._jitter():
                exchange.misses.pop(str(learner), None)
        note = self._pull_note(self._shards.version(part), delay_max)
        for learner in exchange.asked:
            ctx.post(learner, "pull", NOTHING, step=self._now, part=p, note=note, traffic=CONTROL)

    def _jitter(self, learner: int | None = None) -> float:
        """Return the global steps by which a healthy learner may be late without a cause."""
        fastest_s = max(1e-6, min((self._step_s[m] for m in self._reached), default=_JITTER_S))
        own = 1.0 if learner is None else self._step_s[learner] / fastest_s
        steps = _JITTER_STEPS * own
        if self._ctx.data_weights is None:
            steps = min(steps, _ROUNDS_MOVING * self._schedule.period)
        return max(steps, _JITTER_STEPS, _JITTER_S / fastest_s)

    def reporting(self) -> list[int]:
        return [learner for learner in self._reached if self._is_reporting(learner)]

    def _is_reporting(self, learner: int) -> bool:
        if learner not in self._reached:
            return False
        silent = self._now - max(self._reached[learner], self._gap_ended) - _JITTER_STEPS
        return silent <= _ROUNDS_SILENT * self._schedule.period or silent <= self._jitter(learner)

    def _is_moving(self, learner: int, part: Fragment) -> bool:
        return self._shards.answer_key(learner, part) in self._ctx.arriving()

    def _is_complete(self, part: Fragment, age: int, arrived: set[tuple[int, str, int]]) -> bool:
        """Return whether a pull of `age` steps ago has all answers that are worth waiting for."""
        exchange = self._exchanges[part.index]
        period = self._schedule.period
        came = [m for m in exchange.asked if self._shards.answer_key(m, part) in arrived]
        if len(came) > exchange.answers:
            exchange.answers, exchange.last_took = len(came), age
        missing = [m for m in exchange.asked if m not in came and self._is_reporting(m)]
        has_quorum = len(came) >= self._needed()
        if has_quorum:
            missing = [m for m in missing if exchange.missed(m) < _STRAGGLER_MISSES]
        if exchange.half_took is None and has_quorum:
            # An answer from the syncer's own site says nothing about the links.
            far = sum(not self._shards.is_beside(m) for m in came)
            exchange.half_took = age if far >= len(missing) else None
        to_begin = _ROUNDS_SILENT * period + 3 * exchange.took
        if exchange.half_took is None:
            to_begin, to_end = (period + to_begin) * 2**exchange.timeouts, math.inf
        else:
            # A slow link that has delivered before now has the update to carry as well.
            measured = min(3 * max(e.took for e in self._exchanges), _ROUNDS_MOVING_MAX * period)
            more = max(_ROUNDS_MOVING * period, 2 * exchange.half_took, measured)
            to_end = exchange.half_took + more
            to_begin = min(exchange.half_took + to_begin, to_end)
        for learner in missing:
            late = age - self._jitter(learner)
            if late <= to_begin or (late <= to_end and self._is_moving(learner, part)):
                return False
        return True

    async def _close(self, part: Fragment, step: int) -> Pulled:
        """Take the answers to a pull, and note who has missed it."""
        exchange = self._exchanges[part.index]
        taken = [await self._shards.answer(m, part, step) for m in exchange.asked]
        answers = {letter.src: letter for letter in taken if letter is not None}
        exchange.pulled, exchange.took = None, exchange.last_took
        exchange.usual_delay = max(exchange.half_took or 0, (self._now - step) // 2)
        has_timed_out = exchange.half_took is None
        if self._ctx.data_weights is not None:  # a silent learner must not lengthen later waits
            has_timed_out = any(m not in answers and self._is_reporting(m) for m in exchange.asked)
        exchange.timeouts = exchange.timeouts + 1 if has_timed_out else 0
        for learner in self._reached:
            missed = exchange.missed(learner)
            if learner in answers or has_timed_out or not self._is_reporting(learner):
                exchange.misses.pop(str(learner), None)
            elif missed or learner in exchange.asked:
                exchange.misses[str(learner)] = missed + 1
                if missed < _STRAGGLER_MISSES and self._is_moving(learner, part):
                    self._note_straggler(learner, part)
        letters = list(answers.values())
        return Pulled(part, step, tuple(exchange.asked), letters, self._occasion(exchange, letters))

    def _occasion(self, exchange: _Exchange, answers: Sequence[Letter]) -> Occasion:
        if not self._ctx.rules.ends_with_merge:
            return Occasion()
        steps = max((AnswerNote.of(answer).steps for answer in answers), default=0)
        most = _OVERDUE_RATIO * max(self._schedule.period, exchange.usual_steps, _JITTER_STEPS)
        # By doubling, so that overloaded links become usual, and a second outage does not.
        exchange.usual_steps = min(steps, most) or exchange.usual_steps
        is_last, exchange.is_last = exchange.is_last, False
        kind = MergeKind.OVERDUE if steps > most else MergeKind.LAST if is_last else MergeKind.USUAL
        return Occasion(int(kind), steps, self._pace_of_all().progress)

    def _note_straggler(self, learner: int, part: Fragment) -> None:
        """Wait no more for a learner's fragments of about this size or larger."""
        for other, exchange in zip(self._fragments, self._exchanges, strict=True):
            if 2 * other.numel >= part.numel:
                exchange.misses[str(learner)] = max(exchange.missed(learner), _STRAGGLER_MISSES)
