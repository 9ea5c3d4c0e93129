"""Lets a program loop over epochs or steps while the run decides which data each site trains on.

`prepare` wraps the data loader and the schedulers. `epochs` and `steps` start the run, follow its
progress (also after a resume, or while other sites are missing), and finish it.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Generator, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack, nullcontext
from functools import cached_property
from numbers import Real
from typing import TYPE_CHECKING, Any, TypeVar, overload

import torch
from torch import Tensor

from gossamer.cluster.join.loaders import LoaderRun, PreparedLoader, prepared_loader
from gossamer.cluster.join.loaders.batch_division import BatchDivision
from gossamer.cluster.join.loop_exit import ExitHandler, Loop
from gossamer.cluster.join.schedule.program_schedules import ProgramSchedules
from gossamer.cluster.join.schedule.scheduler_kinds import is_scheduler
from gossamer.errors import ConfigError
from gossamer.membership.protocol import SiteData
from gossamer.migrations.releases import NEWEST, Release, is_before
from gossamer.notices import notify
from gossamer.order.queue import StepQueue
from gossamer.training.whole_batch import RecentParts

if TYPE_CHECKING:
    from gossamer.cluster.process.trainer import BusyKind

T = TypeVar("T")

BETWEEN_EPOCHS_S = 3600.0  # how long other sites wait between epochs; `Run.busy` allows more
_READING_PAST_S = 12 * 3600.0  # time allowed for an iterable to skip to the resumed position
_STARTED = -1  # what a loop yields first, once the run has started


def _count(name: str, given: object) -> int:
    """Return a count such as 3 or 1e4 as an int. Raises `ConfigError` unless whole and >= 1."""
    if isinstance(given, bool) or not isinstance(given, Real) or given < 1 or given % 1:
        raise ConfigError(f"{name}: a whole number of at least 1 is needed; got {given!r}")
    return int(float(given))


class Loops(ABC):
    """The base class of `Run` that prepares the data loader and runs the epoch or step loop."""

    is_alone = False
    """True if the program trains without a coordinator, as it has no launcher or address."""
    _loader: PreparedLoader | None = None
    _tokenizer: object = None  # a Trainer's, which is saved with the model
    _num_step_calls = 0
    _counts: RecentParts | None = None  # of `mean_count`, if the sites divide the batch
    _given_epoch: int | None = None  # the epoch that `epochs` has yielded last
    _has_reported_end = False
    _implies_size = False  # `shard=False` was given, which implies weighting sites by data size
    _declares_own_data = False  # a Trainer was given `shard=False`, or torchtitan --own-data
    _compares_ranks = True  # see `LoaderRun`

    def _began_with(self) -> Release:
        """Return the release with which the run began; all ranks must call this together."""
        return NEWEST

    def _began_before(self, release: Release) -> bool:
        return is_before(self._began_with(), release)

    @property
    def _has_data_weights(self) -> bool:
        return False

    @property
    @abstractmethod
    def worker(self) -> int:
        """This worker's index, 0 .. num_workers - 1.

        It can be read before `with`, to choose a part of the data. The coordinator then reserves
        the index for an hour, or until this process ends. A reservation alone does not make the
        other workers wait for this one.
        """

    @property
    @abstractmethod
    def over(self) -> bool:
        """True once the run has ended, or this worker has left it."""

    @property
    @abstractmethod
    def seed(self) -> int:
        """The run's random seed, which can be read before the run starts."""

    @abstractmethod
    def busy(self, reason: str, *, at_most: float | str) -> AbstractContextManager[None]:
        """Return a context for long work between two steps, during which other workers wait."""

    def _busy(self, reason: str, at_most_s: float, kind: BusyKind) -> AbstractContextManager[None]:
        """Return the context of `ProcessProgress.busy`; a program that runs alone needs none."""
        return nullcontext()

    @abstractmethod
    def use(self, *, scheduler: Any = None) -> None:
        """Give the run the program's learning-rate schedulers."""

    @abstractmethod
    def _check_new(self) -> None:
        """Raise `ConfigError` if the run has already started."""

    @abstractmethod
    def _data_rank(self) -> tuple[int, int]:
        """Return this process's index among the site's data-parallel ranks, and their number."""

    @abstractmethod
    def _planned_sites(self) -> int:
        """Return the number of sites that the run was planned for."""

    @abstractmethod
    def _site_data(self, data: SiteData, *, is_final: bool = True) -> tuple[SiteData, ...]:
        """Exchange loader descriptions: send this site's, and return that of each planned site."""

    @abstractmethod
    def _training(self, steps: int, epochs: float | None) -> AbstractContextManager[None]:
        """Return a context that starts the run with this length, and finishes it on exit."""

    @abstractmethod
    def _queue(self) -> StepQueue | None:
        """Return the queue of this site's next training steps; None before and after the run."""

    @abstractmethod
    def _pass_step(self) -> None:
        """Count a step without samples, as the loop has drawn its batches but skipped them."""

    @abstractmethod
    def _of_all_ranks(self, value: Any) -> list[Any]:
        """All-gather a JSON value over the site's ranks."""

    def _begin_pass(self, epoch: int | None) -> None:  # noqa: B027
        """Prepare for one iteration of the user's loop: an epoch, or a step if `epoch` is None."""

    @cached_property
    def _schedules(self) -> ProgramSchedules:
        return ProgramSchedules()

    @cached_property
    def _division(self) -> BatchDivision:
        return BatchDivision()

    def accumulation(self, count: int, *, by_epochs: bool = True) -> int:
        """Return this site's gradient accumulation, for a program that accumulates `count` batches.

        M sites that divide the program's epochs each get ceil(count / M), and so keep the program's
        batch and its optimizer steps (`train.global_batch`). Without other sites it is `count`.

        Use the result wherever the program has `count`, as in dividing the loss; `epochs` and
        `steps` know it. The run's DeepSpeed engine is set to it. Call it before `prepare`.

        Args:
            by_epochs: False if the sites do not divide the program's epochs: it loops over `steps`,
                or prepares its loader with `shard=False`. Then only `train.global_batch = "keep"`
                lowers the accumulation.
        """
        self._check_new()
        count = _count("run.accumulation", count)
        has_own_data = self._has_data_weights
        if self._loader is not None:
            has_own_data = not self._loader.site_data.is_shared
        has_divided_epochs = by_epochs and not has_own_data
        lowered = self._division.lower_accumulation(count, has_divided_epochs=has_divided_epochs)
        if self._loader is not None:
            self._loader.accumulate = lowered
        return lowered

    def mean_count(self, count: Tensor | float) -> Tensor | float:
        """Return the number by which to divide a loss that is summed over a step's `count` tokens.

        If the sites divide the batch by d, it is the mean count of this site's last d steps, so
        that a token of a short step counts as much as in the whole batch. Otherwise it is `count`.
        Call it once in each step; a tensor may hold several counts, and is not read.
        """
        if self._counts is None or self.over:  # a later phase has whole batches
            return count
        if isinstance(count, Tensor):
            return self._counts.mean_with(count.detach().reshape(-1)).view(count.shape)
        return float(self._counts.mean_with(torch.tensor([count], device="cpu")))

    def _settle_accumulation(self, given: int | None) -> None:
        """Tell the loader how many batches the loop draws for each step. Raises `ConfigError`."""
        asked = self._division.accumulation
        if given is None:
            accumulate = 1 if asked is None else asked.site
        else:
            accumulate = _count("accumulate", given)
        if asked is not None and accumulate != asked.site:
            raise ConfigError(
                f"accumulate: got {accumulate}, but `run.accumulation({asked.program})` has given "
                f"this site {asked.site}; accumulate that many batches, and leave `accumulate=` out"
            )
        if self._loader is not None:
            self._loader.accumulate = accumulate

    def _check_whole_batch(self, call: str) -> None:
        """Raise `ConfigError` if the batch is divided for epochs that the sites do not divide."""
        if self._division.needs_divided_epochs:
            raise ConfigError(
                f"{call}: `run.accumulation` has divided the batch for sites that divide the "
                f"program's epochs, and would now change what it trains; give that call "
                f"`by_epochs=False`"
            )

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
                False if the run has that setting.
        """
        self._check_new()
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
            self.use(scheduler=self._schedules.prepare(given_schedulers))
        for index in loader_indices:
            whole = given[index]
            given[index] = self._prepare_loader(whole, shard)
            self._schedules.note_loader(whole, given[index])
        return tuple(given) if schedulers else given[0]

    def _prepare_loader(self, loader: Iterable[Any], shard: bool | None) -> PreparedLoader:
        if self._loader is not None:
            raise ConfigError(
                "run.prepare: the run has a loader already; prepare the training loader only"
            )
        if shard is True and self._has_data_weights:
            raise ConfigError(
                "`shard=True` divides one dataset, and train.data_weights says that each site has "
                "its own; leave one of them out"
            )
        self._implies_size = shard is False
        shard = not self._has_data_weights if shard is None else shard
        if shard is False:
            self._check_whole_batch("run.prepare with `shard=False`")
        rank, ranks = self._data_rank()
        run = LoaderRun(
            seed=self.seed,
            site=self.worker,
            sites=self._planned_sites(),
            rank=rank,
            ranks=ranks,
            exchange=self._site_data,
            queue=self._queue,
            on_draw=self._note_epoch_end,
            busy=lambda reason: self._busy(reason, _READING_PAST_S, "overhead"),
            of_all_ranks=self._of_all_ranks,
            compares_ranks=self._compares_ranks,
            began_with=self._began_with() if ranks > 1 else NEWEST,
            division=self._division,
            is_alone=self.is_alone,
        )
        self._loader = prepared_loader(loader, run, shard=shard)
        self._settle_accumulation(None)
        return self._loader

    def epochs(self, count: int, *, accumulate: int | None = None) -> Iterator[int]:
        """Start the run, yield the index of each remaining epoch, and then finish the run.

        An epoch is one pass of all sites together over the prepared loader's dataset. Between
        two epochs the other sites wait up to an hour for the program's own work. With
        Decoupled DiLoCo a site that falls behind gets as little as one step of an epoch.

        Args:
            accumulate: batches that the loop draws for each `step`; default: the result of
                `accumulation`, or else 1.
        """
        count = _count("run.epochs", count)
        if self._loader is None:
            raise ConfigError(
                "run.epochs: the run does not know the dataset; call `loader = "
                "run.prepare(loader)` first, or use `run.steps(n)`"
            )
        self._settle_accumulation(accumulate)
        self._loader.use_epochs()
        return Loop(self._epochs(self._loader, count), self._at_exit)

    def steps(
        self, count: int, *, accumulate: int | None = None, inclusive: bool = False
    ) -> Iterator[int]:
        """Start the run, yield the run's step number before each training step, and then finish it.

        The number measures the progress of all sites together. So a site that makes up for a
        missing site gets some numbers twice. A slow site skips some, and so do all sites after new
        ones have joined.

        Args:
            count: training steps for each planned site.
            accumulate: batches that the loop draws from a prepared loader for each `step`; default:
                the result of `accumulation`, or else 1.
            inclusive: yield `count` too, once the model is final, for a last evaluation or save. If
                the loop trains in that iteration, sites undo the step.
        """
        count = _count("run.steps", count)
        self._check_whole_batch("run.steps")
        self._settle_accumulation(accumulate)
        return Loop(self._steps(count, inclusive=inclusive), self._at_exit)

    def enumerate(self, loader: Iterable[T]) -> Iterator[tuple[int, T]]:
        """Yield `(index, batch)` from the prepared loader, with the index in the run's epoch.

        The indices are below `len(loader)`. They follow the progress of all sites together, so they
        begin in the middle of a resumed epoch, and repeat while this site makes up for a missing
        site.
        """
        if self._loader is None or self._given_epoch is None:
            raise ConfigError("run.enumerate is for the prepared loader, inside `run.epochs(n)`")
        accumulate = self._loader.accumulate
        epoch_steps = len(self._loader) // accumulate
        for number, batch in enumerate(loader):
            steps_left = 1
            queue = self._queue()
            if queue is not None:
                steps_left = queue.settings.division.end_of(self._given_epoch) - queue.step
            step = max(0, epoch_steps - max(1, steps_left))
            yield step * accumulate + number % accumulate, batch

    def _steps(self, count: int, *, inclusive: bool) -> Generator[int]:
        with self._training(count, None):
            if self._queue() is not None:
                self._begin_pass(None)  # for a batch that the program draws ahead of its loop
            yield _STARTED
            while (step := self._next_step()) is not None:
                calls = self._num_step_calls
                self._begin_pass(None)
                yield step
                if calls == self._num_step_calls:
                    self._check_steps(calls)
                    self._pass_step()
            if inclusive:
                self._has_reported_end = False  # one more step is no mistake
                yield count

    def _epochs(self, loader: PreparedLoader, count: int) -> Generator[int]:
        with self._training(count * loader.batching().epoch_steps, count), self._pause:
            yield _STARTED
            while (epoch := self._epoch()) is not None:
                calls = self._num_step_calls
                queue = self._queue()
                self._begin_pass(epoch)
                self._given_epoch = epoch
                yield epoch
                self._check_steps(self._num_step_calls - calls)
                while self._epoch() == epoch and loader.has_ended and loader.has_drawn_step:
                    self._pass_step()
                if self._epoch() == epoch and self._queue() is queue:
                    notify(
                        "epoch_continues",
                        "this loop has left an epoch before its loader ended, so that epoch comes "
                        "again for the remaining batches; for a shorter run use `run.steps(n)`",
                    )

    def _next_step(self) -> int | None:
        """Return the step number that `steps` yields next; None once the run is over."""
        queue = self._queue()
        return None if queue is None else queue.step

    @cached_property
    def _at_exit(self) -> ExitHandler:
        return ExitHandler()

    @cached_property
    def _pause(self) -> ExitStack:
        return ExitStack()

    def _note_epoch_end(self, has_ended: bool) -> None:
        """Tell other sites to wait if an epoch has just ended; otherwise end that wait.

        The wait covers the program's work from an epoch's last step or batch to the next batch.
        """
        self._pause.close()
        if has_ended and self._given_epoch is not None and self._queue() is not None:
            self._pause.enter_context(self.busy("work between epochs", at_most=BETWEEN_EPOCHS_S))

    def _epoch(self) -> int | None:
        """Return the epoch of the site's next training step; None if no step is left."""
        queue = self._queue()
        step = None if queue is None else queue.peek(0)
        return None if step is None else step.epoch

    def _check_steps(self, num_calls: int) -> None:
        """Raise `ConfigError` if the loop has made no call of `run.step`."""
        if not num_calls:
            raise ConfigError(
                "this loop does not call `run.step(loss)`, so the run cannot advance; call it "
                "after each `optimizer.step()`"
            )
