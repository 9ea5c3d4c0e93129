"""The race's systems, and their rows in its table."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from statistics import mean

from entrants import NEVER, Entrant, Field, Finish
from rivals import DILOCO, FP16, POWER_SGD
from store import Missing
from tuning import tuned

OVERRUN_MAX = 0.03
ALONE = "alone"
GOSSAMER = "gossamer"
BY_RANK = "powersgd-by-rank"
SYSTEMS = {
    ALONE: "one machine",
    FP16: "DDP, fp16",
    POWER_SGD: "PowerSGD, link by bits",
    BY_RANK: "PowerSGD, link by rank",
    DILOCO: "torchft's DiLoCo",
    GOSSAMER: "Gossamer",
}
FIGURES = (
    "seeds",
    "epochs",
    "accuracy, %",
    "speed as run",
    "**in an hour's job**",
    "in a long job",
)
COLUMNS = ("system", "settings", "time", *FIGURES)
_SUMMED_UP = (GOSSAMER, FP16, BY_RANK, POWER_SGD, DILOCO)
SUMMARY_COLUMNS = ("Gossamer's epochs", *(SYSTEMS[system] for system in _SUMMED_UP))


def entrant_of(field: Field, system: str) -> Entrant:
    """Return one of `SYSTEMS`. A rival that has not been timed has its calculated times."""
    if system == ALONE:
        return field.one_machine()
    if system == GOSSAMER:
        return field.simulated()
    by_rank = system == BY_RANK
    lane, epochs = tuned(field, POWER_SGD if by_rank else system, by_rank=by_rank)
    try:
        return field.rival(lane, epochs, is_timed=True)
    except Missing:
        return field.rival(lane, epochs, is_timed=False)


def finishes_of(field: Field, entrant: Entrant, seeds: Sequence[int]) -> dict[int, Finish]:
    """Return the finishes of the seeds that have been run; raise `Missing` if none has."""
    finishes = {}
    for seed in seeds:
        with suppress(Missing):
            finishes[seed] = entrant.finish(field.target(seed), seed)
    if not finishes:
        raise Missing
    return finishes


def _with_range(values: list[float]) -> str:
    text = f"{mean(values):.3f}" if 0 < mean(values) < 0.1 else f"{mean(values):.2f}"
    half = round((max(values) - min(values)) / 2, 2)
    return f"{text}±{half:.2f}" if half else text


def _figures(field: Field, finishes: list[Finish]) -> list[str]:
    """Return the cells under `FIGURES`. A seed that never reaches the loss has a speed of 0."""
    speeds = [
        _with_range([field.alone_s / finish.weighted_s(weight) for finish in finishes])
        for weight in (1, field.hour_weight, 0)
    ]
    if NEVER in finishes:
        return [str(len(finishes)), f"{finishes.count(NEVER)} not reached", "", *speeds]
    epochs = _with_range([finish.epochs for finish in finishes])
    accuracy = 100 * mean(finish.accuracy for finish in finishes)
    return [str(len(finishes)), epochs, f"{accuracy:.1f}", *speeds]


def _real_cells(field: Field) -> list[str]:
    score = field.real_score()
    clock = "whole real run"
    if score["overrun"] > OVERRUN_MAX:
        clock += f", steps {score['overrun']:.0%} late"
    finish = Finish(*(score[name] for name in Finish._fields))
    seeds, epochs, accuracy, *speeds = _figures(field, [finish])
    if not score["loss"] <= field.target(0):
        missed = f"not reached: {score['loss']:.3f} for {field.target(0):.3f}, at {speeds[0]}"
        speeds = [missed, "", ""]
    return [clock, seeds, epochs, accuracy, *speeds]


def rows_of(field: Field, system: str, seeds: Sequence[int]) -> Iterator[list[str]]:
    """Yield a system's cells under `COLUMNS`; raise `Missing` at the first row that lacks runs."""
    entrant = entrant_of(field, system)
    finishes = list(finishes_of(field, entrant, seeds).values())
    yield [SYSTEMS[system], entrant.settings, entrant.clock, *_figures(field, finishes)]
    if system == GOSSAMER:
        yield [SYSTEMS[system], entrant.settings, *_real_cells(field)]


def _rounded(speed: float) -> str:
    """Return a speed with one decimal, or with one digit that is not 0."""
    return f"{speed:.1f}" if speed >= 0.1 else f"{speed:.1g}"


def summary_of(field: Field, seeds: Sequence[int]) -> list[str]:
    """Return a heat's cells under `SUMMARY_COLUMNS`: mean speeds in an hour's job, the best bold.

    Raises `Missing` unless all systems have been run.
    """
    finishes = {
        system: finishes_of(field, entrant_of(field, system), seeds).values()
        for system in _SUMMED_UP
    }
    speeds = [
        _rounded(mean(field.alone_s / finish.weighted_s(field.hour_weight) for finish in each))
        for each in finishes.values()
    ]
    best = max(speeds, key=float)
    epochs = mean(finish.epochs for finish in finishes[GOSSAMER])
    marked = [f"**{speed}**" if speed == best else speed for speed in speeds]
    return [f"{epochs:.1f} times", *marked]
