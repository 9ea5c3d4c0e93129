"""The recommended method, the sites worth using, and the answers for other links.

Choices are compared at equal loss: that of data parallel training on the question's tokens, which
is also that of one site alone. For each method, `searched` finds the inner steps, codec and syncers
with which it reaches that loss first.
"""

import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import cache, partial
from typing import Literal

from gossamer.errors import ConfigError
from gossamer.lab.plan.estimate import (
    Alone,
    RunEstimate,
    alone,
    estimate,
    evidence_name,
    least_time_s,
    name_of,
    planned_loss,
    settled,
)
from gossamer.lab.plan.evidence import INNER_STEPS_MAX, LIKE_DILOCO, loss_multiple
from gossamer.lab.plan.links import scaled
from gossamer.lab.plan.question import PlannedSite, Question
from gossamer.methods import RECOMMENDED
from gossamer.runtime.performance.remedies import EACH_STEP
from gossamer.sim.compute import BYTES_PER_VALUE, PayloadDtype

SEARCHED = {"inner_steps", "payload_dtype"}
"""The settings that are searched unless they are given."""

_CODECS: tuple[PayloadDtype, ...] = ("int8", "fp32", "int4")
"""In order of preference. bf16 is never better: it has the pause of int8, and twice the bytes."""

_FIRST_STEPS = 30
_TOLERANCE = 1.01  # a smaller gain is worth neither more simulations nor another codec
_SPREAD_GAIN = 1.03  # that is worth a run that needs every site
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


def preset_estimate(question: Question) -> RunEstimate:
    """Return the estimate for the preset `recommended` with its own inner steps and codec."""
    others = {name: getattr(question, name) for name in question.model_fields_set - SEARCHED}
    return _with_best_syncers(Question(**others), RECOMMENDED, math.inf)


def _may_beat(question: Question, method: str, limit_s: float) -> bool:
    """Return whether a method could reach the loss in this time, without simulating it."""
    if name_of(method) in EACH_STEP:
        return name_of(method) == "data_parallel"  # no other has evidence of its loss
    if name_of(method) == RECOMMENDED:  # published losses are no bound for it
        return True
    powers = range(INNER_STEPS_MAX.bit_length())
    return any(least_time_s(question, method, 2**power) < limit_s for power in powers)


def searched(asked: tuple[Question, str], limit_s: float = math.inf) -> RunEstimate | str:
    """Return a method's best estimate, or why there is none. Settings that were given are kept.

    Args:
        limit_s: the search ends early where the method cannot reach the loss in this time.
    """
    try:
        return _with_best_syncers(*asked, limit_s)
    except ConfigError as error:
        return str(error)


def _with_best_syncers(question: Question, method: str, limit_s: float) -> RunEstimate:
    found = _searched(question, method, limit_s)
    is_open = "spread_syncers" not in question.model_fields_set
    if is_open and evidence_name(method) == evidence_name(RECOMMENDED):
        with suppress(ConfigError):  # the model has too few tensors
            spread = _searched(question.changed({"spread_syncers": True}), method, limit_s)
            # The plan departs from what `prepare` does by itself only for a clear gain.
            if question.spreads_by_default:
                is_better = spread.equal_loss_time_s <= _SPREAD_GAIN * found.equal_loss_time_s
            else:
                is_better = _SPREAD_GAIN * spread.equal_loss_time_s < found.equal_loss_time_s
            if spread.is_accepted(question) and (is_better or not found.is_accepted(question)):
                return spread
    return found


def _searched(question: Question, method: str, limit_s: float) -> RunEstimate:
    name, question = settled(method, question)
    given = question.model_fields_set
    codecs = [
        codec
        for codec in ([question.payload_dtype] if "payload_dtype" in given else _CODECS)
        if planned_loss(question.changed({"payload_dtype": codec}), name, 1) is not None
    ]
    if not codecs or name in EACH_STEP or name == RECOMMENDED:
        return estimate(question, method)

    @cache
    def tried(codec: str, steps: int) -> RunEstimate:
        return estimate(question.changed({"payload_dtype": codec, "inner_steps": steps}), method)

    def time_s(codec: str, steps: int) -> float:
        found = tried(codec, steps)
        return found.equal_loss_time_s if found.is_accepted(question) else math.inf

    tries = [(codec, question.inner_steps) for codec in codecs]
    if "inner_steps" not in given:
        most = min(INNER_STEPS_MAX, math.floor(question.num_steps))

        def raised(codec: str, steps: int) -> int:
            """Return at least the steps that a syncer's merges take: fewer gain nothing."""
            return min(most, max(steps, math.ceil(tried(codec, steps).fewest_steps)))

        smallest = min(codecs, key=BYTES_PER_VALUE.__getitem__)
        first = raised(smallest, min(_FIRST_STEPS, most))
        steps = _best_steps(partial(time_s, smallest), first, most, limit_s)
        # A milder codec wins only where the links hardly matter, and then at about the same H.
        tries = [(codec, raised(codec, steps)) for codec in codecs]
    shortest = min(time_s(*one) for one in tries)
    return next(tried(*one) for one in tries if time_s(*one) <= _TOLERANCE * shortest)


def _best_steps(time_s: Callable[[int], float], first: int, most: int, limit_s: float) -> int:
    """Return the best H, by a pattern search in ever smaller factors.

    The time to the loss is about convex in log H: between two neighbours, it falls below the
    middle's by no more than it rises to them.
    """
    steps, factor = first, 2.0
    while factor > _TOLERANCE:
        near = (steps, max(1, round(steps / factor)), min(most, round(steps * factor)))
        times = [time_s(other) for other in near]
        if min(times) < times[0]:
            steps = near[times.index(min(times))]
        elif times[0] == math.inf and steps > 1:
            steps = near[1]
        elif _TOLERANCE * times[0] ** 2 / max(times) > min(times[0], limit_s):
            break
        else:
            factor = math.sqrt(factor)
    return steps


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
        if _may_beat(question, method, limit_s):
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
