"""A syncer's side of the learners' reports, and its requests for their parameters."""

from __future__ import annotations

import statistics
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, NamedTuple

from gossamer.comm.syncers import quorum
from gossamer.comm.syncers.letters import NOTHING, Letter, LetterContext, newest, next_doublings
from gossamer.comm.syncers.outer_step import Occasion
from gossamer.comm.syncers.quorum import Estimate, Quorum, QuorumEvent
from gossamer.comm.traffic import CONTROL
from gossamer.mixing.fragments import Fragment

_STEPS_KEPT = 9  # a step's time is their median, so that a single interruption does not count
_ROUNDS_UNMERGED = 3  # a learner that is slower than others misses some merges
_ROUNDS_WITHOUT_SYNCER = 2  # one passes between two merges in any case


class _Merge(NamedTuple):
    """A learner's steps and time when a merge came, and the time since the one before."""

    steps: int
    time_s: float
    took_s: float


class Pulled(NamedTuple):
    """The answers to the pull of a fragment at a global step, and the learners that were asked."""

    part: Fragment
    step: int
    learners: tuple[int, ...]
    answers: list[Letter]
    occasion: Occasion = Occasion()


class StepTimes:
    """The recent step time of a learner.

    Args:
        recent: seconds of its last steps; this list is kept up to date.
    """

    def __init__(self, recent: list[float]) -> None:
        self._recent = recent

    def add(self, seconds: float) -> None:
        """Add the time of a step."""
        self._recent.append(seconds)
        del self._recent[:-_STEPS_KEPT]

    def median_ns(self) -> int:
        """Return the median of the recent steps, in nanoseconds."""
        return round(statistics.median(self._recent) * 1e9)


def send_report(ctx: LetterContext, step: int, times: StepTimes, *more: int) -> None:
    """Report to every syncer that this learner has done its step number `step`."""
    note = (times.median_ns(), *more)
    for syncer in ctx.syncers:
        ctx.post(syncer, "report", NOTHING, step=step, note=note, traffic=CONTROL)


def warn_of_restoring(ctx: LetterContext, learner: int) -> None:
    """Warn once that a syncer has taken a learner's values for its own."""
    ctx.warn_once(
        "restored",
        f"syncer {ctx.worker - ctx.num_workers} has no checkpoint of the run's latest merges: it "
        f"starts again from the values of worker {learner}, with an outer momentum of zero. "
        f"Merges that have not reached that worker are lost",
    )


class Unmerged:
    """Warns once if a learner trains, but none of its work is merged, or none on a fragment."""

    def __init__(self, ctx: LetterContext, *, has_due_steps: bool = True) -> None:
        self._ctx = ctx
        self._remedy = "Leave out method.due_steps" if has_due_steps else "Set more inner steps"
        self._or_codec = ", or set a codec" if ctx.encoding.is_exact else ""
        self._rounds = 0
        self._since_s = ctx.now()
        self._was_merged = False
        self._missed: dict[int, tuple[int, float]] = {}  # by fragment: merges in a row, since when

    def merged(self, part: int = 0) -> None:
        """Note the arrival of a fragment's update that includes this learner's work."""
        self._rounds = 0
        self._was_merged = True
        self._missed.pop(part, None)

    def missed(self, part: int) -> None:
        """Note an update without this learner's work; warn if only some fragments have it."""
        ctx = self._ctx
        count, since_s = self._missed.get(part, (0, ctx.now()))
        self._missed[part] = (count + 1, since_s)
        is_in_others = self._was_merged and self._rounds <= 1
        if is_in_others and count >= _ROUNDS_UNMERGED and ctx.now() - since_s > ctx.deadline:
            ctx.warn_once(
                "unmerged fragment",
                f"worker {ctx.worker} was too late for the last {count + 1} merges of fragment "
                f"{part}, so its work on it is lost. {self._remedy}{self._or_codec}",
            )

    def end_round(self, round_index: int) -> None:
        """Warn after some rounds and a deadline without a merge, or at the end without any."""
        ctx = self._ctx
        now_s = self._ctx.now()
        if not self._rounds and self._was_merged:
            self._since_s = now_s
        self._rounds += 1
        passed_s = now_s - self._since_s
        never = round_index + 1 == ctx.num_rounds and not self._was_merged
        if self._rounds > _ROUNDS_UNMERGED and (passed_s > ctx.deadline or never):
            ctx.warn_once(
                "unmerged",
                f"nothing of worker {ctx.worker} was merged for {passed_s:.3g} s: a syncer is "
                f"away, or the link to it is broken or too slow. On slow links take more inner "
                f"steps{self._or_codec}",
            )


