"""The recommended method, the sites worth using, and the answers for other links.

Choices are compared at equal loss: that of data parallel training on the question's tokens, which
is also that of one site alone.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal

from gossamer.errors import ConfigError
from gossamer.lab.plan.estimate import Alone, RunEstimate, alone, evidence_name
from gossamer.lab.plan.evidence import LIKE_DILOCO, loss_multiple
from gossamer.lab.plan.links import scaled
from gossamer.lab.plan.question import PlannedSite, Question
from gossamer.lab.plan.search import may_beat, searched
from gossamer.methods import RECOMMENDED

_AS_FAST = 1.05  # more sites have to gain more than this
_TIED = 1.03  # methods that differ by less are taken for equally fast
_REACH = 4.0  # the faster and slower links that are also planned, as a factor
_LEFT_OUT_MAX = 4  # sites

ALONE = "alone"
"""The answer that the fastest site trains without the others, in place of a method's name."""


Result = RunEstimate | str
"""An estimate, or why there is none."""

Bests = Callable[[list[Question]], list[RunEstimate | None]]
"""Returns `best_for` each question, perhaps from several processes."""


@dataclass(frozen=True, slots=True)
class Change:
    """The answer for another value of a setting.

    Args:
        what: the setting.
        factor: the multiplier of its present value.
        method: the best one there, or `ALONE`; None: none has a loss that is accepted.
        time_s: its time to the loss.
    """

    what: Literal["network.bandwidth"]
    factor: float
    method: str | None
    time_s: float


@dataclass(frozen=True, slots=True)
class Decision:
    """The recommendation for a `Question`.

    Args:
        best: the recommended method; None where no method's published loss is accepted.
        sites: what each site would need alone, the fastest first.
        stays_alone: one site without the others reaches the loss no later.
        changes: the answers for other links.
    """

    best: RunEstimate | None
    sites: tuple[Alone, ...]
    stays_alone: bool
    changes: tuple[Change, ...]


def best_of(question: Question, estimates: Sequence[RunEstimate]) -> RunEstimate | None:
    """Return the recommended one of several methods.

    The shortest run with its extra tokens wins. Of equally fast ones the preset `recommended` is
    preferred, and then its method with other settings.

    Published losses say little about a short run. So where the preset's estimate comes from runs of
    that length, only data parallel training competes with it.
    """
    if any(e.fitted_pattern and e.is_accepted(question) for e in estimates):
        estimates = [e for e in estimates if e.fitted_pattern or e.loss_increase == 0]
    accepted = [
        e
        for e in estimates
        if e.equal_loss_time_s < math.inf and e.fits and e.is_accepted(question)
    ]
    shortest = min(map(_time_of, accepted), default=math.inf)
    return min(
        (e for e in accepted if _time_of(e) <= _TIED * shortest),
        key=lambda e: (
            e.method != RECOMMENDED,
            e.method != evidence_name(RECOMMENDED),
            _time_of(e),
        ),
        default=None,
    )


def best_for(methods: Sequence[str], question: Question) -> RunEstimate | None:
    """Return the recommended method, and search the others only until they are seen to lose."""
    found: list[RunEstimate] = []
    # Decoupled DiLoCo comes first, as it needs no simulation.
    for method in sorted(methods, key=lambda method: evidence_name(method) not in LIKE_DILOCO):
        best = best_of(question, found)
        limit_s = _time_of(best)
        if evidence_name(method) == evidence_name(RECOMMENDED):
            limit_s = math.inf
        elif best is not None and evidence_name(best.method) == evidence_name(RECOMMENDED):
            limit_s /= _TIED
        if may_beat(question, method, limit_s):
            result = searched((question, method), limit_s)
            found += [] if isinstance(result, str) else [result]
    return best_of(question, found)


def _time_of(best: RunEstimate | None) -> float:
    return math.inf if best is None else best.equal_loss_time_s


def faster_without_loss(decision: Decision, estimates: Sequence[RunEstimate]) -> list[RunEstimate]:
    """Return the three fastest methods that are left out only as their loss is unknown."""
    times = [found.time_s for found in decision.sites if found.fits]
    limit = min([*times, _time_of(decision.best)]) / _AS_FAST
    found = [
        e
        for e in estimates
        if e.time_s < limit
        and e.fits
        and loss_multiple(evidence_name(e.method))
        and e.token_factors is None
    ]
    return sorted(found, key=lambda e: e.time_s)[:3]


@dataclass(frozen=True, slots=True)
class DroppedSite:
    """A site whose link is so slow that the run is faster without it.

    Args:
        site: the site that is left out.
        time_s: the duration of the best method with this site, for the question's tokens; infinite:
            none suits.
        method: that method.
        equal_loss_time_s: its time with the extra tokens.
    """

    site: PlannedSite
    time_s: float
    method: str | None = None
    equal_loss_time_s: float = math.inf


def choose_sites(question: Question, bests_of: Bests) -> tuple[Question, list[DroppedSite]]:
    """Return the question for the sites that are worth using, and the sites that are left out."""

    def time_s(question: Question, best: RunEstimate | None) -> float:
        singles = (alone(question, site) for site in question.sites)
        return min([*(found.time_s for found in singles if found.fits), _time_of(best)])

    sites: list[PlannedSite] = []
    questions = [question]
    while len(sites) < _LEFT_OUT_MAX:
        fewer = questions[-1].without_slowest_link()
        if fewer is None:
            break
        sites.append(fewer[0])
        questions.append(fewer[1])
    if not sites:
        return question, []
    bests = bests_of(questions)
    times = [time_s(*pair) for pair in zip(questions, bests, strict=True)]
    chosen = min(range(len(times)), key=lambda i: (times[i] > _AS_FAST * min(times), i))
    return questions[chosen], [
        DroppedSite(site, math.inf)
        if best is None
        else DroppedSite(site, best.time_s, best.method, _time_of(best))
        for site, with_it, best in zip(sites[:chosen], questions, bests, strict=False)
    ]


def decide(question: Question, estimates: Sequence[RunEstimate], bests_of: Bests) -> Decision:
    """Return the recommendation, and the answers for slower and faster links."""
    best = best_of(question, estimates)
    sites = sorted((alone(question, site) for site in question.sites), key=lambda a: a.time_s)
    alone_s = min((a.time_s for a in sites if a.fits), default=math.inf)
    others = {}
    for factor in (1 / _REACH, _REACH):
        with suppress(ConfigError):  # beyond the rates that can be simulated
            others[factor] = question.changed({"network": scaled(question.network, factor)})
    return Decision(
        best=best,
        sites=tuple(sites),
        stays_alone=_answer(best, alone_s)[0] == ALONE,
        changes=tuple(
            Change("network.bandwidth", factor, *_answer(other, alone_s))
            for factor, other in zip(others, bests_of(list(others.values())), strict=True)
        ),
    )


def _answer(best: RunEstimate | None, alone_s: float) -> tuple[str | None, float]:
    """Return the best method's name and time, or `ALONE` where one site is as fast."""
    if alone_s < math.inf and alone_s <= _AS_FAST * _time_of(best):
        return ALONE, alone_s
    return best.method if best is not None else None, _time_of(best)
