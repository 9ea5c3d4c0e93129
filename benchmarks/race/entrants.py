"""The systems in a heat, and the search for the run with which each reaches one machine's loss."""

import math
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import NamedTuple

from heats import CONDITIONS, HOUR_S, Condition, Heat
from measurements import Measurements
from rivals import FP16, Lane, Rival
from runs import Score
from time_to_loss import LENGTHS, time_to_loss


class Finish(NamedTuple):
    """A run that ends with one machine's loss.

    Attributes:
        epochs: a multiple of one machine's.
        ends_s: the part of `seconds` that the start and the end take, whatever the length.
    """

    epochs: float
    accuracy: float
    seconds: float
    ends_s: float

    def weighted_s(self, ends_weight: float) -> float:
        return self.seconds - (1 - ends_weight) * self.ends_s


NEVER = Finish(math.inf, math.nan, math.inf, 0)


@dataclass(frozen=True)
class Entrant:
    """A system with its settings.

    Attributes:
        score: returns the loss, accuracy and seconds of a run, by its epochs and seed.
        clock: how its times were found.
        is_exact: it makes one machine's model, and needs no search.
        guess: the epochs near which the search begins.
    """

    score: Callable[[float, int], Score]
    clock: str
    ends_s: float = 0
    settings: str = ""
    is_exact: bool = False
    guess: float = 1

    def finish(self, loss: float, seed: int) -> Finish:
        """Return the figures between those of the two whole runs that enclose a loss."""
        if self.is_exact:
            score = self.score(1, seed)
            return Finish(1, score["accuracy"], score["seconds"], self.ends_s)
        first = min(LENGTHS, key=lambda length: abs(length - self.guess))

        def at_loss(name: str) -> float:
            def score_at(epochs: float) -> Score:
                score = self.score(epochs, seed) | {"epochs": epochs}
                return {"loss": score["loss"], "seconds": score[name]}

            return time_to_loss(score_at, loss, first)

        if math.isinf(at_loss("epochs")):
            return NEVER
        return Finish(at_loss("epochs"), at_loss("accuracy"), at_loss("seconds"), self.ends_s)


@dataclass(frozen=True)
class Field:
    """The entrants of a heat."""

    measured: Measurements
    heat: Heat

    @property
    def steps(self) -> float:
        """One machine's steps."""
        return self.measured.score(self.heat.alone())["steps"]

    @property
    def alone_s(self) -> float:
        return self.steps * self.heat.job.step_s

    @property
    def hour_weight(self) -> float:
        """The weight that the start and the end have if one machine takes at least an hour."""
        return min(1, self.alone_s / HOUR_S)

    def target(self, seed: int) -> float:
        return self.measured.score(self.heat.alone(seed=seed))["loss"]

    def one_machine(self) -> Entrant:
        def score(epochs: float, seed: int) -> Score:
            seconds = epochs * self.alone_s
            return self.measured.score(self.heat.alone(epochs, seed)) | {"seconds": seconds}

        learning_rate = self.heat.alone().program.learning_rate
        return Entrant(score, "given", settings=f"rate {learning_rate:g}", is_exact=True)

    def one_machine_with_held_peak(self) -> Entrant:
        held = Rival(FP16, holds_peak=True)  # DDP makes one machine's model

        def score(epochs: float, seed: int) -> Score:
            found = self.measured.rival_score(self.heat, held, epochs, seed)
            return found | {"seconds": epochs * self.alone_s}

        return Entrant(score, "given", settings=held.describe())

    def rival(self, lane: Lane, guess: float, *, is_timed: bool) -> Entrant:
        times = self.measured.times(lane, are_real=is_timed)
        fixed_s = times.ends_s + self.heat.restarts * times.restart_s

        def score(epochs: float, seed: int) -> Score:
            found = self.measured.rival_score(self.heat, lane.rival, epochs, seed)
            return found | {"seconds": fixed_s + epochs * self.steps * times.step_s}

        clock = "short real run" if is_timed else "calculated"
        is_exact = lane.rival.is_exact
        return Entrant(score, clock, times.ends_s, lane.rival.describe(), is_exact, guess)

    def simulated(self) -> Entrant:
        def score(epochs: float, seed: int) -> Score:
            return self.measured.score(self.heat.simulated(epochs, seed))

        entrant = Entrant(score, "simulated", self._simulated_ends_s(), "defaults")
        epochs = entrant.finish(self.target(0), 0).epochs
        return replace(entrant, guess=min(epochs, LENGTHS[-1]))

    def _simulated_ends_s(self) -> float:
        """Return the time of an undisturbed run of no length, on the line through two lengths."""
        calm = Condition(CONDITIONS[self.heat.condition].megabits)
        name = next(name for name, condition in CONDITIONS.items() if condition == calm)
        heat = replace(self.heat, condition=name)
        short_s, long_s = (self.measured.score(heat.simulated(n))["seconds"] for n in (1, 1.5))
        return max(0, short_s - 2 * (long_s - short_s))
