"""The race's systems, and their rows in its table."""

from collections.abc import Iterable, Sequence
from contextlib import suppress
from statistics import mean

from entrants import NEVER, Entrant, Field, Finish
from rivals import DILOCO, FP16, POWER_SGD
from store import Missing
from tuning import tuned

ALONE = "alone"
HELD = "alone-held"
GOSSAMER = "gossamer"
BY_RANK = "powersgd-by-rank"
SYSTEMS = {
    ALONE: "one machine",
    HELD: "one machine, held peak",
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
SUMMARIZED = (GOSSAMER, FP16, BY_RANK, POWER_SGD, DILOCO)
SUMMARY_COLUMNS = ("Gossamer's epochs", *(SYSTEMS[system] for system in SUMMARIZED))


def entrant_of(field: Field, system: str) -> Entrant:
    """Return one of `SYSTEMS`. A rival that has not been timed has its calculated times."""
    if system == ALONE:
        return field.one_machine()
    if system == HELD:
        return field.one_machine_with_held_peak()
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


def row_of(field: Field, system: str, seeds: Sequence[int]) -> list[str]:
    """Return a system's cells under `COLUMNS`. Raises `Missing` if it lacks runs."""
    entrant = entrant_of(field, system)
    finishes = list(finishes_of(field, entrant, seeds).values())
    return [SYSTEMS[system], entrant.settings, entrant.clock, *_figures(field, finishes)]


def _hour_speed(field: Field, finishes: Iterable[Finish]) -> str:
    """Return the mean speed in an hour's job, with one decimal or one digit that is not 0."""
    speed = mean(field.alone_s / finish.weighted_s(field.hour_weight) for finish in finishes)
    return f"{speed:.1f}" if speed >= 0.1 else f"{speed:.1g}"


def summary_of(field: Field, seeds: Sequence[int]) -> list[str]:
    """Return a heat's cells under `SUMMARY_COLUMNS`. Raises `Missing` if a system lacks losses."""

    def finishes(system: str) -> list[Finish]:
        return list(finishes_of(field, entrant_of(field, system), seeds).values())

    epochs = mean(finish.epochs for finish in finishes(GOSSAMER))
    speeds = [_hour_speed(field, finishes(system)) for system in SUMMARIZED]
    return [f"{epochs:.1f} times", *speeds]
