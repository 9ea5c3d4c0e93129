"""Gives a program one interface, `Run`, whether it trains with other sites or alone.

`gm.join` returns one of its two implementations: `SiteRun` or `AloneRun`.
"""

import contextlib
import sys
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator, Mapping
from types import TracebackType
from typing import Any, Self, overload

import torch
from torch import Tensor, nn

from gossamer.cluster.process.reports.logged import checked_values
from gossamer.errors import ConfigError
from gossamer.methods.base import Method
from gossamer.notices import notify
from gossamer.program.ending.after_loop import AfterLoop
from gossamer.program.engine.closure import Closure
from gossamer.program.engine.setup import Optimizers, Schedulers
from gossamer.program.loaders import PreparedLoader
from gossamer.program.loop import LoopDriver, Loops
from gossamer.program.loop_exit import (
    Loop,
)
from gossamer.program.options import (
    allowance_s,
)
from gossamer.program.preparing import Preparation, ProgramInputs, Sites, whole_count
from gossamer.program.schedule.scheduler_kinds import is_scheduler
from gossamer.program.state.models import (
    Models,
)
from gossamer.program.state.user_state import Stateful
from gossamer.runtime.membership.protocol import (
    HeldOutLoss,
)


def is_read_by_program() -> bool:
    """Return whether the calling property of `Run` is read by code outside Gossamer."""
    return not sys._getframe(2).f_globals.get("__name__", "").startswith("gossamer.")


