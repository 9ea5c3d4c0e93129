"""Follows Lightning's hooks that replace a module's weights, as weight averaging does.

Such hooks swap an average in for each validation, and make it the model when training ends. The run
must then evaluate and save those weights, and not its own.
"""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch.optim.swa_utils import AveragedModel

from gossamer.integrations.hooks import wrapped
from gossamer.integrations.weight_samples import has_changed, samples_of
from gossamer.program.trainer_run import TrainerRun


def averages_of(trainer: Any) -> list[AveragedModel]:
    """Return the averages of the weights that a Trainer's callbacks hold."""
    held = (value for callback in trainer.callbacks for value in vars(callback).values())
    return [value for value in held if isinstance(value, AveragedModel)]


def skip_statistics_epoch(trainer: Any) -> None:
    """Remove the epoch that `StochasticWeightAveraging` adds to renew batch normalisation.

    That epoch has no optimizer steps, so a run would never get through it. The callback then sets
    its average when training ends, and the run renews the statistics for the sites' mean.
    """
    for callback in trainer.callbacks:
        if hasattr(callback, "pl_module_contains_batch_norm"):
            trainer.fit_loop.max_epochs = min(trainer.max_epochs, callback.swa_end + 1)


def validate_shared_model(part: TrainerRun, trainer: Any) -> None:
    """Let validations see the run's shared model, unless a hook swaps other weights in."""
    swapped = part.hooks.enter_context(ExitStack())

    def start(call_hooks: Callable[[], None]) -> None:
        if not _changes_weights(trainer, call_hooks):
            part.begin_evaluation()
            swapped.enter_context(part.shared_model())

    def end(call_hooks: Callable[[], Any]) -> Any:
        swapped.close()
        return call_hooks()

    loop = trainer.fit_loop.epoch_loop.val_loop
    part.hooks.enter_context(wrapped(loop, "on_run_start", start))
    part.hooks.enter_context(wrapped(loop, "on_run_end", end))


def leave_after_last_hooks(part: TrainerRun, trainer: Any) -> None:
    """Leave the run after all `on_train_end` hooks, with the weights that these have set."""

    def end(call_hooks: Callable[[], None]) -> None:
        part.share_last(partial(_changes_weights, trainer, call_hooks))
        part.leave()

    part.hooks.enter_context(wrapped(trainer.fit_loop, "on_run_end", end))


def _changes_weights(trainer: Any, call_hooks: Callable[[], None]) -> bool:
    """Call hooks, and return whether the module then has the same parameters with other values."""
    before = samples_of(trainer.lightning_module)
    call_hooks()
    is_changed = has_changed(trainer.lightning_module, before)
    return bool(trainer.strategy.reduce_boolean_decision(is_changed, all=False))
