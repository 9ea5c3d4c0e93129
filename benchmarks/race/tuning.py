"""The search for one machine's learning rate, and for a rival's settings, on the first seed.

Settings that cost no time are chosen once for a job, by the loss. The rank or the interval is then
chosen for each heat, by the calculated time to one machine's loss.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from entrants import Field
from heats import PROGRAMS, Heat
from measurements import Measurements
from rivals import DILOCO, FP16, POWER_SGD, Lane, Rival
from store import Missing
from time_to_loss import LENGTHS

from tasks import TASKS

RATES = tuple(2.0**power for power in range(-5, 6))
SIZES = {POWER_SGD: (32, 16, 8, 4, 2, 1), DILOCO: (2, 6, 12, 24, 48, 96, 192, 384)}
"""From the most traffic to the least."""
DILOCO_SETTINGS = {
    "outer": ((1.0, 0.0), (1.0, 0.5), (0.8, 0.7), (0.7, 0.9), (0.4, 0.9)),
    "alpha": (0.0, 0.5),
}
FIRST_SLOWDOWN = 1.25  # of a step, with the size at which the search begins
GAIN_LEAST = 0.03  # of a step's time, for which less traffic is tried
RARE_MERGES = 48  # from this interval, trials have twice the epochs, for momentum to show


def descend[T](values: Sequence[T], first: T, loss: Callable[[T], float]) -> T:
    """Return a value whose neighbours have no lower loss, by steps from `first`."""

    def loss_at(index: int) -> float:
        found = loss(values[index]) if 0 <= index < len(values) else math.inf
        return math.inf if math.isnan(found) else found

    index = values.index(first)
    for direction in -1, 1:
        while loss_at(index + direction) < loss_at(index):
            index += direction
    return values[index]


def heat_of(measured: Measurements, job: str, condition: str, length: float) -> Heat:
    task, learning_rate, *_ = PROGRAMS[job]
    heat = Heat(task, condition, length=length)
    if learning_rate is not None:
        return replace(heat, rate=learning_rate / TASKS[task].learning_rate, is_tuned=False)

    def loss(rate: float) -> float:
        return measured.score(replace(heat.alone(), rate=rate))["loss"]

    return replace(heat, rate=descend(RATES, 1.0, loss))


def _by_size(lane: Lane) -> list[Lane]:
    sizes = SIZES[lane.rival.system]
    return [replace(lane, rival=replace(lane.rival, size=size)) for size in sizes]


def _first_size(lane: Lane) -> Lane:
    """Return the lane with the most traffic that slows its steps only a little."""
    lanes = _by_size(lane)
    limit_s = FIRST_SLOWDOWN * lane.heat.step_s()
    return next((each for each in lanes if each.calculated().step_s <= limit_s), lanes[-1])


def _with_best_loss(measured: Measurements, lane: Lane) -> Rival:
    heat = replace(lane.heat, condition="1Gbit/s")
    rival = _first_size(replace(lane, heat=heat, by_rank=True)).rival
    choices: dict[str, Sequence[Any]] = {"rate": RATES} if heat.is_tuned else {}
    epochs = 1
    if rival.system == DILOCO:
        choices = DILOCO_SETTINGS | choices
        epochs = 2 if rival.size >= RARE_MERGES else 1

    def loss(base: Rival, name: str, value: object) -> float:
        return measured.rival_score(heat, replace(base, **{name: value}), epochs, 0)["loss"]

    for name, values in choices.items():
        best = descend(values, getattr(rival, name), partial(loss, rival, name))
        rival = replace(rival, **{name: best})
    return _with_best_schedule(measured, heat, rival, epochs)


def _with_best_schedule(measured: Measurements, heat: Heat, rival: Rival, epochs: float) -> Rival:
    """Return the rival with a held peak if that is known to lower its loss."""
    held = replace(rival, holds_peak=True)
    try:
        held_loss = measured.rival_score(heat, held, epochs, 0)["loss"]
    except Missing:
        return rival
    return held if held_loss < measured.rival_score(heat, rival, epochs, 0)["loss"] else rival


def _fastest_size(field: Field, lane: Lane) -> tuple[Lane, float]:
    def trial(candidate: Lane, guess: float) -> tuple[float, float]:
        finish = field.rival(candidate, guess, is_timed=False).finish(field.target(0), 0)
        return finish.weighted_s(field.hour_weight), min(finish.epochs, LENGTHS[-1])

    lanes = _by_size(lane)
    best = _first_size(lane)
    first = lanes.index(best)
    is_rare = best.rival.system == DILOCO and best.rival.size >= RARE_MERGES
    best_s, epochs = trial(best, 2 if is_rare else 1)
    for candidates in reversed(lanes[:first]), lanes[first + 1 :]:
        for candidate in candidates:
            slowdown = candidate.calculated().step_s / best.calculated().step_s
            even_epochs = epochs / slowdown  # with which it would be as fast as the best
            if lanes.index(candidate) < first:
                is_hopeless = even_epochs < 0.9 * min(1, epochs)
            else:
                is_hopeless = slowdown > 1 - GAIN_LEAST or lanes.index(best) < first
            if is_hopeless:
                break
            seconds, needed = trial(candidate, even_epochs)
            if seconds >= best_s and math.isfinite(best_s):
                break
            best, best_s, epochs = candidate, seconds, needed
    return best, epochs


def tuned(field: Field, system: str, *, by_rank: bool = False) -> tuple[Lane, float]:
    """Return a rival with its best settings, and the epochs that its first seed needs."""
    lane = Lane(field.heat, Rival(system), field.measured.shapes(field.heat.task), by_rank)
    if system == FP16:
        return replace(lane, rival=_with_best_schedule(field.measured, lane.heat, lane.rival, 1)), 1
    return _fastest_size(field, replace(lane, rival=_with_best_loss(field.measured, lane)))