class MergeWatch:
    """Finds out whether a learner has ended with values that a syncer has stopped merging.

    Args:
        steps_per_round: a round's length in the unit of `step`; H, or 1 where whole rounds are
            counted.
    """

    def __init__(self, ctx: LetterContext, steps_per_round: int) -> None:
        self._ctx = ctx
        self._steps_per_round = steps_per_round
        self._steps = 0
        self._first = _Merge(0, ctx.now(), 0.0)
        self._last: dict[tuple[int, ...], _Merge] = {}

    def step(self, count: int = 1) -> None:
        """Count steps of the learner."""
        self._steps += count

    def merged(self, syncers: tuple[int, ...]) -> None:
        """Note a new merge from one of these syncers, which stand in for each other."""
        now_s = self._ctx.now()
        before = self._last.get(syncers, self._first)
        if self._steps > before.steps:  # several that are taken at once say nothing of the pace
            self._last[syncers] = _Merge(self._steps, now_s, now_s - before.time_s)

    @property
    def longest_s(self) -> float:
        """The longest time that any syncer has last taken from one merge to the next."""
        return max((merge.took_s for merge in self._last.values()), default=0.0)

    def check(self, syncers: tuple[int, ...], *, has_merge: bool, harmless_steps: int = 0) -> None:
        """After the last round: spoil the result if merges of these syncers have ceased.

        Args:
            has_merge: the learner's values include any merge, also from before this process.
            harmless_steps: the longest absence of a syncer that the final model makes up for.
        """
        ctx = self._ctx
        last = self._last.get(syncers, self._first)
        rounds = (self._steps - last.steps) // self._steps_per_round
        passed_s = ctx.now() - last.time_s
        is_unmerged = self._steps > 0 and not has_merge
        if rounds < _ROUNDS_WITHOUT_SYNCER and not is_unmerged:
            return
        if not set(syncers) & set(ctx.present_syncers()):
            cause = "it is away"
            if has_merge and self._steps - last.steps <= harmless_steps:
                ctx.warn_once(
                    "ended without syncer",
                    f"syncer {syncers[0] - ctx.num_workers} was away for the last {rounds} rounds: "
                    f"the final model has the average of the workers' steps since",
                )
                return
        # On a slow link all merges may take longer than the deadline.
        elif rounds > _ROUNDS_UNMERGED and passed_s > max(ctx.deadline, 3 * last.took_s):
            cause = "the link to it is broken or too slow"
        elif is_unmerged and passed_s > ctx.deadline:
            cause = "the link to it is broken, or too slow for so short a run"
        else:
            if is_unmerged and rounds:  # no failure: whether so short a run has a merge is a race
                ctx.warn_once(
                    "unmerged",
                    f"worker {ctx.worker} has ended after {passed_s:.3g} s, before its first "
                    f"merge, so the result is the plain average of the workers' models",
                )
            return
        ctx.spoil(
            f"worker {ctx.worker} has trained its last {rounds} rounds ({passed_s:.3g} s) without "
            f"a merge from syncer {syncers[0] - ctx.num_workers}: {cause}. To merge again, resume "
            f"the run with its syncers and more rounds"
        )


