"""The interface by which a real run times an engine's steps; see `cluster.process.step_timer`."""

from contextlib import AbstractContextManager, nullcontext
from typing import NamedTuple


class WholeStep(NamedTuple):
    """The seconds of a site's step, and of the same examples in the program's own steps.

    Both are 0 until they are measured, or if `why_unknown` says why they cannot be.
    """

    site_s: float = 0.0
    alone_s: float = 0.0
    why_unknown: str = ""


class StepWatcher:
    """Is told of each step, in the training's thread. This base class measures nothing.

    Attributes:
        result: any thread may read it.
    """

    result = WholeStep()

    def begin_step(self) -> None:
        """Note that the work on a step begins."""

    def optimizing(self) -> AbstractContextManager[None]:
        """Return the context of the optimizer's part of a step."""
        return nullcontext()

    def end_step(self) -> None:
        """Note that a step is done."""

    def close(self) -> None:
        """End the measurement."""
