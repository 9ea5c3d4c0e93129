"""Lets Lightning's `BaseFinetuning` callbacks unfreeze layers in a run.

Such a callback acts once at the start of each epoch, and adds groups to the optimizer. A site may
skip or repeat epochs, and a restarted one begins in a later epoch. So the calls are counted, saved
with the schedule, and made up for.
"""

from collections.abc import Callable, Mapping
from copy import copy
from functools import partial
from typing import Any

from gossamer.integrations.hooks import wrapped
from gossamer.program.state.optimizer import plain_part
from gossamer.program.trainer_run import TrainerRun


def finetuning_callbacks(trainer: Any) -> list[Any]:
    """Return a Trainer's callbacks of the class `BaseFinetuning`."""
    return [each for each in trainer.callbacks if hasattr(each, "unfreeze_and_add_param_group")]


class Finetuning:
    """Calls a Trainer's `finetuning_callbacks` exactly once for each epoch; see `AddsGroups`."""

    def __init__(self, part: TrainerRun, trainer: Any) -> None:
        self._part = part
        self._trainer = trainer
        self._callbacks = finetuning_callbacks(trainer)
        self._first_epoch = trainer.current_epoch if part.first_step else 0
        self._epochs = [self._first_epoch] * len(self._callbacks)  # each one's next
        self._first_values = [_values_of(callback) for callback in self._callbacks]
        self._first_groups = [len(optimizer.param_groups) for optimizer in trainer.optimizers]
        self._first_flags = {
            own: own.requires_grad for own in trainer.lightning_module.parameters()
        }
        self._restored_flags = self._first_flags
        for index, callback in enumerate(self._callbacks):
            around = partial(self._begin_epoch, index)
            part.hooks.enter_context(wrapped(callback, "on_train_epoch_start", around))

    def state(self) -> dict[str, Any]:
        """Return the callbacks' next epochs and their own numbers, such as a learning rate."""
        states = [callback.state_dict() for callback in self._callbacks]
        numbers = [{k: v for k, v in own.items() if isinstance(v, int | float)} for own in states]
        return {"epochs": list(self._epochs), "numbers": plain_part(numbers)}

    def restore(self, state: Mapping[str, Any] | None) -> None:
        """Repeat the calls of a saved `state`; None stands for the run's start."""
        epochs = state["epochs"] if state else [self._first_epoch] * len(self._callbacks)
        goes_back = any(saved < own for saved, own in zip(epochs, self._epochs, strict=False))
        if goes_back or not self._part.has_started:  # the run starts with all layers unfrozen
            self._begin_anew()
        for epoch in range(self._first_epoch, max(epochs, default=0)):
            for index, end in enumerate(epochs[: len(self._callbacks)]):
                self._call_up_to(index, min(epoch + 1, end))
        numbers = state["numbers"] if state else ()
        for callback, own in zip(self._callbacks, numbers, strict=False):
            callback.load_state_dict(callback.state_dict() | own)
        self._restored_flags = {own: own.requires_grad for own in self._first_flags}

    def after_start(self) -> None:
        """Unfreeze again what the start's `restore` has unfrozen, and the start has then frozen."""
        for parameter, is_trained in self._restored_flags.items():
            parameter.requires_grad_(is_trained)

    def _begin_epoch(self, index: int, _: Callable[..., None], trainer: Any, module: Any) -> None:
        self._call_up_to(index, trainer.current_epoch + 1)

    def _call_up_to(self, index: int, end: int) -> None:
        """Make a callback's missing calls, up to the epoch before `end`."""
        callback = self._callbacks[index]
        for epoch in range(self._epochs[index], end):
            trainer = _InEpoch(self._trainer, epoch)
            type(callback).on_train_epoch_start(callback, trainer, trainer.lightning_module)
            self._epochs[index] = epoch + 1

    def _begin_anew(self) -> None:
        self._epochs = [self._first_epoch] * len(self._callbacks)
        for callback, values in zip(self._callbacks, self._first_values, strict=True):
            vars(callback).update({name: _copy_of(value) for name, value in values.items()})
        for optimizer, count in zip(self._trainer.optimizers, self._first_groups, strict=True):
            for group in optimizer.param_groups[count:]:
                for parameter in group["params"]:
                    optimizer.state.pop(parameter, None)
            del optimizer.param_groups[count:]
        for parameter, is_trained in self._first_flags.items():
            parameter.requires_grad_(is_trained)


class _InEpoch:
    """A Trainer that tells another epoch."""

    def __init__(self, trainer: Any, epoch: int) -> None:
        self._trainer = trainer
        self.current_epoch = epoch

    def __getattr__(self, name: str) -> Any:
        return getattr(self._trainer, name)


def _values_of(callback: Any) -> dict[str, Any]:
    return {name: _copy_of(value) for name, value in vars(callback).items()}


def _copy_of(value: Any) -> Any:
    """Return a copy of nested containers, with the same layers and other objects in them."""
    if type(value) is dict:
        return {key: _copy_of(part) for key, part in value.items()}
    if type(value) is list:
        return list(map(_copy_of, value))
    return copy(value) if type(value) is set else value
