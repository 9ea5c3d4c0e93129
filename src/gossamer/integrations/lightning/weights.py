"""Follows Lightning's hooks that replace a module's weights, as weight averaging does.

Such hooks swap an average in for each validation, and make it the model when training ends. The run
must then evaluate and save those weights, and not its own.
"""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from torch.optim.swa_utils import AveragedModel

from gossamer.core.private import get_private, set_private
from gossamer.integrations.evaluated_weights import has_changed, samples_of
from gossamer.integrations.hooks import wrapped
from gossamer.program.state.ema import UniformAverage
from gossamer.program.trainer_run import TrainerRun


class _StochasticAverage(UniformAverage):
    """The average of a `StochasticWeightAveraging`, which has the same form before it begins."""

    def __init__(self, callback: Any) -> None:
        self._callback = callback

    def state_dict(self) -> dict[str, Any]:
        callback = self._callback
        named = get_private(callback, "_average_model").named_parameters()
        count = callback.n_averaged
        return {
            "module": {name: weight.detach() for name, weight in named if weight.requires_grad},
            "n_averaged": get_private(callback, "_init_n_averaged")
            if count is None
            else int(count),
            "epoch": get_private(callback, "_latest_update_epoch"),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        callback = self._callback
        for name, weight in self.state_dict()["module"].items():
            weight.copy_(state["module"][name])
        set_private(callback, "_init_n_averaged", state["n_averaged"])
        set_private(callback, "_latest_update_epoch", state["epoch"])
        if callback.n_averaged is not None:
            callback.n_averaged.fill_(state["n_averaged"])


def averages_of(trainer: Any) -> list[object]:
    """Return the averages of the weights that a Trainer's callbacks hold."""
    held = (value for callback in trainer.callbacks for value in vars(callback).values())
    averages: list[object] = [value for value in held if isinstance(value, AveragedModel)]
    return averages + [_StochasticAverage(own) for own in trainer.callbacks if _is_stochastic(own)]


def _is_stochastic(callback: object) -> bool:
    return hasattr(callback, "pl_module_contains_batch_norm")


def skip_statistics_epoch(trainer: Any) -> None:
    """Remove the epoch that `StochasticWeightAveraging` adds to renew batch normalisation.

    That epoch has no optimizer steps, so a run would never get through it. The callback then sets
    its average when training ends, and the run renews the statistics for the sites' mean.
    """
    for callback in trainer.callbacks:
        if _is_stochastic(callback):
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
