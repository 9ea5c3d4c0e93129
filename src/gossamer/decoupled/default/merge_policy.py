"""A merge should have every learner's work, but no slow or dead learner may hold the others up.

A syncer (the server) merges a fragment (a part of the parameters) by sending the learners (the
workers) a request, the *pull*, and averaging their answers. `MergePolicy` decides when the default
method opens a pull, and when it closes the pull, which ends the wait for answers.

The policy has no clock and no network: `pulls` gives it events, and carries out its actions. Time
is counted in global steps, which follow the fastest learner, so a pause of all makes nobody late.

- A fragment is pulled when it is due and its last merge is done, even if others are under way. So
  neither latency nor a large fragment delays the rest, and overloaded links make merges rarer.
- Memory bounds the open pulls. With frequent merges a *window* does too, as answers that queue on
  a link only grow stale: it grows while most of them take under a step, and shrinks otherwise.
- A merge waits for every learner that keeps reporting. Once half of them have answered, it waits
  two more rounds for an answer whose bytes are moving, and half a round for one that has not begun;
  longer where the measured transfers are longer, or the link has a queue of seconds.
- A learner that is too slow for that is a straggler. No merge waits for it until it has answered
  within a round. It gets ever fewer updates, as each would replace the one that is still under way.
- A learner that has missed updates is not awaited either, while it catches up (`catch_up`).
- On full links a joiner would never gain on the updates. So pulls are held back while it fetches,
  for up to three usual intervals or rounds, and not until a merge is overdue.
- When a cut link is back, no merge waits for the messages that it has lost.
- With data weights the quorum is all learners, so no learner that reports is a straggler.
- A learner that ends asks for a last merge, which makes a fragment due at once. That merge is a
  plain average, and so is an *overdue* one (`last_merge.overdue_after`), as after an outage.
"""

import math
from collections.abc import Callable, Collection, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from typing import Any, NamedTuple

from gossamer.comm.mixing.fragments import Schedule
from gossamer.comm.mixing.merge import APART_STEPS
from gossamer.decoupled.anchored_average import ROUNDS_KEPT_MAX
from gossamer.decoupled.default.catch_up import CatchUp
from gossamer.decoupled.merging.last_merge import overdue_after
from gossamer.decoupled.merging.outer_step import MergeKind, Occasion
from gossamer.decoupled.messages import LastMergeRequest, Report
from gossamer.decoupled.reports import Joined, Left
from gossamer.decoupled.rule import MergeRule

OPEN_SHARE = 1 / 3  # of a syncer's values: enough for a merge in every third step
_SMALL_BYTES = 2**29  # memory that open pulls may always use, however small the model
_WINDOW_LEAST = 2  # one answer travels while the next pull waits for a step's end
_TRANSFER_STEPS = 0.25  # on average, in ages that are rounded down to whole steps
_ROUNDS_MOVING = 2  # timeout in rounds for an answer that has begun to arrive
_ROUNDS_MOVING_MAX = 4  # that timeout's limit, if earlier answers were slow
ROUNDS_SILENT = 0.5  # timeout in rounds for a report, or for an answer to begin
_JITTER_S = 1.0  # a healthy process or connection may stall for so long
_JITTER_STEPS = 3
_CUT_S = 5.0  # without reports; transfers outlast a shorter outage
_STRAGGLER_MISSES = 2  # missed merges in a row; a single miss may be a lost message
_FULL_INTERVALS = 1.5  # wanted ones; a longer interval shows that the links set the pace
_HELD_INTERVALS = 3  # usual ones
_HELD_SHARE = 0.85  # of the steps after which a merge is overdue
_UPDATE_EVERY_MAX = 16  # a straggler is included at least once in this many merges
_STORED_KEYS = {  # of the fields of `_Exchange` that a checkpoint has under another name
    "age_at_half": "half_took",
    "age_at_majority": "most_took",
    "age_at_newest": "last_took",
    "previous_duration": "took",
}


