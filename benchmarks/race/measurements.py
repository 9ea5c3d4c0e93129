"""The race's kinds of measurements, each stored by just what it depends on."""

import sys
from dataclasses import dataclass, replace
from pathlib import Path

import rival_timing
from heats import Heat
from results import Results
from rival_training import Replica, score_in_one_process
from rivals import DILOCO, HOLD, Lane, Rival, Shapes, Times
from runs import Run, Score
from store import LOSSES, SIMULATIONS, TIMES, Missing, Store

from tasks import TASKS

TIMED_RATE = 1 / 8  # so short a run has no warm-up


@dataclass(frozen=True)
class Measurements:
    """Stored or new results. Each method raises `Missing` for one that is neither.

    Attributes:
        same_model: the file with one machine's runs and the simulated ones.
        torchft: the interpreter that has torchft.
    """

    store: Store
    same_model: Path
    torchft: str | None = None

    def score(self, run: Run) -> Score:
        """Return the score of one machine, or of simulated sites."""
        parts = {SIMULATIONS} if run.sites > 1 else {SIMULATIONS, LOSSES}
        score = Results(self.same_model, not parts.isdisjoint(self.store.parts)).score(run)
        if score is None:
            raise Missing
        return score

    def shapes(self, task: str) -> Shapes:
        """Return the shapes of the trained tensors; stored, so that a table needs no model."""

        def measure() -> Shapes:
            return [list(tensor.shape) for tensor in Replica(TASKS[task], 0).trained]

        return self.store.get(LOSSES, {"shapes": task}, measure)

    def rival_score(self, heat: Heat, rival: Rival, epochs: float, seed: int) -> Score:
        run = heat.alone(epochs, seed)
        if rival.is_exact:
            return self.score(run)
        key = {"task": run.task, "rate": run.rate, "epochs": run.epochs, "seed": seed}
        key |= {"system": rival.system, "settings": rival.describe()}
        task = run.program.scaled(rate=rival.rate)
        if rival.holds_peak:
            task = replace(task, hold=HOLD)
        return self.store.get(LOSSES, key, lambda: score_in_one_process(task, rival, seed))

    def times(self, lane: Lane, *, are_real: bool) -> Times:
        """Return a rival's real or calculated times."""
        return self._real_times(lane) if are_real else lane.calculated()

    def _real_times(self, lane: Lane) -> Times:
        heat = Heat(lane.heat.task, lane.heat.condition, TIMED_RATE)
        rival = replace(lane.rival, rate=1.0, holds_peak=False)
        key = {"task": heat.task, "condition": heat.condition}
        key |= {"system": rival.system, "size": rival.size, "by_rank": lane.by_rank}
        python = self.torchft if rival.system == DILOCO else sys.executable
        short = replace(lane, heat=heat, rival=rival)
        result = self.store.get(TIMES, key, lambda: rival_timing.measure(short, python))
        return Times(*(result[name] for name in Times._fields))