class Reports:
    """A syncer's knowledge of learners from their reports.

    Args:
        minimum: K, learners to wait for; as many as there are where they are fewer.
        in_step: a learner has reported for step t once it has done t steps. Otherwise any report
            that comes while the request is open counts, as a slower learner would never reach step
            t in time. A request is then made when the one before has closed, and at least one step
            of the fastest learner after that was made.
        due_steps: tau, steps from a request to the arrival of its result.
        meanwhile: is called before each wait.
        known: what `known` returned after the last merge; empty if that is out of date.

    Attributes:
        tells_speedup: see `MergeRule`.
    """

    tells_speedup = False

    def __init__(
        self,
        ctx: LetterContext,
        *,
        minimum: int,
        in_step: bool,
        due_steps: int,
        meanwhile: Callable[[], Awaitable[None]],
        known: Mapping[str, Any],
    ) -> None:
        self._ctx = ctx
        self._minimum = minimum
        self._in_step = in_step
        self._due_steps = due_steps
        self._meanwhile = meanwhile
        self._connected: tuple[int, ...] = tuple(known.get("connected", ()))
        self._steps: dict[int, int] = dict(known.get("steps", ()))  # by learner: as last reported
        self._step_s: dict[int, float] = dict(known.get("step_s", ()))
        self._counted: dict[int, int] = {}  # by learner: steps done when the request was made
        self._requested_s: float | None = known.get("requested_s")
        self._sync_s: float = known.get("sync_s", 0.0)
        self._news: int = known.get("news", 0)
        self._doublings: int = known.get("doublings", 0)  # of the deadline, for the first answer
        self._restore_step: int = known.get("restore_step", -1)  # of the last such request
        # By fragment: when its update was last sent, and how often that was a repetition.
        self._sent: dict[int, tuple[float, int]] = {p: (s, n) for p, s, n in known.get("told", ())}
        self._events: deque[QuorumEvent] = deque()

    def known(self) -> dict[str, Any]:
        """Return the state between two requests as plain values, for a checkpoint."""
        return {
            "connected": list(self._connected),
            "steps": [list(item) for item in self._steps.items()],
            "step_s": [list(item) for item in self._step_s.items()],
            "requested_s": self._requested_s,
            "sync_s": self._sync_s,
            "news": self._news,
            "doublings": self._doublings,
            "restore_step": self._restore_step,
            "told": [[part, *told] for part, told in self._sent.items()],
        }

    def may_tell(self, part: int, *, repeats: bool) -> bool:
        """Return whether to send a fragment's update now, and note it if so.

        A letter replaces one that has not all left. So an update that learners lack is repeated
        only when it has had the time to reach all of them, and each repetition doubles that time.

        Args:
            repeats: nothing was merged, and a learner has answered without the last update.
        """
        now_s = self._ctx.now()
        repetitions = 0
        if repeats and part in self._sent:
            sent_s, repetitions = self._sent[part]
            if now_s - sent_s < self._sync_s * len(self._connected) * 2**repetitions:
                return False
            repetitions = next_doublings(repetitions, None, self._ctx.deadline)
        self._sent[part] = (now_s, repetitions)
        return True

    def skips(self, learner: int, part: int) -> bool:
        """Return whether a learner is not to be sent the fragment's newest update."""
        return False

    def reporting(self) -> list[int]:
        """Return the learners that train, as far as their reports show."""
        return [learner for learner in self._connected if learner in self._steps]

    def _pull_note(self, *numbers: int) -> tuple[int, ...]:
        if not self.tells_speedup:
            return numbers
        speeds = [1 / max(1e-9, self._step_s[learner]) for learner in self.reporting()] or [1.0]
        return (*numbers, round(100 * sum(speeds) / max(speeds)))

    def estimate(self) -> Estimate:
        """Return an estimate from the slowest learner's step and the last transfer's time."""
        step_s = max((self._step_s.get(m, 0.0) for m in self._connected), default=0.0)
        return Estimate(step_s, self._sync_s)

    def warn_if_ahead(self, step: int, steps_per_round: int) -> None:
        """Warn once if merges wait for learners that are all a round or more before `step`."""
        ctx = self._ctx
        leading = max((self._steps.get(m, step) for m in self._connected), default=step)
        if step - leading >= steps_per_round:
            ctx.warn_once(
                "ahead",
                f"syncer {ctx.worker - ctx.num_workers} is at step {step} and its workers at step "
                f"{leading}, as after a resume from older checkpoints. It merges nothing until "
                f"they catch up, so each trains alone. More frequent checkpoints shorten this",
            )

    def _collect_events(self) -> None:
        """Add an event for each report, and each learner that came or left, since the last call."""
        ctx = self._ctx
        before = self._connected
        self._connected = ctx.connected()
        self._events.extend(QuorumEvent("left", m) for m in before if m not in self._connected)
        for learner in self._connected:
            if learner not in before:
                self._counted.pop(learner, None)
                self._steps.pop(learner, None)
                self._events.append(QuorumEvent("joined", learner))
            letter = self._report_of(learner)
            if letter is not None:
                self._steps[learner] = letter.step
                self._step_s[learner] = letter.note[0] / 1e9
                self._events.append(QuorumEvent("ready", learner))

    def _report_of(self, learner: int) -> Letter | None:
        return newest(self._ctx, learner, "report", numbers=1)

    def _has_reported(self, learner: int, step: int) -> bool:
        done = self._steps.get(learner, 0)
        return done >= (step if self._in_step else self._counted.get(learner, 0) + 1)

    async def gather(self, step: int, *, grace: float) -> tuple[int, ...]:
        """Wait for a global step's quorum and grace window; return the learners in time.

        Args:
            step: t, counted from 1.
            grace: share of the slack to wait for those beyond the quorum.
        """
        ctx = self._ctx
        if not self._in_step:
            await self._pace()
        self._collect_events()
        self._events.clear()
        self._counted = dict(self._steps)
        self._requested_s = ctx.now()
        request = Quorum(
            requested_s=ctx.now(),
            minimum=self._needed(),
            expected=self._connected,
            due_steps=self._due_steps,
            estimate=self.estimate(),
            safety=grace,
        )
        self._events.extend(
            QuorumEvent("ready", m) for m in self._connected if self._has_reported(m, step)
        )

        async def next_event(timeout_s: float | None) -> QuorumEvent | None:
            until_s = None if timeout_s is None else ctx.now() + timeout_s
            while True:
                while self._events:
                    event = self._events.popleft()
                    request.lower(self._needed(), ctx.now())
                    if event.kind != "ready" or self._has_reported(event.contributor, step):
                        return event
                if not await self._listen(None if until_s is None else until_s - ctx.now()):
                    return None
                self._collect_events()

        learners = await quorum.gather(request, next_event, ctx.now, self.estimate)
        return tuple(learner for learner in learners if learner in self._connected)

    async def _pace(self) -> None:
        """Wait until a step of the fastest learner has passed since the last request."""
        ctx = self._ctx
        # One that has just joined may be long in its first step.
        known_s = [self._step_s[m] for m in self._connected if m in self._step_s]
        step_s = min(known_s, default=0.0)
        until_s = ctx.now() if self._requested_s is None else self._requested_s + step_s
        while (left_s := until_s - ctx.now()) > 0:
            await self._listen(left_s)

    async def _listen(self, timeout_s: float | None) -> bool:
        """Wait for letters, or workers that come or go; return whether there are any."""
        await self._meanwhile()
        before, self._news = self._news, await self._ctx.mail(self._news, timeout_s)
        return self._news > before

    def _needed(self) -> int:
        return max(1, min(self._minimum, len(self._connected)))

    async def restore(
        self, learner: int, step: int, part: int, answer: Callable[[int], Awaitable[Letter | None]]
    ) -> list[Letter]:
        """Ask a learner for the values of a fragment that it has last received; see `pull`."""
        if self._ctx.rules.syncers_catch_up:
            # Fragments are pulled at one step and close in any order, but only newer letters count.
            step = self._restore_step = max(step, self._restore_step + 1)
        return await self.pull((learner,), step, part, answer, kind="restore")

    async def pull(
        self,
        learners: tuple[int, ...],
        step: int,
        part: int,
        answer: Callable[[int], Awaitable[Letter | None]],
        *,
        kind: str = "pull",
    ) -> list[Letter]:
        """Ask learners for a fragment, and return the answers that come in time, by learner.

        An answer is in time until the result is due. If fewer than K have come by then, or if
        learners wait for the result, it is in time until the deadline. If a learner that was asked
        is lost, another one is asked.

        Links may need longer than the deadline for a fragment. So each time that no learner
        answers although some are connected, the wait for the first answer is doubled.

        Args:
            answer: takes a learner's newest answer, if one has come.
            kind: the kind of the letters that ask.
        """
        ctx = self._ctx
        began_s = self._ctx.now()
        answers = dict[int, Letter]()
        due_s = ctx.deadline if self._in_step else self._due_steps * self.estimate().step_s
        asked = list[int]()
        to_ask = list(learners)
        while True:
            for learner in to_ask:
                note = self._pull_note(part) if kind == "pull" else (part,)
                ctx.post(learner, kind, NOTHING, step=step, note=note, traffic=CONTROL)
            asked += to_ask
            for learner in asked:
                letter = await answer(learner)
                if letter is not None and letter.step == step:
                    answers[learner] = letter
                    self._sync_s = 2 * (ctx.now() - began_s)  # as long again for the result
            connected = ctx.connected()
            there = [m for m in asked if m in answers or m in connected]
            others = [m for m in connected if m in self._steps and m not in asked]
            needed = min(self._minimum, len(connected))
            to_ask = others[: max(0, needed - len(there))]
            if to_ask:
                began_s = ctx.now()
                continue
            if len(answers) == len(there):
                break
            left_s = began_s + self._timeout_s(len(answers), needed, due_s) - ctx.now()
            if left_s <= 0:
                break
            await self._listen(left_s)
        if answers or there:
            took_s = self._sync_s / 2 if answers else None
            self._doublings = next_doublings(self._doublings, took_s, ctx.deadline)
        return [answers[learner] for learner in sorted(answers)]

    def _timeout_s(self, num_answers: int, needed: int, due_s: float) -> float:
        """Return how long after a pull another answer is waited for."""
        if not num_answers:
            return self._ctx.deadline * float(2**self._doublings)
        return due_s if num_answers >= needed else max(due_s, self._ctx.deadline)
