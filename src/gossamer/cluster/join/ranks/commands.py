"""Keeps all ranks of a site in step, although only rank 0 runs the training method.

Rank 0 broadcasts each request of the method to the training loops of all ranks, as a `SiteCommand`.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal

Request = Literal[
    "train",
    "exchange",
    "refresh",
    "moments",
    "predict",
    "probe",
    "zeros",
    "project",
    "evaluate",
    "state",
    "save",
    "load",
    "keep",
    "conclude",
]
Ranges = Sequence[tuple[int, int]]
Form = tuple[str, Sequence[int], str]
"""Name, shape and dtype of a tensor, in JSON's types."""


@dataclass(frozen=True)
class SiteCommand:
    """A request of rank 0's network thread, in JSON types, as it is broadcast to all ranks.

    Args:
        what: a `Request` for steps or state, "over" at the run's end, or "wait" as a keepalive.
        method_is_new: the flat parameter vector is current, and overwrites the model's weights.
        kept: shapes of the tensors that are saved but not averaged, if new ones have come from
            another worker or a checkpoint.
        names: the frozen parameters that are to be saved, and sent to workers that join.
        slots, to_write: the indices of the parameters to copy from the model (None: all), and
            whether the method will change them; see `Context.refresh_parameters`.
        spares_parameters: a refresh of everything leaves the parameters out.
        share_of_run: the fraction of the token budget that is used; None without a budget.
        speedup: the run's throughput ratio (`StepPlan.speedup`); None if the method does no
            learning-rate scaling.
        always_scales: scale learning rates even if they are not known to be safe to raise.
        schedule, moments: the schedulers' state, and the names, shapes and dtypes of the optimizer
            state, if these are to be loaded.
        entry: changes to the site's position in the data; see `Position.follow`.
        in_parts: leave the new weights in the model, uncopied; see `Context.train`.
        limit: the initial step limit if the request is a `Turn`; otherwise None.
        writes, reads: the ranges of the flat vector that a turn updates and copies. A write also
            says whether it replaces the values or adds to them.
        summary, error: the worker's outcome; see `EndOfPart`.
    """

    what: Request | Literal["wait", "over"]
    method_is_new: bool = False
    kept: dict[str, list[int]] | None = None
    # "keep"
    names: Sequence[str] = ()
    # "refresh"
    slots: Sequence[int] | None = None
    to_write: bool = False
    spares_parameters: bool = False
    # "train" and "over"
    rounds_completed: int = 0
    steps_completed: int = 0
    step_offset: int | None = None
    worker: int = 0
    skipped_steps: int = 0
    share_of_run: float | None = None
    speedup: float | None = None
    always_scales: bool = False
    schedule: dict[str, Any] | None = None
    moments: Sequence[Form] | None = None
    entry: dict[str, Any] | None = None
    # "train"
    num_steps: int = 0
    in_parts: bool = False
    # "train" and "exchange"
    limit: int | None = None
    writes_buffers: bool = False
    writes: Sequence[tuple[Ranges, bool]] = ()
    reads: Sequence[Ranges] = ()
    # "over"
    summary: dict[str, Any] | None = None
    error: dict[str, Any] | None = None
