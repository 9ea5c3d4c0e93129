"""Keeps the counters of Lightning's loops at the run's position.

Lightning can only set them from a checkpoint, before it trains, so this uses its private names.
"""

from collections.abc import Callable
from typing import Any

from torch import Tensor

from gossamer.core.private import set_private
from gossamer.integrations.hooks import wrapped
from gossamer.program.trainer_run import TrainerRun


class LoopFollower:
    """Counts the steps of a Trainer that reads the run's order, and ends its epochs with the run's.

    Logs, validations and checkpoints happen for the run's steps that a batch has completed.
    """

    def __init__(self, part: TrainerRun, trainer: Any) -> None:
        self._part, self._trainer = part, trainer
        self._loop = loop = trainer.fit_loop.epoch_loop
        self._due = range(0)
        trainer.fit_loop.restarting = False  # the position in a `ckpt_path` does not count
        trainer.fit_loop.reset_restart_stage()
        loop.reset_restart_stage()
        hooks: list[tuple[object, str, Callable[..., Any]]] = [
            (trainer.fit_loop, "on_advance_start", self._begin_epoch),
            (loop, "on_run_start", self._begin_batches),
            (loop, "_num_ready_batches_reached", lambda _: loop.batch_progress.is_last_batch),
            (loop, "update_lr_schedulers", self._update_schedulers),
            (loop, "_should_check_val_fx", self._should_validate),
            (trainer._logger_connector, "update_train_step_metrics", self._log),
        ]
        for hook in hooks:
            part.hooks.enter_context(wrapped(*hook))

    def begin_batch(self) -> None:
        """Tell the module whether this batch is the last of its epoch."""
        self._due = range(0)
        if not self._part.run.over and self._loop._accumulated_batches_reached():
            self._loop.batch_progress.is_last_batch = self._part.data.is_last_step()

    def count_step(self, loss: Tensor | None, num_samples: Tensor | int, *batch: Any) -> None:
        """Count a step; `batch` has the arguments of `on_train_batch_end` after the Trainer."""
        part, progress = self._part, self._loop.batch_progress
        self._due = part.count_step(loss, num_samples)
        for step in self._due[:-1]:  # Lightning calls them for the last one, after this
            self._show(step)
            for saving in self._trainer.checkpoint_callbacks:
                saving.on_train_batch_end(self._trainer, *batch)
        self._show(part.step)
        if not part.run.over:
            progress.is_last_batch = part.data.has_epoch_ended
        if progress.is_last_batch:
            self._loop._update_learning_rates("epoch", update_plateau_schedulers=False)

    def _show(self, step: int, *, is_in_batch: bool = True) -> None:
        """Set the counters; within a batch Lightning has yet to count it as completed."""
        part, loop = self._part, self._loop
        set_global_step(self._trainer, step)
        set_private(loop, "_batches_that_stepped", step - is_in_batch)
        in_epoch = part.data.steps_in_epoch - (part.step - step)
        progress = loop.batch_progress
        for counts, steps in ((progress.total, step), (progress.current, max(0, in_epoch))):
            _set(counts, steps * self._trainer.accumulate_grad_batches)
            counts.completed -= is_in_batch

    def _begin_epoch(self, begin: Callable[[], None]) -> None:
        data, progress = self._part.data, self._trainer.fit_loop.epoch_progress
        data.begin_epoch()
        first_epoch = self._part.first_step // data.epoch_steps if data.epoch_steps else 0
        for counts in (progress.total, progress.current):
            _set(counts, first_epoch + (data.epoch or 0))
        begin()

    def _begin_batches(self, begin: Callable[[Any], None], fetcher: Any) -> None:
        fetcher.prefetch_batches = 0
        begin(fetcher)
        iter(fetcher)
        fetcher.length = None  # a site that does another's work has more batches
        self._show(self._part.step, is_in_batch=False)

    def _update_schedulers(
        self, update: Callable[..., None], interval: str, update_plateau_schedulers: bool
    ) -> None:
        """Leave schedulers by epoch to `count_step`, which knows whether the epoch has ended."""
        if interval != "epoch" or update_plateau_schedulers:
            update(interval, update_plateau_schedulers)

    def _should_validate(self, decide: Callable[[Any], bool], fetcher: Any) -> bool:
        """Ask Lightning for each batch of the completed steps; an epoch's last only at its end."""
        progress, trainer = self._loop.batch_progress, self._trainer
        current, total = progress.current.ready, progress.total.ready
        count = len(self._due) * trainer.accumulate_grad_batches
        numbers = set(range(max(0, current - count) + 1, current + 1))
        numbers.discard(trainer.num_training_batches)
        if progress.is_last_batch or trainer.should_stop:
            is_whole = progress.is_last_batch and self._part.data.epoch_steps
            numbers.add(trainer.num_training_batches if is_whole else current)
        is_due = False
        for number in sorted(numbers):
            progress.current.ready, progress.total.ready = number, total + number - current
            is_due |= decide(fetcher)
        progress.current.ready, progress.total.ready = current, total
        return is_due

    def _log(self, log: Callable[[], None]) -> None:
        for step in self._due:
            set_private(self._loop, "_batches_that_stepped", step - 1)
            log()


def set_global_step(trainer: Any, step: int) -> None:
    """Set `global_step`, unless it counts the steps of a module's own optimizers."""
    if trainer.lightning_module.automatic_optimization:
        progress = trainer.fit_loop.epoch_loop.automatic_optimization.optim_progress
        _set(progress.optimizer.step.total, step)


def _set(counts: object, value: int) -> None:
    vars(counts).update(dict.fromkeys(vars(counts), value))
