"""The real race's tables, from its stored runs."""

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from statistics import mean
from typing import NamedTuple

from race_figures import core_speed
from race_runs import ALONE, DDP, DISTURBED, GOSSAMER, KILLS, SYSTEMS, Result, Run, Stored
from race_search import reaches

COLUMNS = (
    *("job", "condition", "system", "settings", "seeds", "epochs", "loss", "accuracy, %"),
    *("seconds", "**speed**", "speed, interpolated", "cores' speed"),
)
COST_COLUMNS = (
    *("job", "condition", "epochs", "seed", "seconds", "to the first step", "after the last"),
    *("the plan's seconds", "alone, by the verdict", "our share of the CPU, %"),
    *("bytes written", "bytes read", "cores' speed"),
)
GRADIENT_STEPS = (30, 50)


class Finish(NamedTuple):
    """A seed's shortest whole run that reaches the target, or else its longest.

    Attributes:
        speed: one machine's time, divided by that run's.
        interpolated: the speed at the target, between that run and the next shorter one.
        core_speed: see `race_figures.core_speed`.
    """

    epochs: float
    result: Result
    has_reached: bool
    speed: float
    interpolated: float
    core_speed: float | None


def finish_of(by_epochs: Mapping[float, Result], target: Result) -> Finish:
    enough = [epochs for epochs, result in by_epochs.items() if reaches(result, target)]
    epochs = min(enough, default=max(by_epochs))
    result = by_epochs[epochs]
    seconds = result["seconds"]
    shorter = [other for other in by_epochs if other < epochs]
    if enough and shorter and math.isfinite(by_epochs[max(shorter)]["loss"]):
        short = by_epochs[max(shorter)]
        share = (short["loss"] - target["loss"]) / (short["loss"] - result["loss"])
        short_s = min(short["seconds"], seconds)  # it took longer only if its cores were slower
        seconds = short_s * (seconds / short_s) ** share
    alone_s = target["seconds"]
    speeds = alone_s / result["seconds"], alone_s / seconds
    return Finish(epochs, result, bool(enough), *speeds, core_speed(result, target))


def _as_ddp(alone: Result, short: Result, condition: str) -> Result:
    """Return one machine's result, at the time that follows from a few steps of DDP."""
    seconds = short["seconds"] + (alone["steps"] - short["steps"]) * short["step_s"]
    if condition == DISTURBED:
        seconds += len(KILLS) * short["start_s"]
    return short | {"seconds": seconds, "loss": alone["loss"], "accuracy": alone["accuracy"]}


def _by_epochs(stored: Stored, run: Run) -> dict[float, Result]:
    if run.system != DDP:
        return stored.by_epochs(run)
    short = stored.results.get(replace(run, holds_peak=False))
    if short is None:
        return {}
    alone = stored.by_epochs(replace(run.unchanged, holds_peak=run.holds_peak))
    return {epochs: _as_ddp(result, short, run.condition) for epochs, result in alone.items()}


def _finishes(stored: Stored, entrant: Run) -> list[Finish]:
    """Return those of the seeds that have a run and a target."""
    finishes = []
    for seed in sorted({run.seed for run in stored.results}):
        run = replace(entrant, seed=seed)
        by_epochs = _by_epochs(stored, run)
        if run == run.unchanged:
            by_epochs = {epochs: each for epochs, each in by_epochs.items() if epochs == 1}
        if by_epochs and run.unchanged in stored.results:
            finishes.append(finish_of(by_epochs, stored.results[run.unchanged]))
    return finishes


def _entrants(stored: Stored, heat: Run, system: str) -> list[Run]:
    """Return a system's settings in a job and condition, as runs of one length and seed."""
    plain = replace(heat, system=system)
    if system in (ALONE, DDP):
        return [plain, replace(plain, holds_peak=True)]
    entrants = dict.fromkeys(replace(run, epochs=1, seed=0) for run in stored.results)
    return [run for run in entrants if replace(run, size=0, momentum=0, holds_peak=False) == plain]