def open_values_max(num_values: float, num_learners: int, width: float) -> float:
    """Return how many parameters a syncer may request at once, besides one fragment's.

    The limit bounds the memory of the outstanding requests (pulls). The syncer holds all answers,
    of `width` bytes for each value, in at most half the memory of its weights. Each learner holds
    a copy in fp32.
    """
    at_syncer = max(_SMALL_BYTES, 4 * num_values / 2) / (num_learners * width)
    return min(at_syncer, max(_SMALL_BYTES / 4, OPEN_SHARE * num_values))


class Tick(NamedTuple):
    """Event: all received reports and requests are handled, so the global step may advance."""

    fragments: Container[int]  # that this syncer is in charge of
    has_joiner: bool = False  # that fetches, while messages cannot shrink to leave it room


class AnswersSeen(NamedTuple):
    """Event: lists the learners whose answers to a fragment's pull are in transit or complete."""

    fragment: int
    begun: Container[int]
    arrived: Container[int]
    local: Container[int] = ()  # the learners at this syncer's site
    stall_s: Callable[[int], float] = lambda learner: 0.0  # see `LetterContext.stall_s`


class AnswersRead(NamedTuple):
    """Event: the syncer has stopped waiting for a fragment, and has read the learners' answers."""

    fragment: int
    steps: Mapping[int, int]  # in each valid answer, by learner
    begun: Container[int]
    is_partial: bool = False
    outdated: Container[int] = ()  # the learners whose answers were based on an older version


class LateAnswer(NamedTuple):
    """Event: a learner has sent a fragment after the merge of `step` had stopped waiting for it."""

    fragment: int
    learner: int
    step: int


class Behind(NamedTuple):
    """Event: a learner lacks so many of a fragment's updates that no merge should wait for it."""

    learner: int
    fragment: int


class CaughtUp(NamedTuple):
    """Event: a learner has a fragment's newest weights, or is about to."""

    learner: int
    fragment: int


class Postpone(NamedTuple):
    """Event: a fragment's next pull must wait for `seconds`, unless it is for a last merge."""

    fragment: int
    seconds: float


class Merged(NamedTuple):
    """Event: the syncer's latest merge was at global `step`.

    After a restart, or a takeover from another syncer, that may be ahead of the policy's own count.
    """

    step: int


class Reason(StrEnum):
    """The reason why a merge goes ahead without one learner's answer."""

    LEFT = "has left the run"
    SILENT = "has stopped reporting"
    STRAGGLER = "was too slow for earlier merges"
    BEHIND = "lacks the fragment's weights"
    NOT_BEGUN = "has not begun its answer in time"
    UNFINISHED = "has not finished its answer in time"


_NOT_AWAITED = Reason.LEFT, Reason.STRAGGLER, Reason.BEHIND


class OpenPull(NamedTuple):
    """Action: the syncer must request a fragment from these learners, with a `Pull` message."""

    fragment: int
    step: int
    learners: tuple[int, ...]
    delay_max: int


class RepeatVersions(NamedTuple):
    """Action: tell a learner each fragment's version, so that it asks for updates it has lost."""

    learner: int


class ClosePull(NamedTuple):
    """Action: stop waiting for a fragment, and read the learners' answers to the pull of `step`."""

    fragment: int
    step: int
    learners: tuple[int, ...]
    missing: dict[int, Reason]

    @property
    def reason(self) -> str:
        """A log text that names the learners missing from the merge, and why each is missing."""
        reasons = (f"worker {learner} {why}" for learner, why in sorted(self.missing.items()))
        return "; ".join(reasons) or "all workers have answered"


Event = (
    Joined
    | Left
    | Report
    | LastMergeRequest
    | Behind
    | CaughtUp
    | Postpone
    | Tick
    | AnswersSeen
    | AnswersRead
    | LateAnswer
    | Merged
)
# An `Occasion` says how to merge the answers just read.
Action = OpenPull | ClosePull | RepeatVersions | Occasion


class _Pace(NamedTuple):
    interval: int
    progress: int
    rate_percent: int | None = None
    gain_percent_max: int | None = None


