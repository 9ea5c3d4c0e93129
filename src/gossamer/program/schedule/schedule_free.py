"""The evaluation weights of Schedule-Free optimizers.

Such an optimizer replaces a schedule's decay by an average of its steps. The model holds that
average only after `optimizer.eval()`.
"""

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any

from torch import Tensor, nn

from gossamer.program.state.projection_trace import shard_of
from gossamer.training.optimizer_state import layers_of


def schedule_free_in(given: object, model: nn.Module) -> list[Any]:
    """Return the Schedule-Free optimizers in an `optimizer=` whose `eval()` changes the model.

    One that a wrapper has given a shard or a copy of the weights is left out.
    """
    of_model = set(model.parameters())
    found = []
    for outer in given if isinstance(given, Sequence) else [given]:
        for layer in layers_of(outer) if hasattr(outer, "param_groups") else ():
            if _is_training(layer) is not None and _trained(layer) == _trained(outer) <= of_model:
                found.append(layer)
                break
    return found


@contextmanager
def evaluation_weights(optimizers: Sequence[Any]) -> Iterator[None]:
    """Return a context in which the parameters have these optimizers' evaluation weights."""
    with ExitStack() as restore:
        for optimizer in filter(_is_training, optimizers):
            for parameter in _trained(optimizer):  # `train()` rounds, and sites have equal bits
                values = shard_of(parameter).data
                restore.callback(values.copy_, values.to("cpu", copy=True))
            optimizer.eval()
            restore.callback(optimizer.train)
        yield


def _is_training(optimizer: Any) -> bool | None:
    """Return a Schedule-Free optimizer's mode; None for any other optimizer."""
    if not callable(getattr(optimizer, "eval", None)):
        return None
    places = (vars(optimizer), *optimizer.param_groups[:1])
    return next((bool(place["train_mode"]) for place in places if "train_mode" in place), None)


def _trained(optimizer: Any) -> set[Tensor]:
    return {parameter for group in optimizer.param_groups for parameter in group["params"]}
