"""Running statistics of batch normalisation, computed again for weights that no worker trained.

Workers gather them before the average and the outer step, so they do not fit the weights after
these. Training never reads them: they are renewed only on a copy that is evaluated or saved.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import product
from math import ceil
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.modules.batchnorm import _NormBase

from gossamer.errors import ConfigError
from gossamer.notices import notify
from gossamer.training.task import Batch, Task

NUM_BATCHES = 32  # PyTorch's running average, with its momentum of 0.1, is as noisy as one of 19
NO_DATA = (ConfigError, OSError, LookupError)  # errors of a task whose data are elsewhere
STALE = (
    "the running statistics of batch normalisation are gathered before the workers' weights are "
    "averaged, and may not fit the final model; before you use it, renew them on training data "
    "with torch.optim.swa_utils.update_bn(loader, model), using a loader that is not prepared, "
    "and save the model yourself"
)


def norm_layers(model: nn.Module) -> list[Any]:
    """Return the layers with running statistics, also those of TorchScript."""
    return [
        layer
        for layer in model.modules()
        if isinstance(layer, _NormBase)
        or (isinstance(layer, torch.jit.ScriptModule) and "Norm" in str(layer.original_name))
        if isinstance(getattr(layer, "running_mean", None), Tensor)
    ]


class NormStatistics:
    """The running statistics of a task's model, which has not been trained yet."""

    def __init__(self, model: nn.Module) -> None:
        self._initial = {layer: _statistics(layer) for layer in norm_layers(model)}

    @property
    def can_be_renewed(self) -> bool:
        """Return whether there are any, and the data have not been found missing."""
        return bool(self._initial)

    def give_up(self, error: Exception) -> None:
        """Leave the statistics as they are from now on, and tell the user."""
        self._initial = {}
        notify("stale_statistics", f"the training data cannot be read here ({error}): {STALE}")

    def batches(self, task: Task, workers: Sequence[int]) -> Iterator[Batch]:
        """Yield equally many training batches of each worker, as far as this machine has them."""
        wanted = list(product(range(ceil(NUM_BATCHES / len(workers))), workers))
        errors = []
        for step, worker in wanted:
            try:
                yield task.train_batch(worker, step)
            except NO_DATA as error:
                errors.append(error)
        if len(errors) == len(wanted):
            self.give_up(errors[0])

    def renew(self, forward: Callable[[Batch], object], batches: Iterable[Batch]) -> None:
        """Set the statistics that training has changed to their mean over batches."""
        layers = [
            layer
            for layer, initial in self._initial.items()
            if not torch.allclose(_statistics(layer), initial)  # an average of equals may round
        ]
        renew_statistics(layers, forward, batches)


def renew_statistics[B](
    layers: Sequence[Any], forward: Callable[[B], object], batches: Iterable[B]
) -> None:
    """Set the statistics of some layers to their mean over batches.

    The rest of the model stays in `eval` mode: dropout would add a variance that inference does
    not have, and other state must not advance.
    """
    # TorchScript's momentum is a constant, by which the old values fade.
    momenta = {layer: layer.momentum for layer in layers if isinstance(layer, _NormBase)}
    try:
        for count, batch in enumerate(batches if layers else (), start=1):
            for layer in layers:
                layer.training = True
            for layer in momenta:
                layer.momentum = 1 / count
            forward(batch)
    finally:
        for layer in layers:
            layer.training = False
        for layer, momentum in momenta.items():
            layer.momentum = momentum


def _statistics(layer: Any) -> Tensor:
    return torch.cat([layer.running_mean, layer.running_var])