@dataclass
class _Exchange:
    """The status and timing history of a syncer's pulls (requests) of one fragment.

    All times are in global steps.

    Args:
        pulled: when the open pull was sent; None if there is none.
        asked: the learners that it was sent to.
        answers: how many of them have answered.
        age_at_half: the pull's age when half of the answers had come; None until then.
        age_at_majority: its age when more than half had come, or at the newest if fewer have.
        age_at_newest: its age when the newest answer came.
        previous_duration: `age_at_newest` of the previous merge.
        usual_delay: the steps for which all learners may hold their answers back after so long a
            merge.
        timeouts: pulls in a row that fewer than half have answered.
        misses: merges in a row that each learner has missed, keyed by its index as a string.
        is_last: a learner has asked for the next merge as its last.
        usual_steps: the most steps of a learner in the previous merge, unless that was overdue.
        answered: when the newest pull was sent that any learner has answered.
        was_special: the previous merge was overdue, or a learner's last.
        not_before: see `Postpone`.
        interval: the steps between its last two pulls.
        usual_interval: the last `interval` in which it was not held back for a joiner.
        is_held: it has been held back since its last pull.
    """

    pulled: int | None = None
    asked: tuple[int, ...] = ()
    answers: int = 0
    age_at_half: int | None = None
    age_at_newest: int = 0
    age_at_majority: int = 0
    previous_duration: int = 0
    usual_delay: int = 0
    timeouts: int = 0
    misses: dict[str, int] = field(default_factory=dict)
    is_last: bool = False
    usual_steps: int = 0
    answered: int = 0
    was_special: bool = False
    not_before: int = 0
    interval: int = 0
    usual_interval: int = 0
    is_held: bool = False

    def missed(self, learner: int) -> int:
        return self.misses.get(str(learner), 0)

    def forgive(self, learner: int) -> None:
        self.misses.pop(str(learner), None)

    def saved(self) -> dict[str, Any]:
        values = vars(self) | {"asked": list(self.asked), "misses": dict(self.misses)}
        return {_STORED_KEYS.get(name, name): value for name, value in values.items()}

    @classmethod
    def from_saved(cls, saved: Mapping[str, Any]) -> _Exchange:
        names = {key: name for name, key in _STORED_KEYS.items()}
        return cls(**{names.get(key, key): value for key, value in saved.items()})


