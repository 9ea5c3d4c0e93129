"""Summaries of event tapes: a run's events in words, and its faults for a simulation."""

import math
import statistics
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise
from typing import NamedTuple

from gossamer.cluster.record.tape import FINISHED
from gossamer.lab.replay.tapes import WITH_TAGS, TapedPart
from gossamer.runtime.membership.protocol import LEAD_ROUNDS
from gossamer.sim.faults.settings import BrokenPath, CrashAt, Fault, Faults, JoinAt, LeaveAt

_LINK_ERRORS = ("LinkFailed", "TimedOut")  # the peer is alive, and its link is down

_STARTS = {
    "seed": "begins with the parameters of the seed",
    "checkpoint": "resumes from its checkpoint of {unit} {round}",
    "donor": "joins at round {round} with the state of {donor}",
    "learners": "begins with its learners' parameters",
}
_LEFT = {"stopped": "is stopped", "Interrupted": "shuts down gracefully"}
_ENDS = {FINISHED: "finishes", **_LEFT}


@dataclass(frozen=True)
class TapedFault:
    """A fault that the tapes show.

    Args:
        told: its description.
        kind: the name of its setting in a recipe's `[faults]`.
        fault: the equivalent fault in a simulation with rounds of the same length.
    """

    told: str
    kind: str
    fault: Fault


class _Moment(NamedTuple):
    """A time in a part: seconds since its process began, and the rounds completed by then."""

    at_s: float
    completed: int
    since_s: float  # seconds since the newest boundary


@dataclass(frozen=True)
class _Walk:
    """The boundaries and link failures of one part of a tape.

    Args:
        passed: its boundaries.
        failures: by peer, the moments at which the link to it had failed.
    """

    part: TapedPart
    last: _Moment
    passed: list[_Moment]
    failures: Mapping[int, list[_Moment]]

    @classmethod
    def along(cls, part: TapedPart) -> _Walk:
        """Read a part's events."""
        now_s = part.about["at_us"] / 1e6
        last = moment = _Moment(now_s, part.about["round"], 0.0)
        passed: list[_Moment] = []
        failures: dict[int, list[_Moment]] = {}
        for event in part.events():
            now_s += max(0, event.passed_us) / 1e6
            if event.at is not None:
                last = _Moment(now_s, event.at[0], 0.0)
                passed.append(last)
            moment = _Moment(now_s, last.completed, now_s - last.at_s)
            if event.error in _LINK_ERRORS and event.key[0] in WITH_TAGS:
                failures.setdefault(event.key[1], []).append(moment)
        return cls(part, moment, passed, failures)

    def clock_s(self, moment: _Moment) -> float:
        """Return a moment by the clock of its host."""
        started: float = self.part.process["time_s"]
        return started + moment.at_s

    @property
    def died_s(self) -> float:
        """Return the time of the part's last event, by its host's clock."""
        return self.clock_s(self.last)


