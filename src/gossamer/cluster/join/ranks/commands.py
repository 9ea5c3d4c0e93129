"""The commands that a site's rank 0 broadcasts to the training loops of all its ranks."""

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
    "evaluate",
    "state",
    "save",
    "load",
    "conclude",
]
Ranges = Sequence[tuple[int, int]]
Form = tuple[str, Sequence[int], str]
"""Name, shape and dtype of a tensor, in JSON's types."""


@dataclass(frozen=True)
class SiteCommand:
    """A request of the network thread, with what the ranks need to answer it, in JSON's types.

    Args:
        what: a request (see `EngineRequest`), the run's end, or "wait" as a keepalive.
        method_is_new: the flat vector has the values to continue with, whatever the model has.
        kept: shapes of the tensors outside the vectors, if a donor or checkpoint has given any.
        share_of_run: see `Replica`.
        speedup: likewise; None if the method has no step factor.
        always_scales: see `Method.always_scales`.
        schedule, moments: the schedulers' state and the forms of the optimizers', to be loaded.
        entry: see `Position.follow`.
        limit: of a `Turn` at its start; None if the request is none.
        writes, reads: the turn's ranges of the flat vector; a write also says if it replaces.
        summary, error: see `EndOfPart`.
    """

    what: Request | Literal["wait", "over"]
    method_is_new: bool = False
    kept: dict[str, list[int]] | None = None
    # "refresh"
    slots: Sequence[int] | None = None
    to_write: bool = False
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
