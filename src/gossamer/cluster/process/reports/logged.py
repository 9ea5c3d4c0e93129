"""Methods (`ctx.record`) and programs (`run.log`) log values often, but reports go out per round.

So the values are averaged by name over each round. A value on a GPU is read only at the round's
end, so logging never waits for the device.
"""

import math
import reprlib
import threading
from collections.abc import Mapping
from numbers import Real
from typing import Any

import torch
from torch import Tensor

from gossamer.core.metrics import NAME_BYTES_MAX, NAMES_MAX, is_name
from gossamer.errors import ConfigError
from gossamer.notices import notify

_NAME_RULE = f"printable text of 1 to {NAME_BYTES_MAX} bytes"


class LoggedValues:
    """A thread-safe accumulator of the mean of each logged metric over the current round.

    Non-finite values are left out.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._sums: dict[str, tuple[float, int]] = {}  # by name: (sum, count)
        self._names = set[str]()  # of all rounds
        self._not_finite = set[str]()
        self._has_dropped = False
        self._unread: dict[torch.device, list[tuple[str, Tensor]]] = {}

    def add(self, name: str, value: Tensor | float) -> None:
        """Add a value to the metric `name`.

        A non-finite value, an invalid name or too many names cause a warning instead of an error,
        as they are no reason to end a run.
        """
        with self._lock:
            if isinstance(value, Tensor):  # reading it now would wait for its device
                self._unread.setdefault(value.device, []).append((name, value))
                return
            if len(self._names) < NAMES_MAX and is_name(name):
                self._names.add(name)
            if name in self._names:
                total, count = self._sums.setdefault(name, (0.0, 0))
                if math.isfinite(value):
                    self._sums[name] = total + float(value), count + 1
                    return
        if name in self._names and name not in self._not_finite:
            self._not_finite.add(name)
            text = f"the metric {name!r} was {value}; its curve leaves out what is not finite"
            notify("metric_not_finite", text)
        elif name not in self._names and not self._has_dropped:
            self._has_dropped = True
            notify(
                "metric_dropped",
                f"the metric {reprlib.repr(name)} is not plotted, nor are further ones like it: "
                f"use at most {NAMES_MAX} names, each {_NAME_RULE}",
            )

    def take(self) -> dict[str, float | None]:
        """Return each metric's mean over the round (None without a finite value), and reset."""
        with self._lock:
            unread, self._unread = self._unread, {}
        for pairs in unread.values():  # the round's steps have ended on the device
            numbers = torch.stack([value for _, value in pairs]).tolist()
            for (name, _), number in zip(pairs, numbers, strict=True):
                self.add(name, number)
        with self._lock:
            sums, self._sums = self._sums, {}
        return {name: total / count if count else None for name, (total, count) in sums.items()}


def checked_values(values: object) -> dict[str, Tensor | float]:
    """Validate the argument of `run.log`, and return its values as floats or scalar tensors.

    Tensors on a GPU are copied there and not read. Raises `ConfigError` for an invalid argument.
    """
    if not isinstance(values, Mapping):
        raise ConfigError(
            f'run.log: got {reprlib.repr(values)}; pass numbers by name, as in {{"grad_norm": 1.5}}'
        )
    for name in values:
        if not is_name(name):
            raise ConfigError(f"run.log: got the name {reprlib.repr(name)}; use {_NAME_RULE}")
    return {name: _number(name, value) for name, value in values.items()}


def _number(name: str, value: Any) -> Tensor | float:
    # Gathering a DTensor here would hang a program that logs on one rank only.
    if not all(placement.is_replicate() for placement in getattr(value, "placements", ())):
        raise ConfigError(
            f"run.log: {name!r} is a DTensor of which this rank has only a part; call its "
            f"`full_tensor()` on all ranks, and pass that"
        )
    if hasattr(value, "shape") and hasattr(value, "item"):
        if math.prod(value.shape) != 1:
            raise ConfigError(
                f"run.log: {name!r} has the shape {tuple(value.shape)}; pass one number, such as "
                f"its mean"
            )
        if isinstance(value, Tensor) and not (value.is_cpu or value.is_meta or value.is_complex()):
            local: Tensor = value.to_local() if hasattr(value, "to_local") else value
            return local.detach().reshape(()).to(torch.float32, copy=True)
        value = value.item()
    if not isinstance(value, Real):
        raise ConfigError(
            f"run.log: {name!r} is {reprlib.repr(value)}; pass a number, or a tensor with one"
        )
    return float(value)