class TapedRun:
    """The events and faults of a run, read from its tapes.

    Args:
        parts: the parts of all processes, by the time of their start.
    """

    def __init__(self, parts: Sequence[TapedPart]) -> None:
        self._walks = [_Walk.along(part) for part in parts]
        self._workers = [walk for walk in self._walks if walk.part.is_worker]
        took_s = [
            after.at_s - before.at_s
            for walk in self._workers
            for before, after in pairwise(walk.passed)
        ]
        self.round_s = statistics.median(took_s) if took_s else 1.0
        self.faults = sorted(
            [*self._kills(), *self._link_failures()], key=lambda fault: fault.fault.start
        )

    def happenings(self) -> list[str]:
        """Return what each process did, one line for each of its parts."""
        return [self._happening(walk) for walk in self._walks]

    def without(self, numbers: Sequence[int]) -> Faults:
        """Return all faults but some, counted from 1, and the workers that joined and left."""
        left = [fault for number, fault in enumerate(self.faults, 1) if number not in numbers]
        kinds = {fault.kind for fault in left}
        faults = {kind: [f.fault for f in left if f.kind == kind] for kind in kinds}
        return Faults(**faults, joins=self._joins(), leaves=self._leaves())

    def _joins(self) -> list[JoinAt]:
        """Return the joins of workers beyond the planned number, in the order of their ids."""
        came_s: dict[int, float] = {}  # by peer id
        for part in (walk.part for walk in self._workers):
            if part.peer_id >= part.process["workers"]:
                came_s.setdefault(part.peer_id, self._start_at_s(part.began_s))
        return [JoinAt(start=s) for s in accumulate((came_s[p] for p in sorted(came_s)), max)]

    def _leaves(self) -> list[LeaveAt]:
        """Return the leaves of drained workers that did not come back."""
        leaves = []
        for walk in {walk.part.peer_id: walk for walk in self._workers}.values():
            if walk.part.end in _LEFT and self._others_continued(walk):
                lead = 1 if walk.part.process["syncers"] else LEAD_ROUNDS
                told = _Moment(0.0, max(0, walk.last.completed - lead), 0.5 * self.round_s)
                leaves.append(LeaveAt(worker=walk.part.peer_id, start=self._start_s(told)))
        return leaves

    def _others_continued(self, left: _Walk) -> bool:
        """Return whether others continued; if all are stopped, each ends at its next boundary."""
        return any(
            walk.part.end == FINISHED or sum(walk.clock_s(m) > left.died_s for m in walk.passed) > 1
            for walk in self._workers
            if walk.part.began_s <= left.died_s
        )

    def _happening(self, walk: _Walk) -> str:
        part, completed = walk.part, walk.last.completed
        unit = "round" if part.is_worker else "merge"
        about = {**part.about, "unit": unit, "donor": part.donor_name}
        start = _STARTS[part.about["start"]].format_map(about)
        if part.end is None:
            end = "is killed"
        else:
            end = _ENDS.get(part.end, f"leaves ({part.end})")
        after = f" after {completed} rounds" if part.is_worker else ""
        return f"{part.name} {start}, and {end}{after}"

    def _start_s(self, moment: _Moment) -> float:
        """Return a moment's time in a run without pauses whose rounds all take equally long."""
        return max(1e-3, moment.completed * self.round_s + min(moment.since_s, 0.9 * self.round_s))

    def _start_at_s(self, clock_s: float) -> float:
        """Return the simulated time for a wall-clock time, by the workers' progress then."""
        passed = (
            (walk.clock_s(moment), moment.completed)
            for walk in self._workers
            for moment in walk.passed
        )
        last_s, completed = max((p for p in passed if p[0] <= clock_s), default=(clock_s, 0))
        return self._start_s(_Moment(0.0, completed, clock_s - last_s))

    def _away_s(self, died_s: float, back_s: float) -> float:
        """Return how long a process was away, where a stop of the whole run counts as a round."""
        worked_s = 0.0
        until_s = died_s
        for walk in sorted(self._workers, key=lambda walk: walk.part.began_s):
            ended_s = min(walk.died_s, back_s)
            worked_s += max(0.0, ended_s - max(walk.part.began_s, until_s))
            until_s = max(until_s, ended_s)
        return max(1e-3, worked_s + min(back_s - died_s - worked_s, self.round_s))

    def _killed(self) -> Iterator[tuple[_Walk, float]]:
        """Yield each killed part, and when the next part with its peer id began.

        That is infinity where none did.
        """
        for index, walk in enumerate(self._walks):
            if walk.part.end is None:
                later = (
                    w.part for w in self._walks[index + 1 :] if w.part.peer_id == walk.part.peer_id
                )
                back = next(later, None)
                yield walk, math.inf if back is None else back.began_s

    def _kills(self) -> Iterator[TapedFault]:
        for walk, back_s in self._killed():
            part = walk.part
            away_s = None
            how = "for good"
            if back_s < math.inf:
                away_s = self._away_s(walk.died_s, back_s)
                how = f"back after {max(0.0, back_s - walk.died_s):.1f} s"
            when = ""
            start_s = self._start_at_s(walk.died_s)
            if part.is_worker:
                when = f" in round {walk.last.completed + 1}"
                start_s = self._start_s(walk.last)
            crash = CrashAt(worker=part.peer_id, start=start_s, return_after=away_s)
            yield TapedFault(f"{part.name} is killed{when}, {how}", "crashes", crash)

    def _link_failures(self) -> Iterator[TapedFault]:
        """Yield the faults of links on which transfers between two live workers failed."""
        found: dict[tuple[int, int], list[_Moment]] = {}
        away = [(w.part.peer_id, w.died_s - self.round_s, back_s) for w, back_s in self._killed()]
        for walk in self._walks:
            for peer, moments in walk.failures.items():
                first, second = sorted((walk.part.peer_id, peer))
                absent = [(from_s, to_s) for peer_id, from_s, to_s in away if peer_id == peer]
                found.setdefault((first, second), []).extend(
                    moment
                    for moment in moments
                    if not any(a <= walk.clock_s(moment) <= b for a, b in absent)
                )
        for (first, second), moments in sorted(found.items()):
            for period in _failure_periods(sorted(moments, key=self._start_s)):
                begin_s, end_s = self._start_s(period[0]), self._start_s(period[-1])
                rounds = f"{period[0].completed + 1} to {period[-1].completed + 1}"
                path = BrokenPath(
                    source=first,
                    destination=second,
                    both_ways=True,
                    start=begin_s,
                    duration=max(end_s - begin_s, self.round_s),
                )
                told = f"transfers between {first} and {second} fail in rounds {rounds}"
                yield TapedFault(told, "broken_paths", path)


def _failure_periods(moments: Sequence[_Moment]) -> Iterator[list[_Moment]]:
    """Split a link's failures into groups wherever it has worked for a round."""
    period: list[_Moment] = []
    for moment in moments:
        if period and moment.completed > period[-1].completed + 1:
            yield period
            period = []
        period.append(moment)
    if period:
        yield period
