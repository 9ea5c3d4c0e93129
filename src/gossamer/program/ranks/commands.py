"""Keeps all ranks of a site in step, although only rank 0 runs the training method.

Each `Request` of the method is a record in JSON's types. Rank 0 broadcasts it to the training loops
of all ranks, in a `SiteCommand`.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, get_args

Ranges = Sequence[tuple[int, int]]
Form = tuple[str, Sequence[int], str]
"""Name, shape and dtype of a tensor, in JSON's types."""


@dataclass(frozen=True)
class Train:
    """Do a number of steps. With `in_parts`, leave the new weights in the model, uncopied."""

    num_steps: int
    in_parts: bool = False


@dataclass(frozen=True)
class TakeTurn:
    """Update and copy weights, and then train up to a limit; see `gossamer.training.turn`.

    Args:
        limit: the initial limit of steps; None for a turn without steps.
        writes, reads: the ranges of the flat vector to update and to copy. A write also says
            whether it replaces the values or adds to them.
        may_stream: see `Turn`.
    """

    limit: int | None
    writes: Sequence[tuple[Ranges, bool]]
    reads: Sequence[Ranges]
    writes_buffers: bool
    may_stream: bool


@dataclass(frozen=True)
class Refresh:
    """Copy parameters from the model to the flat vector; see `Context.refresh_parameters`.

    Args:
        slots: the parameters' indices; None: all, and what `RefreshRest` copies.
        to_write: the method will change them.
    """

    slots: Sequence[int] | None
    to_write: bool


class RefreshRest:
    """Copy the schedulers' state and the tensors that are saved but not averaged."""


class MoveState:
    """Move the flat vectors to the model's device if it has room; return whether they are there."""


class ReadMoments:
    """Return the optimizers' state."""


class ReadModel:
    """Return the model's state dict, with the EMAs."""


class ReadBounds:
    """Return the names of the tensors that the loop constrains, and the masks of its zeros."""


class Project:
    """Apply the loop's projections to the flat vector."""


class RenewStatistics:
    """Fit batch normalisation to the flat vector's weights; return whether that was possible."""


class CallPredict:
    """Return the result of `predict=`, for the method."""


class CallProbe:
    """Return the result of `predict=` for a measurement, which must not affect training."""


class CallEvaluate:
    """Return the result of `evaluate=`, summed over the ranks."""


@dataclass(frozen=True)
class KeepFrozen:
    """Save these frozen parameters from now on, and send them to workers that join."""

    names: Sequence[str]


class SaveUserState:
    """Return the states of the `state=` objects."""


class LoadUserState:
    """Restore the `state=` objects."""


@dataclass(frozen=True)
class Conclude:
    """End the training, and answer after a Trainer's last evaluation and save."""

    summary: dict[str, Any]


@dataclass(frozen=True)
class End:
    """End the loop, as the worker has ended; see `EndOfPart`."""

    summary: dict[str, Any] | None
    error: dict[str, Any] | None


Query = (
    ReadMoments
    | ReadModel
    | ReadBounds
    | Project
    | RenewStatistics
    | CallPredict
    | CallProbe
    | CallEvaluate
    | KeepFrozen
    | SaveUserState
    | LoadUserState
)
"""The requests that are answered at once, and may call the user's code."""

Request = Train | TakeTurn | Refresh | RefreshRest | MoveState | Conclude | End | Query
_REQUEST_TYPES = {kind.__name__: kind for kind in get_args(Request)}


@dataclass(frozen=True, kw_only=True)
class WorkerState:
    """The worker's state that each rank adopts before its loop goes on.

    Args:
        step_offset: the steps beyond rounds times `inner_steps`, if that setting has changed.
        share_of_run: the fraction of the token budget that is used; None without a budget.
        speedup: the run's throughput ratio (`StepPlan.speedup`); None if the method does no
            learning-rate scaling.
        inner_share: see `Scaling`.
        always_scales: scale learning rates even if they are not known to be safe to raise.
        schedule, moments: the schedulers' state, and the names, shapes and dtypes of the optimizer
            state, if these are to be loaded.
        entry: changes to the site's position in the data; see `Position.follow`.
    """

    steps_completed: int = 0
    step_offset: int | None = None
    worker: int = 0
    skipped_steps: int = 0
    share_of_run: float | None = None
    speedup: float | None = None
    inner_share: float = 1.0
    always_scales: bool = False
    schedule: dict[str, Any] | None = None
    moments: Sequence[Form] | None = None
    entry: dict[str, Any] | None = None


@dataclass(frozen=True)
class SiteCommand:
    """A request of rank 0's network thread, with what has changed since the last one.

    Args:
        method_is_new: the flat parameter vector is current, and overwrites the model's weights.
        kept: shapes of the tensors that are saved but not averaged, if new ones have come from
            another worker or a checkpoint.
        state: given if the request `resumes_loop`.
    """

    request: Request
    rounds_completed: int
    method_is_new: bool
    kept: dict[str, list[int]] | None
    state: WorkerState | None

    def to_json(self) -> dict[str, Any]:
        """Return the command in JSON's types."""
        request = [type(self.request).__name__, vars(self.request)]
        state = None if self.state is None else vars(self.state)
        return vars(self) | {"request": request, "state": state}

    @classmethod
    def from_json(cls, fields: dict[str, Any]) -> SiteCommand:
        """Rebuild a command from the result of `to_json`."""
        kind, arguments = fields["request"]
        request = _REQUEST_TYPES[kind](**arguments)
        state = None if fields["state"] is None else WorkerState(**fields["state"])
        parsed: dict[str, Any] = {"request": request, "state": state}
        return cls(**fields | parsed)


def resumes_loop(request: Request) -> bool:
    """Return whether `run.step` returns to the program after this request."""
    if isinstance(request, TakeTurn):
        return request.limit is not None
    return isinstance(request, Train | Conclude | End)
