"""A program's loop over epochs or steps, while the run decides which data each site trains on.

The loop starts the run, follows its progress (also after a resume, or while other sites are
missing), and finishes it.

A site that has its own pace takes more or fewer steps than the run counts, so `Run.steps` must
repeat or skip numbers (`StepNumbers`). Programs save, evaluate and decay at *round* ones, by
`step % 100 == 0` or `(step + 1) % 100 == 0`. So it repeats and skips the others.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from contextlib import AbstractContextManager, ExitStack
from typing import TYPE_CHECKING, Protocol

from gossamer.errors import ConfigError
from gossamer.notices import notify
from gossamer.program.loaders import PreparedLoader
from gossamer.program.loop_exit import ExitHandler
from gossamer.runtime.order.queue import StepQueue

if TYPE_CHECKING:
    from gossamer.cluster.process.trainer import BusyKind


BETWEEN_EPOCHS_S = 3600.0  # how long other sites wait between epochs; `Run.busy` allows more
_STARTED = -1  # what a loop yields first, once the run has started
_UNITS = tuple(digit * 10**power for power in range(1, 7) for digit in (1, 5))


class LoopDriver(Protocol):
    """The interface of a run for a loop, or for a Trainer in its place."""

    def check_new(self) -> None:
        """Raise `ConfigError` if the run has already started."""

    def training(self, steps: int, epochs: float | None) -> AbstractContextManager[None]:
        """Return a context that starts the run with this length, and finishes it on exit."""

    def step_queue(self) -> StepQueue | None:
        """Return the queue of this site's next training steps; None before and after the run."""

    def pass_step(self) -> None:
        """Count a step without samples, as the loop has drawn its batches but skipped them."""

    def begin_pass(self, epoch: int | None) -> None:
        """Prepare for one iteration of the user's loop: an epoch, or a step if `epoch` is None."""

    def next_step(self) -> int | None:
        """Return the step number that `steps` yields next; None once the run is over."""

    def busy(self, reason: str, *, at_most: float | str) -> AbstractContextManager[None]:
        """See `Run.busy`."""

    def announced(
        self, reason: str, at_most_s: float, kind: BusyKind
    ) -> AbstractContextManager[None]:
        """Return the context of `ProcessProgress.busy`, during which other sites wait."""


def next_epoch(driver: LoopDriver) -> int | None:
    """Return the epoch of the site's next training step; None if no step is left."""
    queue = driver.step_queue()
    step = None if queue is None else queue.peek(0)
    return None if step is None else step.epoch


class Loops:
    """The loop of one run, over its epochs or steps.

    It keeps no reference to the run, so that a run that is dropped at once frees its worker index.
    """

    def __init__(self) -> None:
        self.num_step_calls = 0
        self.has_reported_end = False  # `Run.step` has returned False
        self.at_exit = ExitHandler()
        self._given_epoch: int | None = None  # the epoch that `epochs` has yielded last
        self._pause = ExitStack()

    def steps(self, driver: LoopDriver, count: int, *, inclusive: bool) -> Generator[int]:
        """Yield once the run has started, and then as `Run.steps` does."""
        with driver.training(count, None):
            if driver.step_queue() is not None:
                driver.begin_pass(None)  # for a batch that the program draws ahead of its loop
            yield _STARTED
            while (step := driver.next_step()) is not None:
                calls = self.num_step_calls
                driver.begin_pass(None)
                yield step
                if calls == self.num_step_calls:
                    self._check_steps(calls)
                    driver.pass_step()
            if inclusive:
                self.has_reported_end = False  # one more step is no mistake
                yield count

    def epochs(self, driver: LoopDriver, loader: PreparedLoader, count: int) -> Generator[int]:
        """Yield once the run has started, and then as `Run.epochs` does."""
        with driver.training(count * loader.batching().epoch_steps, count), self._pause:
            yield _STARTED
            while (epoch := next_epoch(driver)) is not None:
                calls = self.num_step_calls
                queue = driver.step_queue()
                driver.begin_pass(epoch)
                self._given_epoch = epoch
                yield epoch
                self._check_steps(self.num_step_calls - calls)
                while next_epoch(driver) == epoch and loader.has_ended and loader.has_drawn_step:
                    driver.pass_step()
                if next_epoch(driver) == epoch and driver.step_queue() is queue:
                    notify(
                        "epoch_continues",
                        "this loop has left an epoch before its loader ended, so that epoch comes "
                        "again for the remaining batches; for a shorter run use `run.steps(n)`",
                    )

    def enumerate[T](
        self, driver: LoopDriver, prepared: PreparedLoader | None, loader: Iterable[T]
    ) -> Iterator[tuple[int, T]]:
        """See `Run.enumerate`."""
        if prepared is None or self._given_epoch is None:
            raise ConfigError("run.enumerate is for the prepared loader, inside `run.epochs(n)`")
        accumulate = prepared.accumulate
        epoch_steps = len(prepared) // accumulate
        for number, batch in enumerate(loader):
            steps_left = 1
            queue = driver.step_queue()
            if queue is not None:
                steps_left = queue.settings.division.end_of(self._given_epoch) - queue.step
            step = max(0, epoch_steps - max(1, steps_left))
            yield step * accumulate + number % accumulate, batch

    def note_epoch_end(self, driver: LoopDriver, has_ended: bool) -> None:
        """Tell other sites to wait if an epoch has just ended; otherwise end that wait.

        The wait covers the program's work from an epoch's last step or batch to the next batch.
        """
        self._pause.close()
        if has_ended and self._given_epoch is not None and driver.step_queue() is not None:
            self._pause.enter_context(driver.busy("work between epochs", at_most=BETWEEN_EPOCHS_S))

    def end_pause(self) -> None:
        """End the wait of `note_epoch_end`, as a step is done."""
        self._pause.close()

    def follow_step(self, driver: LoopDriver, *, is_at_boundary: bool) -> None:
        """Begin that wait after a step that has ended an epoch."""
        ends_epoch = self._given_epoch is not None and next_epoch(driver) != self._given_epoch
        if ends_epoch or is_at_boundary:
            self.note_epoch_end(driver, ends_epoch)

    def _check_steps(self, num_calls: int) -> None:
        """Raise `ConfigError` if the loop has made no call of `run.step`."""
        if not num_calls:
            raise ConfigError(
                "this loop does not call `run.step(loss)`, so the run cannot advance; call it "
                "after each `optimizer.step()`"
            )


class StepNumbers:
    """Follows the run's step with numbers of which each round one comes once."""

    _number = -1
    _run_step: int | None = None

    def next(self, run_step: int, last: int) -> int:
        """Return the number for the site's next step.

        Args:
            last: the run's last step number, which is never put off or given early.
        """
        begins = self._run_step is None or run_step < self._run_step  # as after a rollback
        self._run_step = run_step
        if begins or run_step >= last:
            self._number = run_step
        elif run_step > self._number:
            self._number = _first_round(self._number + 1, run_step)
        elif self._number % _UNITS[0] in (0, _UNITS[0] - 1):
            self._number = min(self._number + 1, last - 1)
        return self._number


def _first_round(first: int, run_step: int) -> int:
    """Return the lowest round number from `first` on that is still due; otherwise `run_step`.

    A multiple of 100 stays due for 100 steps of the run, and one of 10 for only 10.
    """
    found = [run_step]
    for unit in _UNITS:
        oldest = max(first, run_step - unit)
        found.append(max(oldest, oldest + -oldest % unit - 1))
    return min(found)
