"""Keeps the user's `evaluate=` function from affecting training, and checks what it returns.

The module modes and RNG states are restored after the call. The result becomes a sum and a count
for each metric, which can be added up over ranks and sites.
"""

import math
import zlib
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, SupportsFloat

import torch
from torch import nn

from gossamer.cluster.process.timing.scratch import preserved_generators
from gossamer.core.metrics import NAMES_MAX, is_name
from gossamer.errors import ConfigError
from gossamer.notices import notify
from gossamer.program.ranks.site import named_parameters
from gossamer.runtime.measure.pooled import Sums

_Value = SupportsFloat | tuple[SupportsFloat, SupportsFloat]
Evaluate = Callable[[Any], _Value | Mapping[str, _Value]]

_RESULT = (
    "the mean loss, `(loss_sum, count)` with a whole count, or means and `(sum, count)` pairs by "
    'name, as in `{"loss": (loss_sum, count), "accuracy": 0.9}`'
)
# Refused as metric names: next to a separate count, the loss could be either a sum or a mean.
_COUNTS = ("count", "n", "num_samples", "num_examples")


def check_evaluate(evaluate: object) -> None:
    """Raise `ConfigError` unless the `evaluate=` argument of `gm.join` is callable or None."""
    if evaluate is not None and not callable(evaluate):
        raise ConfigError(
            f"evaluate: give a function that takes the model and returns {_RESULT}; got "
            f"{evaluate!r:.80}"
        )


def sums_of(returned: Any) -> Sums:
    """Convert the result of the user's `evaluate=` to a `(sum, count)` pair for each metric.

    A loss given as a mean gets the count 1, and any other mean gets the count of the loss. Raises
    `ConfigError` for a result of another form.
    """
    try:
        if not isinstance(returned, Mapping):
            return {"loss": _unnamed(returned)}
        if "loss" not in returned:
            raise ValueError('it has no "loss"')
        if len(returned) > NAMES_MAX or not all(map(is_name, returned)):
            raise ValueError(f"it may have {NAMES_MAX} names, each a short text")
        if any(name in returned for name in _COUNTS):
            raise ValueError("a count belongs in a pair with its sum")
        _, count = _pair(returned["loss"], 1.0)
        return {name: _pair(value, count) for name, value in returned.items()}
    except ValueError as error:
        given = " ".join(repr(returned).split())
        raise ConfigError(f"evaluate: it must return {_RESULT}; got {given:.80}: {error}") from None


def _unnamed(returned: Any) -> tuple[float, float]:
    """Return a bare loss or pair as `(sum, count)`; refuse what looks like `(loss, metric)`."""
    total, count = _pair(returned, 1.0)
    # A sum of weights is no whole number either, but above 100 it is no accuracy.
    is_weight = count > 100 and not math.isclose(math.log(count), total, rel_tol=1e-3)  # perplexity
    if not (count.is_integer() or is_weight) or (not count and abs(total) > 0):
        raise ValueError("its second value looks like a metric")
    return total, count


def _pair(value: Any, count_of_mean: float) -> tuple[float, float]:
    if not isinstance(value, tuple | list):
        return _number(value) * count_of_mean, count_of_mean
    if len(value) != 2 or (isinstance(value, list) and not _number(value[1]).is_integer()):
        raise ValueError("add up the values of the batches")
    total, count = map(_number, value)
    if not 0 <= count < math.inf:
        raise ValueError("a count is 0 or more")
    return total, count


def _number(value: Any) -> float:
    is_other = isinstance(value, bool | str | bytes) or "bool" in str(getattr(value, "dtype", ""))
    if not is_other:
        with suppress(TypeError, ValueError, RuntimeError, OverflowError):
            return float(value)
    raise ValueError(f"this {type(value).__name__} is not one number")


def over_ranks(rank_sums: Sums, add: Callable[[list[float]], list[float]]) -> Sums:
    """Sum each metric's `(sum, count)` over the ranks, using the all-reduce function `add`.

    Metrics with a total count of 0 are dropped. If the ranks name different metrics, only the loss
    is kept.
    """
    # A rank without examples may have computed 0 / 0, and its NaN must not enter the sum.
    rank_sums = {name: pair if pair[1] else (0.0, 0.0) for name, pair in rank_sums.items()}
    names = sorted(rank_sums.keys() - {"loss"})
    checksum = zlib.crc32(repr(names).encode()) & 0xFFFF
    *loss, ranks, checksums, squares = add(
        [*rank_sums.get("loss", (0.0, 0.0)), 1, checksum, checksum**2]
    )
    if not math.isclose(ranks * squares, checksums**2, rel_tol=1e-13):  # the checksums differ
        text = "the ranks of this site name different held-out metrics, so only the loss is kept"
        notify("metric_dropped", text)
        names = []
    added = add([value for name in names for value in rank_sums[name]]) if names else []
    sums = {"loss": loss} | {name: added[2 * i : 2 * i + 2] for i, name in enumerate(names)}
    return {name: pair for name, pair in sums.items() if pair[1]}


@contextmanager
def evaluation_mode(model: nn.Module) -> Iterator[None]:
    """Put a model in `eval` mode without gradients, and restore each module's mode afterwards."""
    modes = [(module, module.training) for module in model.modules()]
    model.eval()
    try:
        with torch.no_grad():
            yield
    finally:
        for module, is_training in modes:  # frozen normalisation layers may stay in `eval`
            module.training = is_training


@contextmanager
def leaving_no_trace(model: nn.Module) -> Iterator[None]:
    """Keep forward passes within this context from affecting later training.

    On exit the global RNG states are restored, and the copies of weights that autocast and FSDP
    have made are dropped.
    """
    with preserved_generators(*(parameter.device for parameter in model.parameters())):
        torch.clear_autocast_cache()
        yield
    torch.clear_autocast_cache()
    named_parameters(model)  # called for its side effect: FSDP modules reshard
