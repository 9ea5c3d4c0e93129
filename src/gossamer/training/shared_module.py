"""Checks that a task's model can serve many replicas, whose state is their flat vectors alone."""

from collections.abc import Mapping

from torch import nn

from gossamer.errors import ConfigError
from gossamer.notices import notify
from gossamer.training.buffers import BufferLayout
from gossamer.training.layout import ParameterLayout, part_of, plain_name
from gossamer.training.tensor_kinds import overlapping, unusual_kind
from gossamer.training.watch import StateWatch, trainable_averages

_LOOK_EVERY = 64  # batches; before that at each power of two


def check_viewable(model: nn.Module, layout: ParameterLayout) -> None:
    """Raise `ConfigError` for a trained parameter that cannot become a view of a flat vector."""
    named = dict(model.named_parameters()) | dict(model.named_buffers())
    for name in layout.names:
        if kind := unusual_kind(named[name]):
            raise ConfigError(
                f"parameter {name!r} is {kind}, and a task's model trains ordinary tensors only; "
                f"freeze it, or train the model in a loop of your own, with `gm.join`"
            )
    for one, other in overlapping(named):
        if one in layout.names or other in layout.names:
            raise ConfigError(
                f"{one!r} and {other!r} share memory, and would be trained apart: to tie them, "
                f"use one Parameter in both places, and transpose or slice it in `forward`"
            )


class SharedModuleCheck:
    """Finds state that training changes, and that would pass from one replica to the next."""

    def __init__(self, model: nn.Module, layout: ParameterLayout, buffers: BufferLayout) -> None:
        self._model = model
        self._trained = {name: part_of(model, name) for name in layout.names}
        exchanged = [*map(plain_name, layout.names), *buffers.names]
        self._watch = StateWatch(model, exchanged, all_may_be_caches=True)
        self._num_batches = 0
        self._has_warned = False
        for name in trainable_averages(model):
            raise ConfigError(
                f"{name!r} is an AveragedModel with trainable parameters, which an outer optimizer "
                f"would move away from the average: keep the average in buffers, or train the "
                f"model in a loop of your own, with `gm.join`"
            )

    def after_batch(self) -> None:
        """Count a batch, and at times look at the model. Raises `ConfigError`."""
        self._num_batches += 1
        is_power_of_two = self._num_batches.bit_count() == 1
        if not is_power_of_two and self._num_batches % _LOOK_EVERY:
            return
        self._check_trained(dict(self._model.named_parameters()))
        for each in self._watch.changes():
            if each.kind in ("frozen parameter", "buffer"):
                raise ConfigError(
                    f"training changes the model's {each}, which workers neither average nor save: "
                    f"make it a dense buffer (`register_buffer`) that begins with finite values "
                    f"(if the first batch sets them, run one through the model in `build`), "
                    f"or train the model in a loop of your own, with `gm.join`"
                )
            if not self._has_warned:
                self._has_warned = True
                notify(
                    "state_not_kept",
                    f"training changes the model's {each}, which is neither averaged nor saved, "
                    f"and which simulated workers share. Unless it is a cache, keep its values in"
                    f" a persistent buffer",
                )

    def _check_trained(self, now: Mapping[str, nn.Parameter]) -> None:
        for name, parameter in self._trained.items():
            if now.get(name) is not parameter:
                raise ConfigError(
                    f"the model has replaced its parameter {name!r}, and the new one would not be "
                    f"trained: write to the old one, with `.data.copy_(...)`"
                )
        for name, parameter in now.items():
            if parameter.requires_grad and name not in self._trained:
                raise ConfigError(
                    f"parameter {name!r} was frozen or missing when the model was built, and would "
                    f"not be trained: build it trainable, and freeze it in `loss` until it is due"
                )