def _rank(finishes: Sequence[Finish]) -> tuple[bool, float]:
    """Return the key by which the best settings are greatest."""
    if all(finish.has_reached for finish in finishes):
        return True, mean(finish.interpolated for finish in finishes)
    loss = mean(finish.result["loss"] for finish in finishes)
    return False, -math.inf if math.isnan(loss) else -loss


def _with_range(values: Sequence[float], digits: int) -> str:
    half = round((max(values) - min(values)) / 2, digits)
    text = f"{mean(values):.{digits}f}"
    return f"{text}±{half:.{digits}f}" if half else text


def _row(entrant: Run, finishes: Sequence[Finish]) -> list[str]:
    speeds = [
        _with_range([finish.speed for finish in finishes], 2),
        _with_range([finish.interpolated for finish in finishes], 2),
    ]
    if not all(finish.has_reached for finish in finishes):
        speeds = [f"not reached, at {speeds[0]}", ""]
    core_speeds = [finish.core_speed for finish in finishes if finish.core_speed]
    return [
        *(entrant.job, entrant.condition, SYSTEMS[entrant.system], entrant.settings()),
        str(len(finishes)),
        _with_range([finish.epochs for finish in finishes], 2),
        _with_range([finish.result["loss"] for finish in finishes], 3),
        _with_range([100 * finish.result["accuracy"] for finish in finishes], 1),
        _with_range([finish.result["seconds"] for finish in finishes], 0),
        *speeds,
        _with_range(core_speeds, 2) if len(core_speeds) == len(finishes) else "",
    ]


def rows_of(stored: Stored, heat: Run) -> Iterator[list[str]]:
    """Yield a job's rows in a condition: one machine's two, and each other system's best."""
    for system in SYSTEMS:
        found = [(run, _finishes(stored, run)) for run in _entrants(stored, heat, system)]
        found = [(run, finishes) for run, finishes in found if finishes]
        if found and system != ALONE:
            found = [max(found, key=lambda pair: _rank(pair[1]))]
        yield from (_row(run, finishes) for run, finishes in found)


def cost_rows_of(stored: Stored, heat: Run) -> Iterator[list[str]]:
    """Yield the cells under `COST_COLUMNS` for each of Gossamer's runs in a job and condition."""
    for run, result in stored.results.items():
        if replace(run, epochs=1, seed=0) != replace(heat, system=GOSSAMER):
            continue
        figures = [result[name] for name in ("seconds", "start_s", "end_s", "plan_s", "alone_s")]
        figures.append(100 * result["own_cpu_share"])
        figures += [result["bytes_per_parameter"][name] for name in ("written", "read")]
        cells = ["" if figure is None else f"{figure:.0f}" for figure in figures]
        alone = stored.results.get(run.unchanged)
        speed = alone and core_speed(result, alone)
        cells.append(f"{speed:.2f}" if speed else "")
        yield [run.job, run.condition, f"{run.epochs:g}", str(run.seed), *cells]


def link_line(run: Run, alone: Result) -> str:
    """Return a sentence on a job's link, in the steps of hosts that divide the batch."""
    gradient_s = 16 * alone["parameters"] / (run.mbit * 1e6)
    steps = gradient_s / alone["divided_step_s"]
    line = f"{run.job}: at {run.mbit:g} Mbit/s an fp16 gradient takes {steps:.0f} steps of a host."
    least, most = GRADIENT_STEPS
    if run.job != "lora" and not least <= steps <= most:
        fitting = run.mbit * steps / mean(GRADIENT_STEPS)
        line += f" The race is meant for {least} to {most}, as with --mbit {fitting:.2g}."
    return line


def plan_line(run: Run, result: Result) -> str:
    """Return a sentence that compares the measuring plan with the run that followed it."""
    planned_s = result["measuring_plan_s"]
    return (
        f"{run.job}, {run.condition}, {run.epochs:g} times the epochs, seed {run.seed}: after "
        f"{result['measuring_took_s']:.0f} s the measuring plan said {planned_s:.0f} s, and the "
        f"run took {result['seconds']:.0f} s ({planned_s / result['seconds'] - 1:+.0%})."
    )


def markdown(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = [f"| {' | '.join(cells)} |" for cells in (columns, *rows)]
    lines.insert(1, "|---" * len(columns) + "|")
    return "\n".join(lines)
