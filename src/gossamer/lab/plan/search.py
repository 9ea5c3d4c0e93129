"""Searches the inner steps, codec and syncers with which a method reaches the loss first."""

import math
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial

from gossamer.errors import ConfigError
from gossamer.lab.plan.estimate import (
    RunEstimate,
    estimate,
    evidence_name,
    least_time_s,
    name_of,
    planned_loss,
    settled,
)
from gossamer.lab.plan.evidence import INNER_STEPS_MAX
from gossamer.lab.plan.question import Question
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


def preset_estimate(question: Question) -> RunEstimate:
    """Return the estimate for the preset `recommended` with its own inner steps and codec."""
    others = {name: getattr(question, name) for name in question.model_fields_set - SEARCHED}
    return _with_best_syncers(Question(**others), RECOMMENDED, math.inf)


def may_beat(question: Question, method: str, limit_s: float) -> bool:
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