class Run(ABC):
    """A training program's handle on a distributed run, returned by `join`.

    `epochs` or `steps` starts it, which is possible only once. Starting waits until the run begins,
    or until the state of another worker has been copied. A program that takes its length from
    `--rounds` uses a `with` block instead, or `start` and `finish`.
    """

    is_alone = False
    """True if the program trains without a coordinator, as it has no launcher or address."""
    _after_loop: AfterLoop | None = None  # once this rank has a part in a saved final model

    def __init__(self, inputs: ProgramInputs, sites: Sites) -> None:
        self._preparation = Preparation(inputs, sites)
        self._inputs = inputs
        self._loops = Loops()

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

        Without `model`, arguments that are left out keep their earlier values, as in
        `run.use(scheduler=scheduler)`. The objects of `state` are always added to those that were
        given before.

        Raises `ConfigError` once the run has started, and for arguments that `join` would refuse.
        """

    def accumulation(self, count: int, *, by_epochs: bool = True) -> int:
        """Return this site's gradient accumulation, for a program that accumulates `count` batches.

        M sites each get about count / M, and so keep the program's batch and its optimizer steps
        (`train.global_batch`). Without other sites it is `count`.

        Use the result wherever the program has `count`, as in dividing the loss; `epochs` and
        `steps` know it. The run's DeepSpeed engine is set to it. Call it before `prepare`, or
        after one with `shard=False`: a site with data of its own then keeps `count`.

        Args:
            by_epochs: False if the program loops over `steps`. The result is then rounded up, so
                that the run trains no fewer examples than the program alone.
        """
        self._driver.check_new()
        return self._preparation.accumulation(count, by_epochs=by_epochs)

    def mean_count(self, count: Tensor | float) -> Tensor | float:
        """Return the number by which to divide a loss that is summed over a step's `count` tokens.

        If the sites divide the batch by d, it is the mean count of this site's last d steps, so
        that a token of a short step counts as much as in the whole batch. Otherwise it is `count`.
        A mean of 0 becomes 1, as the loss is then 0 here, and other sites may have tokens.
        Call it once in each step; a tensor may hold several counts, and is not read.
        """
        if self._inputs.counts is None or self.over:  # a later phase has whole batches
            return count
        if isinstance(count, Tensor):
            means = self._inputs.counts.mean_with(count.detach().reshape(-1)).view(count.shape)
            return means.masked_fill(means == 0, 1)
        return float(self._inputs.counts.mean_with(torch.tensor([count], device="cpu"))) or 1.0

    @overload
    def prepare(self, loader: Iterable[Any], *, shard: bool | None = None) -> PreparedLoader: ...

    @overload
    def prepare(self, loader: object, *schedulers: object, shard: bool | None = None) -> Any: ...

    def prepare(self, loader: object, *schedulers: object, shard: bool | None = None) -> Any:
        """Wrap the training loader and schedulers for this run, and return them in the same order.

        Give all sites the whole dataset. The returned loader reads only this rank's part of the
        data order that all sites share. Its `len` is a site's share of an epoch.

        Create and step the schedulers as you would without Gossamer. Under `epochs` each point of
        the data then gets the learning rate that it would have without Gossamer; under `steps` the
        learning rate follows the run's step. A loop without a loader calls
        `run.prepare(scheduler)`.

        Args:
            loader: a `DataLoader`, or any other iterable of this rank's batches.
            shard: False if each site has data of its own, which only its ranks divide. Sites are
                then weighted by `train.data_weights`, or else by the sizes of their data. None:
                False if the run has that setting; otherwise a site whose data differ is refused.
        """
        self._driver.check_new()
        given: list[Any] = [loader, *schedulers]
        given_schedulers = [item for item in given if is_scheduler(item)]
        loader_indices = [
            index
            for index, item in enumerate(given)
            if not is_scheduler(item) and (item is not None or not index)
        ]
        if len(loader_indices) > 1:
            raise ConfigError(
                f"run.prepare takes the training loader, and schedulers with `step`, `state_dict` "
                f"and `load_state_dict`; got {', '.join(type(item).__name__ for item in given)}. "
                f"Give model and optimizer to `gm.join`, and leave other loaders as they are"
            )
        if shard is not None and not loader_indices:
            raise ConfigError("run.prepare: `shard=` is for a loader, and none is given")
        if given_schedulers:
            self.use(scheduler=self._inputs.schedules.prepare(given_schedulers))
        for index in loader_indices:
            whole = given[index]
            given[index] = self._preparation.loader(whole, shard, self._loops, self._driver)
            self._inputs.schedules.note_loader(whole, given[index])
        return tuple(given) if schedulers else given[0]

    def epochs(self, count: int, *, accumulate: int | None = None) -> Iterator[int]:
        """Start the run, yield the index of each remaining epoch, and then finish the run.

        An epoch is one pass of all sites together over the prepared loader's dataset. Between
        two epochs the other sites wait up to an hour for the program's own work. With
        Decoupled DiLoCo a site that falls behind gets as little as one step of an epoch.

        Args:
            accumulate: batches that the loop draws for each `step`; default: the result of
                `accumulation`, or else 1.
        """
        count = whole_count("run.epochs", count)
        if self._inputs.loader is None:
            raise ConfigError(
                "run.epochs: the run does not know the dataset; call `loader = "
                "run.prepare(loader)` first, or use `run.steps(n)`"
            )
        self._preparation.settle_accumulation(accumulate)
        self._inputs.loader.use_epochs()
        return Loop(
            self._loops.epochs(self._driver, self._inputs.loader, count), self._loops.at_exit
        )

    def steps(
        self, count: int, *, accumulate: int | None = None, inclusive: bool = False
    ) -> Iterator[int]:
        """Start the run, yield the run's step number before each training step, and then finish it.

        The number measures the progress of all sites together. So a site that makes up for a
        missing site gets some numbers twice. A slow site skips some, and so do all sites after new
        ones have joined. The default method spares round numbers, so that `step % 100 == 0` and
        `(step + 1) % 100 == 0` each hold once in 100 steps of the run.

        Args:
            count: training steps for each planned site.
            accumulate: batches that the loop draws from a prepared loader for each `step`; default:
                the result of `accumulation`, or else 1.
            inclusive: yield `count` too, once the model is final, for a last evaluation or save. If
                the loop trains in that iteration, sites undo the step.
        """
        count = whole_count("run.steps", count)
        self._preparation.settle_accumulation(accumulate)
        return Loop(
            self._loops.steps(self._driver, count, inclusive=inclusive), self._loops.at_exit
        )

    def enumerate[T](self, loader: Iterable[T]) -> Iterator[tuple[int, T]]:
        """Yield `(index, batch)` from the prepared loader, with the index in the run's epoch.

        The indices are below `len(loader)`. They follow the progress of all sites together, so they
        begin in the middle of a resumed epoch, and repeat while this site makes up for a missing
        site.
        """
        return self._loops.enumerate(self._driver, self._inputs.loader, loader)

    @abstractmethod
    def start(self) -> Self:
        """Enter the run without a `with`, and return it. Call `finish` after the training loop.

        If the program exits without `finish`, the worker leaves the run then, and reports any
        uncaught exception to the coordinator. The worker also leaves when this thread calls
        `gm.join` for the same coordinator again, as a notebook's cell does when it is run again.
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
        """Count one optimizer step, and exchange updates with other workers when that is due.

        Args:
            loss: the step's loss, for the reports. For a method that replaces `optimizer.step()`,
                a closure that zeroes the gradients, computes the loss of this step's batch, calls
                `backward` and returns the loss. It is called once for each set of weights at which
                the method needs a gradient, with the same buffers and the same PyTorch RNG state.
            num_samples: tokens or samples that the step was trained on, for the totals.
                `decoupled_diloco` weights its merges by them, or else by the numbers of steps.
                A tensor on a GPU is read a few steps later; until then an earlier value is used.

        Each rank of a site passes its own values; losses are averaged, and samples are summed.
        Tensor-parallel ranks each pass their common batch, which counts once.

        Returns whether the run continues. Once it is over, further steps are undone, so that the
        model stays the run's result. Raises any error that has ended this worker. If the run was
        stopped, or the worker told to leave (drained), the error is `Interrupted`, which ends the
        program with exit code 130 unless it is caught.
        """
        return self._step(loss, num_samples)  # programs wrap `Run.step`, so nothing overrides it

    def log(self, values: Mapping[str, Tensor | float]) -> None:
        """Record custom metrics, as in `run.log({"grad_norm": norm})`; call it before `step`.

        Each metric's curve has its mean in each round. A site may use 64 names, of up to 64 bytes
        each, and only the values of its rank 0 are recorded. Raises `ConfigError` before the run
        has started, and for anything but a mapping of names to numbers.
        """
        self._log(checked_values(values))

    @abstractmethod
    def end_early(self, reason: str = "early stopping") -> None:
        """End the run for all workers, successfully, after the current round.

        Keep training until `step` returns False: the model is then the run's result. One site's
        call is enough, on all of its ranks; `evaluate=` may make it. Raises `ConfigError` before
        `with`.
        """

    def keep_model(self) -> None:
        """Save the model, as it is now, as the run's model; call it after the loop, on all ranks.

        Use it when the program has loaded its best epoch, trained further or folded layers. No
        change after the loop counts without it. The run's first site decides; the others only say
        so.

        Raises `ConfigError` before the run is over, and for weights that cannot be saved.
        """
        if not self.over:
            raise ConfigError(
                "run.keep_model: the run is not over; call it after the loop. To keep a best "
                "epoch, copy its `state_dict`, and load that first"
            )
        if self._after_loop is not None:
            self._after_loop.keep(self._whole_model(), self._inputs.tokenizer)
        elif not self._preparation.sites.rank:
            text = "run.keep_model saves nothing, as no `folder=` here has the run's final model"
            notify("changes_not_saved", text, severity="info")

    @contextlib.contextmanager
    def busy(self, reason: str, *, at_most: float | str) -> Iterator[None]:
        """Return a context for long work between two steps, during which other workers wait.

        Use it for work such as an evaluation, which would otherwise look like a hang.

        Args:
            reason: shown to the other workers.
            at_most: how long the work may last, such as "30min" or seconds; up to a day in all
                without a step. A worker that takes longer than this plus the run's deadline is
                evicted.

        Raises `ConfigError` for an invalid `at_most`, or outside the run's `with`.
        """
        with self._driver.announced(reason, allowance_s(at_most), "own work"):
            yield

    @property
    def worker(self) -> int:
        """This worker's index, 0 .. num_workers - 1.

        It can be read before `with`, to choose a part of the data. The coordinator then reserves
        the index for an hour, or until this process ends. A reservation alone does not make the
        other workers wait for this one.
        """
        self._inputs.has_asked_index |= is_read_by_program()
        return self._preparation.sites.worker

    @property
    @abstractmethod
    def over(self) -> bool:
        """True once the run has ended, or this worker has left it."""

    @property
    def seed(self) -> int:
        """The run's random seed, which can be read before the run starts."""
        return self._preparation.sites.seed

    @property
    @abstractmethod
    def num_workers(self) -> int:
        """The planned number of workers, or `worker + 1` on a site that was added beyond them.

        It can be read before the run starts.
        """

    @property
    @abstractmethod
    def method(self) -> Method:
        """The run's training method; `outer="auto"` is resolved once the rounds are known."""

    @property
    @abstractmethod
    def batch_sizes(self) -> tuple[int, ...] | None:
        """Each worker's batch size, from the coordinator's `train.batch_sizes`; None if unset."""

    @property
    @abstractmethod
    def tokens(self) -> float | None:
        """The token budget of all workers together, which ends the run; None if it has none.

        It is the coordinator's `train.tokens`.
        """

    @property
    @abstractmethod
    def num_rounds(self) -> int:
        """The run's total rounds. Without `--rounds`, raises `ConfigError` before the start."""

    @property
    @abstractmethod
    def num_steps(self) -> int:
        """The run's total optimizer steps, which is the length for learning-rate schedules.

        A worker does fewer if its method skips steps, and any number if a token budget (`tokens`)
        ends the run. Without `--rounds`, raises `ConfigError` before the run has started.
        """

    @property
    @abstractmethod
    def progress(self) -> float:
        """The fraction of the run that is done, 0 to 1: of its `tokens`, or else of `num_steps`."""

    @property
    @abstractmethod
    def rounds_completed(self) -> int:
        """The number of rounds that the run has completed."""

    @property
    @abstractmethod
    def steps_completed(self) -> int:
        """The optimizer steps done so far; a worker that joins late continues the run's count."""

    @property
    @abstractmethod
    def held_out(self) -> tuple[HeldOutLoss, ...]:
        """The evaluation results since the run began or resumed, oldest first.

        Each has the held-out loss and other metrics of one round, pooled over the sites.
        """

    @property
    def summary(self) -> dict[str, Any]:
        """This worker's final statistics. Raises `ConfigError` before the last round is done."""
        if (summary := self._summary()) is None:
            raise ConfigError("run.summary: a worker has a summary when it has done the last round")
        return summary

    @property
    @abstractmethod
    def _driver(self) -> LoopDriver:
        """This run, with the calls of a loop, which are no part of the public interface."""

    @abstractmethod
    def _step(
        self, loss: Tensor | float | Closure | None, num_samples: Tensor | int | None
    ) -> bool: ...

    @abstractmethod
    def _log(self, numbers: Mapping[str, Tensor | float]) -> None: ...

    @abstractmethod
    def _summary(self) -> dict[str, Any] | None: ...

    @abstractmethod
    def _whole_model(self) -> nn.Module:
        """Return all that the program trains, as one module."""
