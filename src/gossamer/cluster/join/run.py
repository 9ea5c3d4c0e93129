"""The interface of what `gm.join` returns, for a site and for a program that trains alone."""

from __future__ import annotations

import contextlib
from abc import abstractmethod
from collections.abc import Iterator, Mapping
from types import TracebackType
from typing import Any, Self

from torch import Tensor

from gossamer.cluster.join.engine.closure import Closure
from gossamer.cluster.join.engine.engine import Optimizers, Schedulers
from gossamer.cluster.join.loop import Loops
from gossamer.cluster.join.options import allowance_s
from gossamer.cluster.join.state.models import Models
from gossamer.cluster.join.state.user_state import Stateful
from gossamer.cluster.process.logged import checked_values
from gossamer.errors import ConfigError
from gossamer.membership.protocol import HeldOutLoss
from gossamer.methods.base import Method
from gossamer.migrations.modules import former_names


class Run(Loops):
    """A program's part in a run, returned by `join`.

    `epochs` or `steps` starts it, once: that waits until the run begins, or until the state of
    another worker has been copied. A program that takes its length from `--rounds` uses `with`, or
    `start` and `finish`, in their place.
    """

    @abstractmethod
    def use(
        self,
        model: Models | None = None,
        *,
        optimizer: Optimizers = None,
        scheduler: Schedulers = None,
        state: Mapping[str, Stateful] | None = None,
        ema: object = None,
    ) -> None:
        """Set the model and the optimizer, if the program creates them after `gm.join`.

        Without `model`, what is not named stays, as in `run.use(scheduler=scheduler)`. The objects
        of `state` are always added to those that were given before.
        Raises `ConfigError` inside the run's `with` and after it, and as `join` does.
        """

    @abstractmethod
    def start(self) -> Self:
        """Enter the run without a `with`, and return it. Call `finish` after the training loop.

        If the program ends before `finish`, the run is left then, and the coordinator is told of an
        uncaught exception. It is also left
        when this thread calls `gm.join` for the same coordinator again, as a notebook's cell does.
        """

    @abstractmethod
    def finish(self, error: BaseException | None = None) -> None:
        """Leave a run that `start` has entered, as the end of a `with` does. Idempotent.

        Args:
            error: the exception that ended the training, if the program has caught one.

        Raises `ConfigError` before `start`.
        """

    @abstractmethod
    def __enter__(self) -> Self: ...

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.finish(error)

    def step(
        self,
        loss: Tensor | float | Closure | None = None,
        *,
        num_samples: Tensor | int | None = None,
    ) -> bool:
        """Count an inner step; at the end of a round, exchange results with the other workers.

        Args:
            loss: the step's loss, for the reports. For a method that makes its own steps, a closure
                that zeroes the gradients, computes the loss of this step's batch, calls `backward`
                and returns the loss. It is called once for each point at which the method needs a
                gradient, with the same buffers and the same state of PyTorch's random generators.
            num_samples: tokens or samples that the step was trained on, for the totals.
                `decoupled_diloco` weights its merges by them, or else by the numbers of steps.
                A tensor on a GPU is read a few steps later; until then an earlier one counts.

        Each rank of a site passes its own values; losses are averaged, and samples are summed.
        Tensor-parallel ranks each pass their common batch, which counts once.

        Returns whether the run continues. Raises the error that ended this worker's part. After a
        stop or drain that is `Interrupted`, which ends the program with exit code 130 unless it is
        caught. After the end further steps are undone, so that the model stays the run's result.
        """
        return self._step(loss, num_samples)  # programs wrap `Run.step`, so nothing overrides it

    def log(self, values: Mapping[str, Tensor | float]) -> None:
        """Add values to the run's curves, as in `run.log({"grad_norm": norm})`, before `step`.

        A curve has each round's mean. A site may use 64 names, of up to 64 bytes each, and only its
        rank 0 counts. Raises `ConfigError` before `with`, and for anything but numbers by name.
        """
        self._log(checked_values(values))

    @abstractmethod
    def end_early(self, reason: str = "early stopping") -> None:
        """End the run for all workers, successfully, after the current round.

        Keep training until `step` returns False: the model is then the run's result. One site's
        call is enough, on all of its ranks; `evaluate=` may make it. Raises `ConfigError` before
        `with`.
        """

    @contextlib.contextmanager
    def busy(self, reason: str, *, at_most: float | str) -> Iterator[None]:
        """Announce other work between two steps, such as evaluation, so that the others wait.

        Args:
            reason: shown to the others.
            at_most: how long it may last, such as "30min" or seconds; up to a day in all without a
                step. A worker that takes longer than this plus the run's deadline is evicted.

        Raises `ConfigError` for an invalid `at_most`, or outside the run's `with`.
        """
        with self._busy(reason, allowance_s(at_most)):
            yield

    @property
    @abstractmethod
    def num_workers(self) -> int:
        """The planned workers, or `worker + 1` on a site that was added; known before `with`."""

    @property
    @abstractmethod
    def method(self) -> Method:
        """The run's method, with the values that `outer="auto"` stands for, once it has rounds."""

    @property
    @abstractmethod
    def batch_sizes(self) -> tuple[int, ...] | None:
        """The coordinator's `train.batch_sizes`, by worker; None without it."""

    @property
    @abstractmethod
    def tokens(self) -> float | None:
        """The coordinator's `train.tokens`, at which all workers end together; None without it."""

    @property
    @abstractmethod
    def num_rounds(self) -> int:
        """Rounds of the whole run. Without `--rounds` it raises `ConfigError` before the start."""

    @property
    @abstractmethod
    def num_steps(self) -> int:
        """The steps of all rounds, the length for learning-rate schedules; see `num_rounds`.

        A worker does fewer if its method skips steps, and any number if `tokens` end the run.
        """

    @property
    @abstractmethod
    def progress(self) -> float:
        """The fraction of the run that is done, 0 to 1: of its `tokens`, or else of `num_steps`."""

    @property
    @abstractmethod
    def rounds_completed(self) -> int:
        """Rounds that are done."""

    @property
    @abstractmethod
    def steps_completed(self) -> int:
        """Inner steps that are done; a joiner continues the count of the others."""

    @property
    @abstractmethod
    def over(self) -> bool:
        """Return whether the run is over."""

    @property
    @abstractmethod
    def held_out(self) -> tuple[HeldOutLoss, ...]:
        """The evaluations since the run began or resumed, pooled over the sites; oldest first."""

    @property
    def summary(self) -> dict[str, Any]:
        """This worker's summary, after the last round. Raises `ConfigError` before."""
        if (summary := self._summary()) is None:
            raise ConfigError("run.summary: a worker has a summary when it has done the last round")
        return summary

    @property
    @abstractmethod
    def _rank(self) -> int:
        """This process's index in its site."""

    @abstractmethod
    def _step(
        self, loss: Tensor | float | Closure | None, num_samples: Tensor | int | None
    ) -> bool: ...

    @abstractmethod
    def _log(self, numbers: Mapping[str, Tensor | float]) -> None: ...

    @abstractmethod
    def _summary(self) -> dict[str, Any] | None: ...

    def _busy(self, reason: str, at_most_s: float) -> contextlib.AbstractContextManager[None]:
        return contextlib.nullcontext()


__getattr__ = former_names(__name__)
