"""The step factor (`gossamer.training.step_factor`) in a program's optimizers.

Hooks replace each group's rate for the length of the optimizer's step. Schedulers, closures and
checkpoints see the program's own.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.cuda import is_current_stream_capturing, is_initialized

from gossamer.training.optimizer_state import layers_of
from gossamer.training.step_factor import describe_factor, scaled_rate


@dataclass
class _Group:
    """A group's rates: the declared peak, the highest so far, and those of the newest step."""

    peak: float
    is_scheduled: bool  # a scheduler is on its way to `peak`; otherwise only used rates count
    highest: Any = 0.0
    unscaled: Any = None
    used: Any = None


def _rates_of(group: Mapping[str, Any]) -> _Group:
    declared = max(float(group.get(name) or 0) for name in ("initial_lr", "max_lr"))
    return _Group(max(declared, float(group.get("lr") or 0)), is_scheduled=declared > 0)


class ScaledSteps:
    """The hooks on all of a program's optimizers, on one rank.

    Attributes:
        cut, safe, always: see `scaled_rate`.
        has_stepped: a step has passed the hooks.
    """

    cut = 1.0
    safe = 0.0
    always = False
    has_stepped = False

    def __init__(self, optimizers: Sequence[Any]) -> None:
        layers = {id(layer): layer for optimizer in optimizers for layer in layers_of(optimizer)}
        hookable = [
            layer for layer in layers.values() if "_optimizer_step_pre_hooks" in vars(layer)
        ]
        # Wrappers share their groups with the optimizer that does the step.
        self._optimizers = [layer for layer in hookable if len(layers_of(layer)) == 1]
        self._groups = [list(map(_rates_of, each.param_groups)) for each in self._optimizers]
        self._hooks: list[Any] = []

    def begin(self) -> None:
        """Add the hooks, within those that the optimizers have."""
        for index, optimizer in enumerate(self._optimizers):
            has_tensors = all(isinstance(g.get("lr"), Tensor) for g in optimizer.param_groups)
            before = _hook(partial(self._before_step, index), has_tensors=has_tensors)
            after = _hook(partial(self._restore, index), has_tensors=has_tensors)
            self._hooks.append(optimizer.register_step_pre_hook(before))
            self._hooks.append(optimizer.register_step_post_hook(after))
            optimizer._optimizer_step_post_hooks.move_to_end(self._hooks[-1].id, last=False)

    def close(self) -> None:
        """Remove the hooks, and the rates that a failed step has left."""
        for hook in self._hooks:
            hook.remove()
        for index in range(len(self._optimizers)):
            self._restore(index)

    @property
    def factor(self) -> float:
        """The largest factor in the newest step; for a rate in a tensor, the most it can be."""
        groups = (group for groups in self._groups for group in groups)
        factors = (
            self.cut
            if isinstance(group.unscaled, Tensor)
            else group.unscaled and group.used / group.unscaled
            for group in groups
        )
        return float(max([1.0, *filter(None, factors)]))

    def _limits(self) -> list[tuple[float, float]]:
        """Return the peak and the safe rate of each group that has a rate."""
        pairs = (pair for index in range(len(self._optimizers)) for pair in self._paired(index))
        return [(rates.peak, self._safe_for(g)) for g, rates in pairs if g.get("lr") is not None]

    @property
    def has_effect(self) -> bool:
        """Return whether a cut gives any group a factor."""
        return any(self.always or peak < safe for peak, safe in self._limits())

    def describe(self, cut: float) -> str:
        """Return the factor in words, for the group with the most headroom."""
        if not (limits := self._limits()):
            return "no step factor, as the run has no `optimizer=` of PyTorch with a learning rate"
        peak, safe = max(limits, key=lambda limit: limit[0] and limit[1] / limit[0])
        return describe_factor(cut=cut, peak=peak, safe=safe, always=self.always)

    def state(self) -> dict[str, Any]:
        """Return what checkpoints and joiners get, as JSON."""
        rates = [
            [[group.peak, float(group.highest)] for group in groups] for groups in self._groups
        ]
        return {"safe_rate": self.safe, "rates": rates}

    def load(self, state: Mapping[str, Any]) -> None:
        """Load a `state`; the program may have another peak rate by now."""
        self.safe = state["safe_rate"]
        for groups, saved in zip(self._groups, state["rates"], strict=False):
            for group, (peak, highest) in zip(groups, saved, strict=False):
                is_same = not peak or math.isclose(peak, group.peak)
                group.highest = highest if is_same else highest * group.peak / peak

    def _safe_for(self, group: Mapping[str, Any]) -> float:
        return self.safe if "betas" in group and "eps" in group else 0.0

    def _paired(self, index: int) -> zip[tuple[dict[str, Any], _Group]]:
        groups, known = self._optimizers[index].param_groups, self._groups[index]
        known += [_rates_of(added) for added in groups[len(known) :]]
        return zip(groups, known, strict=False)

    def _before_step(self, index: int, args: Any, named: dict[str, Any]) -> Any:
        has_cuda = is_initialized()  # type: ignore[no-untyped-call]  # torch leaves it untyped
        if has_cuda and is_current_stream_capturing():  # a graph would fix the factor
            return None
        self.has_stepped = True
        self._scale(index)
        if callable(closure := named.get("closure")):
            return args, named | {"closure": partial(self._call_unscaled, index, closure)}
        if len(args) == 2 and callable(args[1]):
            return (args[0], partial(self._call_unscaled, index, args[1])), named
        return None

    def _call_unscaled(self, index: int, closure: Callable[..., Any], *a: Any, **k: Any) -> Any:
        """Call a closure, which in Lightning is the program's whole `training_step`."""
        self._restore(index)
        result = closure(*a, **k)
        self._scale(index)
        return result

    def _scale(self, index: int) -> None:
        self._restore(index)  # after a failed step, or in that of a base class
        for group, rates in self._paired(index):
            if (unscaled := group.get("lr")) is None:
                continue
            is_tensor = isinstance(unscaled, Tensor)
            rates.highest = (
                unscaled.clamp_min(rates.highest) if is_tensor else max(unscaled, rates.highest)
            )
            rates.is_scheduled &= is_tensor or unscaled >= rates.highest
            peak, safe = rates.peak if rates.is_scheduled else 0.0, self._safe_for(group)
            used = scaled_rate(
                unscaled, rates.highest, cut=self.cut, peak=peak, safe=safe, always=self.always
            )
            if is_tensor and isinstance(rates.used, Tensor):  # compiled code has its address
                used = rates.used.copy_(used)
            rates.unscaled, rates.used, group["lr"] = unscaled, used, used

    def _restore(self, index: int, *_: object) -> None:
        for group, rates in self._paired(index):
            if rates.unscaled is not None and group["lr"] is rates.used:
                group["lr"] = rates.unscaled


def _hook(call: Callable[..., Any], *, has_tensors: bool) -> Callable[..., Any]:
    """Return a hook that is never compiled; a new rate that is no tensor would compile a step."""

    def always(_: object, args: Any, named: Any) -> Any:
        return call(args, named)

    def unless_compiled(_: object, args: Any, named: Any) -> Any:
        return None if torch.compiler.is_compiling() else call(args, named)

    disable: Callable[..., Callable[..., Any]] = torch.compiler.disable
    return disable(always) if has_tensors else unless_compiled
