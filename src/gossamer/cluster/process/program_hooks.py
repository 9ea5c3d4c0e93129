"""The values and callbacks of a user's training loop, for a worker that cannot import `program`.

`gossamer.join` passes them to the worker in one record.
"""

from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from gossamer.cluster.process.needs import ProgramSizes
from gossamer.cluster.process.position import Position
from gossamer.notices import Channel
from gossamer.runtime.ending.best_model import BestHistory
from gossamer.runtime.ending.held_zeros import Masks
from gossamer.runtime.membership.protocol import UsedRate
from gossamer.training.step_hooks import WholeStep


class ProgramHooks(NamedTuple):
    """The values and callbacks that a user's training loop gives its worker process.

    The defaults are for a worker that trains from a recipe, without such a loop.
    """

    notices: Channel | None = None
    sizes: ProgramSizes | None = None
    position: Position | None = None  # if the program has given its length or its loader
    loader_length: int | None = None  # of a loader in `state=`
    has_own_data: bool = False  # see `Registration.has_own_data`
    has_evaluate: bool = False
    batch_growth: float = 1.0  # see `StepPlan`
    batch_divisor: float = 1.0  # likewise
    can_divide_batch: bool = False  # see `Workload`
    whole_step: Callable[[], WholeStep] = WholeStep
    used_rates: Callable[[], tuple[UsedRate, ...]] = tuple
    on_step_offset: Callable[[int], None] = lambda _: None
    read_bounds: Callable[[], tuple[list[str], Masks | None]] = lambda: ([], {})
    project: Callable[[], None] = lambda: None
    renew_statistics: Callable[[], bool] | None = None  # of a model with batch normalisation
    may_revise: Callable[[], bool] = lambda: False  # it has trained, and goes on after its loop
    may_move_state: Callable[[], bool] = lambda: False
    move_state: Callable[[], bool] = lambda: False  # the replica's vectors, to the model's device
    keep_frozen: Callable[[Sequence[str]], None] | None = None  # see `share_start`
    write_template: Callable[[Path], None] | None = None
    await_conclusion: Callable[[dict[str, Any]], float | None] | None = None  # of a Trainer
    best_history: Callable[[], BestHistory] = BestHistory  # likewise
    best_metric: Callable[[], tuple[str, int] | None] = lambda: None
    """Returns the name and sign (-1: higher is better) of a Trainer's best-model metric, if any."""