class MergePolicy:
    """The state machine that decides when a syncer requests fragments, and when it stops waiting.

    `handle` takes events, such as the learners' progress reports, and returns actions. It does no
    I/O.

    Args:
        sizes: the number of values in each fragment.
        saved: the result of `saved`; empty for a syncer that starts.
        widths: the bytes for each value in a usual answer, and in a precise one.
    """

    def __init__(
        self,
        rule: MergeRule,
        sizes: Sequence[int],
        saved: Mapping[str, Any],
        widths: tuple[float, float],
    ) -> None:
        self._usual_width, self._precise_width = widths
        self._window: float = saved.get("window", max(_WINDOW_LEAST, OPEN_SHARE * len(sizes)))
        self._rule = rule
        self._sizes = sizes
        self._round_steps = rule.schedule.period
        self._now: int = saved.get("now", 0)
        self._connected: set[int] = set(saved.get("connected", ()))
        # By learner: its last report, and the global step which that report stood for.
        self._steps: dict[int, int] = dict(saved.get("steps", ()))
        self._step_s: dict[int, float] = dict(saved.get("step_s", ()))
        self._paces = {learner: _Pace(*pace) for learner, *pace in saved.get("paces", ())}
        self._reached: dict[int, int] = dict(saved.get("reached", ()))
        # Until then pulls wait for the learners that have yet to report for the first time.
        self._early_until: float | None = saved.get("early_until")
        self._gap_ended: int = saved.get("gap_ended", 0)  # end of the last gap in all reports
        self._cut_until: dict[int, int] = dict(saved.get("cut_until", ()))  # by learner
        self._due: list[int] = list(saved.get("due", ()))  # fragments, the longest due first
        self.catch_up = CatchUp(len(sizes), saved.get("catch_up", {}))
        self._is_requested = False  # a last merge has fallen due since the last `Tick`
        exchanges = saved.get("exchanges", [{}] * len(sizes))
        self._exchanges = [_Exchange.from_saved(exchange) for exchange in exchanges]

    def saved(self) -> dict[str, Any]:
        """Return the policy's state for a checkpoint, except the keys that `Reports.saved` has."""
        return {
            "now": self._now,
            "window": self._window,
            "early_until": self._early_until,
            "gap_ended": self._gap_ended,
            "paces": [[learner, *pace] for learner, pace in self._paces.items()],
            "cut_until": [list(item) for item in self._cut_until.items()],
            "due": list(self._due),
            "catch_up": self.catch_up.saved(),
            "reached": [list(item) for item in self._reached.items()],
            "exchanges": [exchange.saved() for exchange in self._exchanges],
        }

    def handle(self, event: Event) -> Sequence[Action]:
        """Apply an event, and return what the syncer has to do."""
        match event:
            case Joined() | Left():
                self._on_membership(event)
            case Report():
                return self._on_report(event)
            case LastMergeRequest(part=p):
                self._on_last_request(p)
            case Tick(fragments, has_joiner):
                self._advance(fragments)
                if self._reached and not self._awaits_first_reports():
                    return self._open_due(fragments, has_joiner)
            case AnswersSeen():
                return self._close_if_complete(event)
            case AnswersRead():
                occasion = self._occasion(event)
                self._adapt_window(event)
                self._count_misses(event)
                return [occasion]
            case LateAnswer():
                self._on_late_answer(event)
            case Behind(learner, p):
                self.catch_up.note_behind(learner, p)
                self._exchanges[p].forgive(learner)
            case CaughtUp(learner, p):
                self.catch_up.note_current(learner, p)
            case Postpone(p, seconds):
                steps = min(round(seconds / self.fastest_step_s()), APART_STEPS // 2)
                self._exchanges[p].not_before = self._now + steps
            case Merged(step) if step > self._now:
                self._now = step + 1
        return []

    def withdraw(self, fragment: int) -> None:
        """End a fragment's pull without a merge, as if it had not been made."""
        self._exchanges[fragment].pulled = None

    def release(self, fragment: int) -> None:
        """Forget a fragment that another syncer merges from now on, and its open pull."""
        self._exchanges[fragment] = _Exchange()
        self._due = [p for p in self._due if p != fragment]

    def open_fragments(self) -> dict[int, int]:
        """Map each fragment whose answers are awaited to its pull's global step, oldest first."""
        pulls = [(e.pulled, p) for p, e in enumerate(self._exchanges) if e.pulled is not None]
        return {p: step for step, p in sorted(pulls)}

    def learners(self) -> list[int]:
        """Return the learners that have sent a progress report since they joined, sorted."""
        return sorted(self._reached)

    def reporting(self) -> list[int]:
        """Return the learners whose latest progress report is recent enough to count as alive."""
        return [learner for learner in self._reached if self._is_reporting(learner)]

    def is_outnumbered(self, fragment: int, learners: Collection[int]) -> bool:
        """Return whether a usual merge has a single learner, and lacks several that keep up."""
        exchange = self._exchanges[fragment]
        others = self._reached.keys() - learners
        num_missing = sum(exchange.missed(other) < _STRAGGLER_MISSES for other in others)
        return len(learners) == 1 and num_missing > 1 and not exchange.is_last

    def needs_dense(self, fragment: int) -> bool:
        """Return whether a fragment's next merge must be dense, however slow the links are.

        That holds for a last merge, and after so long an outage that the replicas may be apart.
        """
        exchange = self._exchanges[fragment]
        unmerged_steps = self._now - (exchange.answered or self._now)  # unknown after a restart
        may_be_apart = unmerged_steps > max(APART_STEPS, self._overdue_after(exchange))
        return exchange.is_last or may_be_apart

    def skipped(self, fragment: int) -> set[int]:
        """Return the slow learners that are left out of a fragment's next update and pull.

        After missed merges one is included with exponential backoff, and at least every 16th time.
        """
        return {
            int(learner)
            for learner, misses in self._exchanges[fragment].misses.items()
            if misses.bit_count() > 1 and misses % _UPDATE_EVERY_MAX != 0
        }

    # ------------------------------------------------------------------------------ the global step

    def _on_membership(self, event: Joined | Left) -> None:
        learner = event.learner
        self._reached.pop(learner, None)
        self._connected.discard(learner)
        self.catch_up.forget(learner)
        for exchange in self._exchanges:
            exchange.forgive(learner)
        if isinstance(event, Joined):
            self._connected.add(learner)
            for exchange in self._exchanges:  # open pulls went to its previous process
                exchange.asked = tuple(m for m in exchange.asked if m != learner)

    def _was_cut_off(self, report: Report) -> bool:
        """Return whether a learner has trained on unheard, so that other messages were lost too."""
        learner = report.sender
        if learner not in self._reached:
            return False
        unreported_s = (report.step - self._steps[learner] - 1) * self._step_s[learner]
        is_late = self._now - self._reached[learner] > _JITTER_STEPS + self._jitter(learner)
        return is_late and unreported_s > _CUT_S

    def _on_report(self, report: Report) -> list[RepeatVersions]:
        learner = report.sender
        was_cut_off = self._was_cut_off(report)
        if was_cut_off:
            self._cut_until[learner] = self._now
        if learner in self._reached:
            reached = self._reached[learner] + max(1, report.step - self._steps[learner])
            # Keep slower learners near the global step, so they advance it if the fastest leaves.
            self._reached[learner] = max(reached, self._now - _JITTER_STEPS)
        else:
            self._reached[learner] = max(report.step, self._now)
        self._steps[learner] = report.step
        self._step_s[learner] = report.step_ns / 1e9
        if report.interval is not None and report.progress is not None:
            limits = report.rate_percent, report.gain_percent_max
            self._paces[learner] = _Pace(report.interval, report.progress, *limits)
        return [RepeatVersions(learner)] if was_cut_off else []

    def _on_last_request(self, fragment: int) -> None:
        self._exchanges[fragment].is_last = True
        if self._exchanges[fragment].pulled is None and fragment not in self._due:
            self._due.append(fragment)
            self._is_requested = True

    def _advance(self, fragments: Container[int]) -> None:
        """Advance the global step by the new reports, and queue the fragments that fall due."""
        before = self._now
        least = before + 1 if self._is_requested else before  # each pull needs a step of its own
        self._now = max([least, *self._reached.values()])
        self._is_requested = False
        if self._now - before > self._jitter():
            self._gap_ended = self._now  # the syncer was cut off, so the others were not silent
        schedule = Schedule(len(self._sizes), self.wanted_interval())
        for step in range(before + 1, self._now + 1)[-self._round_steps :]:
            self._due += [
                p for p in schedule.all_due(step) if p not in self._due and p in fragments
            ]

    def _pace_of_all(self) -> _Pace:
        """Combine the learners' reports: longest merge interval, most progress, lowest limits."""
        paces = [self._paces[m] for m in self._reached if m in self._paces]
        interval = max((pace.interval for pace in paces), default=0) or self._round_steps
        progress = max((pace.progress for pace in paces), default=0)
        rates = [pace.rate_percent for pace in paces if pace.rate_percent is not None]
        gains = [pace.gain_percent_max for pace in paces if pace.gain_percent_max is not None]
        return _Pace(interval, progress, min(rates, default=None), min(gains, default=None))

    def wanted_interval(self) -> int:
        """Return the steps between two merges that a fast link would give."""
        return self._pace_of_all().interval

    def fastest_step_s(self) -> float:
        """Return the duration of a global step."""
        return max(1e-6, min((self._step_s[m] for m in self._reached), default=_JITTER_S))

    def speed_of(self, learner: int) -> float:
        """Return the steps that a learner takes in a global step."""
        return self.fastest_step_s() / max(1e-6, self._step_s[learner])

    def _jitter(self, learner: int | None = None) -> float:
        """Return the delay, in global steps, that is tolerated as a healthy learner's jitter."""
        fastest_s = self.fastest_step_s()
        slowness = 1.0 if learner is None else self._step_s[learner] / fastest_s
        steps = _JITTER_STEPS * slowness
        if not self._rule.has_data_weights:
            steps = min(steps, _ROUNDS_MOVING * self._round_steps)
        return max(steps, _JITTER_STEPS, _JITTER_S / fastest_s)

    def _is_reporting(self, learner: int) -> bool:
        if learner not in self._reached:
            return False
        silent = self._now - max(self._reached[learner], self._gap_ended) - _JITTER_STEPS
        return silent <= ROUNDS_SILENT * self._round_steps or silent <= self._jitter(learner)

    # -------------------------------------------------------------------------------- opening pulls

    def _awaits_first_reports(self) -> bool:
        """Return whether a newly started syncer still waits for some learners' first reports."""
        if self._early_until is None:
            self._early_until = ROUNDS_SILENT * self._round_steps
            if self._now > max(self._early_until, _JITTER_STEPS):
                # In mid-run, wait longer: a learner left out loses its work since the last merge.
                self._early_until = self._now + self._round_steps + self._jitter()
        return self._now <= self._early_until and len(self._reached) < len(self._connected)

    def _leaves_room(self, exchange: _Exchange) -> bool:
        """Return whether a fragment's pull should wait, as a joiner needs the links."""
        fast_interval = _FULL_INTERVALS * self.wanted_interval() + _JITTER_STEPS
        if exchange.usual_interval <= fast_interval or exchange.is_last:
            return False
        overdue_steps = overdue_after(usual_steps=exchange.interval, round_steps=self._round_steps)
        held_steps = min(_HELD_INTERVALS * exchange.usual_interval, _HELD_SHARE * overdue_steps)
        # The joiner may miss this merge, which must not make its first steps too old.
        kept_steps = (ROUNDS_KEPT_MAX - 1) * self._round_steps
        return self._now - exchange.answered < min(held_steps, kept_steps)

    def _note_interval(self, exchange: _Exchange) -> None:
        if exchange.answered:
            exchange.interval = self._now - exchange.answered
        if not exchange.is_held:
            exchange.usual_interval = exchange.interval
        exchange.is_held = False

    def _ready_fragments(self) -> Iterator[int]:
        """Yield the fragments that are due and may be pulled, the longest due first."""
        for p in list(self._due):
            exchange = self._exchanges[p]
            is_postponed = self._now < exchange.not_before and not exchange.is_last
            if exchange.pulled is None and not is_postponed:
                yield p

    def _open_due(self, fragments: Container[int], has_joiner: bool) -> list[OpenPull]:
        pulls = []
        for p in self._ready_fragments():
            exchange = self._exchanges[p]
            if has_joiner and self._leaves_room(exchange):
                exchange.is_held = True
                continue
            if not self._has_room_for(p, fragments):
                break
            self._due.remove(p)
            self._note_interval(exchange)
            exchange.pulled = self._now
            exchange.answers = 0
            exchange.age_at_half = None
            exchange.asked = tuple(sorted(self._reached.keys() - self.skipped(p)))
            # Without a limit, a learner with a late update would delay its answer past the merge.
            delay_max = self._round_steps // 4 + exchange.usual_delay
            pulls.append(OpenPull(p, self._now, exchange.asked, delay_max))
        return pulls

    def _has_room_for(self, fragment: int, fragments: Container[int]) -> bool:
        """Return whether memory and bandwidth allow requesting `fragment` beside those pending."""
        pulled = self.open_fragments()
        open_sizes = [self._sizes[p] for p in pulled]
        sizes = [*open_sizes, self._sizes[fragment]]
        total = sum(size for p, size in enumerate(self._sizes) if p in fragments)
        values_max = open_values_max(total, len(self._reached), self._precise_width)
        if sum(sizes) - max(sizes) > values_max:
            return False
        if not self._rule.is_frequent:
            return True
        is_window_full = len(pulled) >= self._window
        # Answers that begin together also end together, which would leave the link idle.
        opened_now = sum(step == self._now for step in pulled.values())
        has_opened_half = 2 * opened_now >= self._window
        if is_window_full or has_opened_half:
            return False
        # Answers should go up while updates go down. Fragments that are always due would else
        # travel together, in one direction at a time, and the small would crowd out the large.
        return sum(open_sizes) <= OPEN_SHARE * total

    def _adapt_window(self, read: AnswersRead) -> None:
        """Adapt the limit on concurrent pulls: raise it after fast answers, lower it after slow.

        Each merge changes the limit by at most half a pull.
        """
        if step_s := [max(1e-6, self._step_s[m]) for m in read.steps]:
            # A pull waits for the end of the slowest learner's step, even on the fastest link.
            target = (max(step_s) + _JITTER_S) / min(step_s) + _TRANSFER_STEPS
            # Not the last answer's time: with fewer pulls one slow link would set the pace of all.
            age = self._exchanges[read.fragment].age_at_majority
            change = max(-1, 1 - age / target) / 2
            self._window = max(_WINDOW_LEAST, min(self._window + change, 2 * len(self._sizes)))

    # -------------------------------------------------------------------------------- closing pulls

    def _close_if_complete(self, seen: AnswersSeen) -> list[ClosePull]:
        """Return a `ClosePull` if no missing answer is worth waiting for, else an empty list."""
        exchange = self._exchanges[seen.fragment]
        assert exchange.pulled is not None
        age = self._now - exchange.pulled
        answered = [m for m in exchange.asked if m in seen.arrived]
        if len(answered) > exchange.answers:
            if 2 * exchange.answers <= len(exchange.asked):
                exchange.age_at_majority = age
            exchange.answers = len(answered)
            exchange.age_at_newest = age
        has_quorum = len(answered) >= max(1, min(self._rule.quorum, len(self._connected)))
        unasked = self._reached.keys() - exchange.asked
        missing = {m: Reason.STRAGGLER for m in unasked if exchange.missed(m)}
        awaited = []
        for learner in (m for m in exchange.asked if m not in answered):
            if not self._is_reporting(learner):
                missing[learner] = Reason.SILENT if learner in self._connected else Reason.LEFT
            elif has_quorum and exchange.missed(learner) >= _STRAGGLER_MISSES:
                missing[learner] = Reason.STRAGGLER
            elif answered and self._is_behind(learner, seen):
                missing[learner] = Reason.BEHIND
            else:
                awaited.append(learner)
        if exchange.age_at_half is None and has_quorum:
            # An answer from the syncer's own site says nothing about the links.
            num_remote = sum(m not in seen.local for m in answered)
            exchange.age_at_half = age if num_remote >= len(awaited) else None
        begin_timeout, end_timeout = self._timeouts(exchange)
        for learner in awaited:
            late = age - self._jitter(learner)
            may_yet_end = late <= end_timeout and learner in seen.begun
            may_yet_begin = late <= begin_timeout and not self._has_lost(learner, exchange.pulled)
            if may_yet_begin or may_yet_end:
                return []
            missing[learner] = Reason.NOT_BEGUN if late <= end_timeout else Reason.UNFINISHED
        timed_out = [m for m, why in missing.items() if why not in _NOT_AWAITED]
        if any(age * self.fastest_step_s() < seen.stall_s(m) for m in timed_out):
            return []
        return [ClosePull(seen.fragment, exchange.pulled, tuple(exchange.asked), missing)]

    def _has_lost(self, learner: int, pulled: int) -> bool:
        """Return whether a cut link has had time to deliver a pull from before its repair."""
        return pulled <= self._cut_until.get(learner, -1) < self._now - self._jitter(learner)

    def _is_behind(self, learner: int, seen: AnswersSeen) -> bool:
        return self.catch_up.lacks(learner, seen.fragment) and learner not in seen.begun

    def _can_answer(self, learner: int, fragment: int) -> bool:
        return self._is_reporting(learner) and not self.catch_up.lacks(learner, fragment)

    def _timeouts(self, exchange: _Exchange) -> tuple[float, float]:
        """Return two timeouts, in steps since a pull: for an answer to begin, and to complete."""
        round_steps = self._round_steps
        to_begin = ROUNDS_SILENT * round_steps + 3 * exchange.previous_duration
        if exchange.age_at_half is None:
            # Each timeout sends the update anew, so a slow one would never arrive without doubling.
            return (round_steps + to_begin) * 2**exchange.timeouts, math.inf
        # A slow link that has delivered before now has the update to carry as well.
        longest = max(other.previous_duration for other in self._exchanges)
        measured = min(3 * longest, _ROUNDS_MOVING_MAX * round_steps)
        to_end: float = max(_ROUNDS_MOVING * round_steps, 2 * exchange.age_at_half, measured)
        unmerged_steps = (exchange.pulled or 0) - exchange.answered
        is_overdue = unmerged_steps > self._overdue_after(exchange)
        # The answer may be precise, or follow a precise update.
        if is_overdue or exchange.is_last or exchange.was_special:
            to_end *= self._precise_width / self._usual_width
        return exchange.age_at_half + min(to_begin, to_end), exchange.age_at_half + to_end

    def _count_misses(self, read: AnswersRead) -> None:
        """Finish a fragment's pull: record its duration, and count each learner's missed merges."""
        exchange = self._exchanges[read.fragment]
        answered = read.steps
        assert exchange.pulled is not None
        exchange.usual_delay = max(exchange.age_at_half or 0, (self._now - exchange.pulled) // 2)
        if answered:
            exchange.answered = exchange.pulled
        exchange.pulled = None
        self.catch_up.note_merge(read.fragment, [m for m in answered if m not in read.outdated])
        exchange.previous_duration = exchange.age_at_newest
        has_timed_out = exchange.age_at_half is None
        if self._rule.has_data_weights:  # a silent learner must not lengthen later waits
            able = [m for m in exchange.asked if self._can_answer(m, read.fragment)]
            has_timed_out = any(m not in answered for m in able)
        exchange.timeouts = exchange.timeouts + 1 if has_timed_out else 0
        for learner in self._reached:
            missed = exchange.missed(learner)
            if learner in answered or has_timed_out or not self._can_answer(learner, read.fragment):
                exchange.forgive(learner)
            elif missed or learner in exchange.asked:
                exchange.misses[str(learner)] = missed + 1
                if missed < _STRAGGLER_MISSES and learner in read.begun:
                    self._mark_straggler(learner, read.fragment)

    def _on_late_answer(self, late: LateAnswer) -> None:
        if self._now - late.step <= self._round_steps + self._jitter():
            self._exchanges[late.fragment].forgive(late.learner)

    def _mark_straggler(self, learner: int, fragment: int) -> None:
        """Stop waiting for a slow learner on all fragments of at least half this one's size."""
        for size, exchange in zip(self._sizes, self._exchanges, strict=True):
            if 2 * size >= self._sizes[fragment]:
                exchange.misses[str(learner)] = max(exchange.missed(learner), _STRAGGLER_MISSES)

    def _overdue_after(self, exchange: _Exchange) -> int:
        usual_steps = max(exchange.usual_steps, _JITTER_STEPS)  # jitter alone is never unusual
        return overdue_after(usual_steps=usual_steps, round_steps=self._round_steps)

    def _occasion(self, read: AnswersRead) -> Occasion:
        exchange = self._exchanges[read.fragment]
        steps = max(read.steps.values(), default=0)
        overdue_steps = self._overdue_after(exchange)
        # By doubling, so that overloaded links become usual, and a second outage does not.
        exchange.usual_steps = min(steps, overdue_steps) or exchange.usual_steps
        is_last = exchange.is_last and not read.is_partial  # which was open before the request
        exchange.is_last = exchange.is_last and not is_last
        # Answers from before a pause get no momentum: the learners have already moved that far.
        paused = self._gap_ended - (exchange.pulled or 0)
        is_overdue = max(steps, paused) > overdue_steps
        exchange.was_special = is_overdue or is_last
        kind = MergeKind.LAST if is_last else MergeKind.USUAL
        if is_overdue:
            kind = MergeKind.OVERDUE
        _, progress, rate_percent, gain_percent_max = self._pace_of_all()
        return Occasion(int(kind), steps, progress, rate_percent, gain_percent_max)
