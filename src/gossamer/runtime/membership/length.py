"""The number of rounds that a program's length needs, from the run's beginning or a checkpoint."""

import math
from fractions import Fraction

from gossamer.errors import ConfigError
from gossamer.runtime.membership.protocol import Length, Reached


def ends_at_multiples(rounds: int, step: int, inner_steps: int) -> bool:
    """Return whether an asynchronous run's next rounds can end at multiples of H.

    After H was raised, the next multiple may lie so far ahead that nothing would be saved for long.
    """
    return (rounds - 1) * inner_steps <= step


def rounds_for(length: Length, reached: Reached | None = None) -> int:
    """Return the rounds that are done, plus those for the remaining steps.

    After a change of the batches the count may be one too low; the last round takes what is left.
    Raises `ConfigError` if more steps are done, or too few remain for the method.
    """
    done, step, margin = 0, Fraction(0), 0
    if reached is not None:
        done, step = reached.round, Fraction(reached.step)
        if length.epochs and reached.epoch_steps:
            epoch_steps = length.epoch_steps or length.steps / Fraction(length.epochs)
            step *= Fraction(epoch_steps, reached.epoch_steps)
            margin = int(step != reached.step and reached.step % reached.epoch_steps > 0)
    if step > length.steps:
        raise ConfigError(
            f"the program asks for {length}, and the run has done {math.ceil(step)} steps; ask for "
            f"as many or more, or begin a new run (`gossamer start coordinator.json --new-run`, or "
            f"another folder)"
        )
    if step == length.steps:
        return done
    left, inner_steps = length.steps - math.ceil(step), length.inner_steps
    if length.pace == "asynchronous" and ends_at_multiples(done, math.ceil(step), inner_steps):
        return max(done + 1, math.ceil(length.steps / inner_steps))
    if length.pace in ("asynchronous", "short_last_round"):
        return done + max(1, math.ceil(left / inner_steps))
    if left - margin < inner_steps:
        raise ConfigError(
            f"the program has {left} steps to do, and this method needs a whole round of "
            f"{inner_steps}; train for longer, or lower inner_steps"
        )
    return done + (left - margin) // inner_steps
