"""The order of the real race's runs: a rival's tuning, and the search for a system's epochs.

Each function is a generator of the runs that it needs. It reads a run's result after yielding it,
so the caller stores that first. Stored runs are yielded too, which lets a command go on anywhere.
"""

import math
from collections.abc import Generator, Iterator, Sequence
from dataclasses import replace

from race_runs import ALONE, DDP, GOSSAMER, JOBS, STEADY, TORCHFT, Result, Run, Stored

EPOCHS = (0.5, 0.75, 0.875, 1, 1.25, 1.5, 2, 3, 4)
MOMENTA = (0.5, 0)
_HELD_EPOCHS = (0.75, 0.5)  # which usually enclose the target


def reaches(result: Result, target: Result) -> bool:
    return bool(result["loss"] <= target["loss"])


def _enough_epochs(stored: Stored, run: Run) -> list[float]:
    """Return the lengths with which this run's settings and seed have reached the target."""
    target = stored.results[run.unchanged]
    return [epochs for epochs, result in stored.by_epochs(run).items() if reaches(result, target)]


def _held(run: Run) -> Run:
    """Return one machine's first run with a held peak, for this run's job."""
    return replace(run.unchanged, seed=0, holds_peak=True, epochs=_HELD_EPOCHS[0])


def beside_one_machine(stored: Stored, run: Run, jobs: Sequence[str]) -> list[Run]:
    """Return one machine's run, and then the others that these jobs will likely need."""
    firsts = [replace(run.unchanged, job=job, seed=0) for job in jobs]
    wanted = [replace(first, seed=seed) for first in firsts for seed in JOBS[first.job].seeds]
    wanted += [replace(_held(first), epochs=epochs) for epochs in _HELD_EPOCHS for first in firsts]
    return [run, *(each for each in wanted if each != run and each not in stored.results)]


def search_epochs(stored: Stored, run: Run) -> Iterator[Run]:
    """Yield longer or shorter runs from this one on, until two enclose one machine's loss.

    No run follows one that misses the loss and is slower than one machine.
    """
    yield run.unchanged
    target = stored.results[run.unchanged]
    yield run
    is_enough = reaches(stored.results[run], target)
    shorter = [epochs for epochs in reversed(EPOCHS) if epochs < run.epochs]
    longer = [epochs for epochs in EPOCHS if epochs > run.epochs]
    for epochs in shorter if is_enough else longer:
        if not is_enough and stored.results[run]["seconds"] > target["seconds"]:
            return
        run = replace(run, epochs=epochs)
        yield run
        if reaches(stored.results[run], target) != is_enough:
            return


def _likely_epochs(stored: Stored, run: Run) -> float:
    """Return the epochs for the target, if doubling them gains as much as on one machine."""
    target = stored.results[run.unchanged]["loss"]
    held = stored.by_epochs(_held(run))
    shortest, longest = min(held), max(held)
    if shortest == longest:  # its only run has missed the target, and was too slow to go on
        return run.epochs
    gain = (held[shortest]["loss"] - held[longest]["loss"]) / math.log2(longest / shortest)
    doublings = (stored.results[run]["loss"] - target) / max(gain, 1e-9)
    if math.isnan(doublings):
        return math.inf
    return run.epochs * 2 ** max(-10, min(doublings, 10))


def _likely_seconds(stored: Stored, run: Run) -> float:
    result = stored.results[run]
    further_share = _likely_epochs(stored, run) / run.epochs - 1
    return float(result["seconds"] + further_share * result["steps"] * result["step_s"])


def tune(stored: Stored, run: Run) -> Generator[Run, None, Run]:
    """Yield a rival's trials, which change one setting each; return the best, at likely epochs.

    It holds the peak learning rate if one machine then reaches the target in no more epochs.
    """
    yield from search_epochs(stored, _held(run))
    holds_peak = min(_enough_epochs(stored, _held(run)), default=math.inf) <= 1
    choices: dict[str, Sequence[float]] = {"size": JOBS[run.job].sizes[run.system]}
    if run.system == TORCHFT:
        choices["momentum"] = MOMENTA
    likeliest = {name: values[0] for name, values in choices.items()}
    best = replace(run, holds_peak=holds_peak, **likeliest)
    for name, values in choices.items():
        trials = [replace(best, **{name: value}) for value in values]
        yield from trials
        best = min(trials, key=lambda trial: _likely_seconds(stored, trial))
    likely = min(_likely_epochs(stored, best), EPOCHS[-1])
    if _likely_seconds(stored, best) > stored.results[run.unchanged]["seconds"]:
        return best  # `search_epochs` lengthens it only until it is slower than one machine
    return replace(best, epochs=min(EPOCHS, key=lambda epochs: abs(epochs - likely)))


def runs_of(stored: Stored, run: Run, seeds: Sequence[int]) -> Iterator[Run]:
    """Yield the runs for the row of a system, of which `run` has no settings yet."""
    if run.system == DDP:
        yield from (run.unchanged, run)
        return
    if run.system == ALONE and run.holds_peak:
        run = _held(run)
    if run.system not in (ALONE, GOSSAMER):
        best = yield from tune(stored, replace(run, condition=STEADY))
        run = replace(best, condition=run.condition)
    for seed in seeds:
        run = replace(run, seed=seed)
        if run == run.unchanged:
            yield run
            continue
        yield from search_epochs(stored, run)
        # The next seed likely needs as many epochs.
        run = replace(run, epochs=min(_enough_epochs(stored, run), default=run.epochs))
