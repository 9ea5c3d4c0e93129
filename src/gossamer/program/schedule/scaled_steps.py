"""Scales an optimizer's learning rates without disturbing the program's own schedule.

`gossamer.training.scaling.step_factor` has the rule. Hooks replace each group's learning rate only
during `optimizer.step()`, so schedulers, closures and checkpoints see the program's own.

For SGD the rule needs the gradient noise, which `LoopNoise` measures; see
`gossamer.training.scaling.rate_limits`.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor
from torch.cuda import is_current_stream_capturing, is_initialized
from torch.nn.utils import get_total_norm

from gossamer.program.ranks.site import Site
from gossamer.stored.programs import stored_safe_of_tables
from gossamer.training.optimizers.state import layers_of
from gossamer.training.scaling.rate_limits import (
    MEASURED_EVERY,
    GradientNoise,
    is_of_adagrad,
    is_of_sgd,
    safe_rate_in,
)
from gossamer.training.scaling.step_factor import Scaling
from gossamer.training.step_hooks import with_wrapped_closure
from gossamer.training.tensor_kinds import local_part

_NAMES_MAX = 4  # layer-wise rates give dozens of groups


class LoopNoise:
    """Pairs the gradients that optimizers get with the loss that `run.step` gets afterwards.

    Args:
        num_values: of the site's trained parameters, which its ranks may copy or shard.

    Attributes:
        noise: the same on all ranks.
    """

    noise = GradientNoise()

    def __init__(self, optimizers: Sequence[Any], site: Site, num_values: int) -> None:
        self._optimizers = optimizers
        self._site = site
        self._num_values = num_values
        self._num_steps = 0
        self._norms: dict[int, Tensor] = {}  # by the optimizer's id, until they are read

    @property
    def _is_due(self) -> bool:
        return self._num_steps % MEASURED_EVERY == 0

    @torch.no_grad()
    def see_gradients(self, optimizer: Any) -> None:
        """Note the norm of the gradients with which an optimizer is about to step."""
        if not self._is_due or _knows_norm(optimizer):
            return
        gradients = [
            _values_of(parameter.grad)
            for group in filter(is_of_sgd, optimizer.param_groups)
            for parameter in group["params"]
            if parameter.grad is not None
        ]
        norm = get_total_norm(gradients)
        scale = getattr(optimizer, "grad_scale", None)  # a fused step undoes a `GradScaler`'s
        self._norms[id(optimizer)] = norm if scale is None else norm / scale

    def stepped(self, loss: Tensor | float | None) -> None:
        """Count a step of the run, and measure it if that is due; called on all ranks."""
        is_due = self._is_due
        self._num_steps += 1
        if not is_due:
            return
        groups = [group for optimizer in self._optimizers for group in optimizer.param_groups]
        if not any(map(is_of_sgd, groups)):
            return
        squared_norm = sum(float(norm) ** 2 for norm in self._norms.values())
        self._norms.clear()
        parameters = (parameter for group in groups for parameter in group["params"])
        num_held = sum(local_part(held).numel() for held in parameters if held.requires_grad)
        if isinstance(loss, Tensor):
            loss = float(loss.detach())
        of_rank = [math.nan if loss is None else loss, squared_norm, num_held]
        loss_sum, square_sum, held_sum = self._site.sum(of_rank)
        num_copies = max(1.0, held_sum / self._num_values)
        of_site = square_sum / num_copies
        for optimizer in filter(_knows_norm, self._optimizers):
            of_site += optimizer.site_gradient_norm() ** 2
        if of_site:  # otherwise the step was skipped, or its gradients are hidden
            self.noise = self.noise.after(loss_sum / self._site.size, of_site)


def _knows_norm(optimizer: object) -> bool:
    """Return whether an optimizer shows no gradients, but their norm, as DeepSpeed's does."""
    return hasattr(optimizer, "site_gradient_norm")


def _values_of(gradient: Tensor) -> Tensor:
    return gradient.coalesce().values() if gradient.is_sparse else local_part(gradient)


@dataclass
class _Group:
    """A parameter group's learning rates: declared peak, highest so far, and the latest step's."""

    peak: float
    is_scheduled: bool  # a scheduler is on its way to `peak`; otherwise only used rates count
    highest: Any = 0.0
    unscaled: Any = None
    used: Any = None
    safe: float = 0.0

    def restore(self, group: dict[str, Any]) -> None:
        """Give the parameter group its unscaled learning rate, if it has the scaled one."""
        if self.unscaled is not None and group["lr"] is self.used:
            group["lr"] = self.unscaled

    def factor(self, scaling: Scaling) -> float:
        """Return the latest step's scaled learning rate divided by the unscaled one.

        A learning rate in a tensor is not read; the result is then its upper bound.
        """
        if isinstance(self.unscaled, Tensor):
            return scaling.factor_max
        return float(self.used / self.unscaled) if self.unscaled else 1.0

    @property
    def known_peak(self) -> float:
        """The group's peak learning rate, as far as it is known without reading a tensor."""
        if isinstance(self.highest, Tensor):
            return self.peak
        awaited = self.peak if self.is_scheduled else 0.0
        return float(max(self.highest, awaited))


class _Limits(NamedTuple):
    """A parameter group's name, its schedule's peak `lr`, and the caps on its scaling."""

    name: str
    peak: float
    safe: float
    noise_limit: float
    is_adagrad: bool


def _rates_of(group: Mapping[str, Any]) -> _Group:
    declared = max(float(group.get(name) or 0) for name in ("initial_lr", "max_lr"))
    return _Group(max(declared, float(group.get("lr") or 0)), is_scheduled=declared > 0)


class ScaledSteps:
    """Optimizer hooks that scale each group's learning rate for the duration of a step.

    Attributes:
        scaling: that of the next step.
        safe: the learning rate up to which Adam's may be raised; see `safe_rate`.
        safe_of_tables: the cap for SparseAdam, and for a model that trains only embeddings.
        has_stepped: the hooks have run in at least one step.
        meter: of the gradient noise, after `measure_noise`.
    """

    scaling = Scaling()
    safe = 0.0
    safe_of_tables = 0.0
    has_stepped = False
    meter: LoopNoise | None = None

    def __init__(self, optimizers: Sequence[Any]) -> None:
        layers = {id(layer): layer for optimizer in optimizers for layer in layers_of(optimizer)}
        hookable = [
            layer for layer in layers.values() if "_optimizer_step_pre_hooks" in vars(layer)
        ]
        # Wrappers share their groups with the optimizer that does the step.
        self._optimizers = [layer for layer in hookable if len(layers_of(layer)) == 1]
        self._groups = [
            list(map(_rates_of, optimizer.param_groups)) for optimizer in self._optimizers
        ]
        self._hooks: list[Any] = []

    def measure_noise(self, site: Site, num_values: int) -> None:
        """Lower SGD's learning rate only to its noise limit; see `LoopNoise`."""
        self.meter = LoopNoise(self._optimizers, site, num_values)

    def _noise_limit(self, group: Mapping[str, Any]) -> float:
        return 0.0 if self.meter is None else self.meter.noise.limit(group)

    def _is_adagrad(self, group: Mapping[str, Any]) -> bool:
        return self.meter is not None and is_of_adagrad(group)

    def _show_gradients(self, index: int) -> None:
        if self.meter is not None:
            self.meter.see_gradients(self._optimizers[index])

    def begin(self) -> None:
        """Register the hooks innermost, so that existing hooks see the unscaled learning rates."""
        for index, optimizer in enumerate(self._optimizers):
            has_tensors = all(isinstance(g.get("lr"), Tensor) for g in optimizer.param_groups)
            before = _hook(partial(self._before_step, index), has_tensors=has_tensors)
            after = _hook(partial(self._restore, index), has_tensors=has_tensors)
            self._hooks.append(optimizer.register_step_pre_hook(before))
            self._hooks.append(optimizer.register_step_post_hook(after))
            optimizer._optimizer_step_post_hooks.move_to_end(self._hooks[-1].id, last=False)

    def close(self) -> None:
        """Remove the hooks, and restore any learning rates that a failed step has left scaled."""
        for hook in self._hooks:
            hook.remove()
        for index in range(len(self._optimizers)):
            self._restore(index)

    @property
    def factor(self) -> float:
        """The largest factor by which the latest step scaled a learning rate.

        For a learning rate in a tensor, its upper bound counts.
        """
        return max((group.factor(self.scaling) for group in self._used_groups()), default=1.0)

    @property
    def outer_gain_max(self) -> float:
        """The most by which the outer step may amplify the inner steps, given their scaling.

        It is the lowest of the parameter groups' limits in the latest step.
        """
        scaling = self.scaling
        limits = (
            scaling.outer_gain_max(group.factor(scaling), peak=group.known_peak, safe=group.safe)
            for group in self._used_groups()
        )
        return min(limits, default=math.inf)

    def _used_groups(self) -> list[_Group]:
        """Return the parameter groups, except those whose learning rate has only ever been 0."""
        return [group for groups in self._groups for group in groups if group.known_peak]

    def _limits(self) -> list[_Limits]:
        return [
            _Limits(
                self._group_name(index, number),
                rates.peak,
                self._safe_for(index, group),
                self._noise_limit(group),
                self._is_adagrad(group),
            )
            for index in range(len(self._optimizers))
            for number, (group, rates) in enumerate(self._paired(index))
            if group.get("lr") is not None
        ]

    def _group_name(self, index: int, number: int) -> str:
        if len(self._optimizers) == 1:  # which may be a wrapper that the user does not know
            return f"parameter group {number}"
        return f"{type(self._optimizers[index]).__name__} group {number}"

    @property
    def has_effect(self) -> bool:
        """Return whether scaling would change the learning rate of any parameter group."""
        if self.scaling.always:
            return bool(self._limits())
        return any(_has_other_peak(self.scaling, group) for group in self._limits())

    def describe(self, scaling: Scaling) -> str:
        """Return a sentence for the user on what a scaling does to these optimizers.

        It gives the largest factor, and names the groups whose peak learning rate stays.
        """
        limits = self._limits()
        if not limits:
            return "no learning-rate scaling, which needs a PyTorch `optimizer=` with an `lr`"
        _, peak, safe, limit, is_adagrad = max(limits, key=_headroom)
        is_known = all(group.is_scheduled for groups in self._groups for group in groups)
        text = scaling.describe(
            peak=peak if is_known else None, safe=safe, noise_limit=limit, is_adagrad=is_adagrad
        )
        names = [
            f"{group.name} at lr={group.peak:g}"
            for group in limits
            if not _has_other_peak(scaling, group)
        ]
        if not names:
            return text
        text += f"; the peak stays as it is for {', '.join(names[:_NAMES_MAX])}"
        if len(names) > _NAMES_MAX:
            text += f" and {len(names) - _NAMES_MAX} more"
        return text

    def state(self) -> dict[str, Any]:
        """Return the state of the learning-rate scaling as JSON, for checkpoints and new workers.

        It has the caps up to which learning rates may be raised (`safe`, `safe_of_tables`). For
        each parameter group it has two unscaled learning rates: the peak that the program has
        declared, and the highest that its schedule has reached so far.
        """
        rates = [
            [[group.peak, float(group.highest)] for group in groups] for groups in self._groups
        ]
        state: dict[str, Any] = {
            "safe_rate": self.safe,
            "safe_of_tables": self.safe_of_tables,
            "rates": rates,
        }
        if self.meter is not None:
            state["noise"] = list(self.meter.noise)
        return state

    def load(self, state: Mapping[str, Any]) -> None:
        """Restore the learning-rate scaling from a result of `state`.

        If the program now declares another peak learning rate for a parameter group, the highest
        learning rate that the group had reached is multiplied by new peak / saved peak.
        """
        self.safe = state["safe_rate"]
        self.safe_of_tables = stored_safe_of_tables(state)
        if self.meter is not None:
            self.meter.noise = GradientNoise(*state.get("noise", ()))
        for groups, saved in zip(self._groups, state["rates"], strict=False):
            for group, (peak, highest) in zip(groups, saved, strict=False):
                is_same = not peak or math.isclose(peak, group.peak)
                group.highest = highest if is_same else highest * group.peak / peak

    def _safe_for(self, index: int, group: Mapping[str, Any]) -> float:
        """Return the learning rate up to which a group of optimizer `index` may be raised."""
        is_sparse = isinstance(self._optimizers[index], torch.optim.SparseAdam)
        if is_sparse or not self.safe:
            return safe_rate_in(group, self.safe_of_tables)
        return safe_rate_in(group, self.safe)

    def _paired(self, index: int) -> zip[tuple[dict[str, Any], _Group]]:
        """Pair the parameter groups of optimizer `index` with their records, adding new ones."""
        groups = self._optimizers[index].param_groups
        known = self._groups[index]
        if len(known) < len(groups):
            known += [_rates_of(added) for added in groups[len(known) :]]
        return zip(groups, known, strict=False)

    def _before_step(self, index: int, args: Any, named: dict[str, Any]) -> Any:
        has_cuda = is_initialized()  # type: ignore[no-untyped-call]  # torch leaves it untyped
        if has_cuda and is_current_stream_capturing():  # a CUDA graph would freeze the factor
            return None
        self.has_stepped = True
        self._scale(index)
        wrapped = with_wrapped_closure(args, named, partial(self._call_unscaled, index))
        if wrapped is None:
            self._show_gradients(index)
        return wrapped

    def _call_unscaled(self, index: int, closure: Callable[..., Any], *a: Any, **k: Any) -> Any:
        """Call an optimizer's closure with the unscaled learning rates, then scale them again.

        In Lightning the closure is the program's whole `training_step`.
        """
        self._restore(index)
        result = closure(*a, **k)
        self._show_gradients(index)
        self._scale(index)
        return result

    def _scale(self, index: int) -> None:
        for group, rates in self._paired(index):
            rates.restore(group)  # still scaled after a failed step, or in a base class's `step`
            unscaled = group.get("lr")
            if unscaled is None:
                continue
            is_tensor = isinstance(unscaled, Tensor)
            if is_tensor:
                rates.highest = unscaled.clamp_min(rates.highest)
            else:
                rates.highest = max(unscaled, rates.highest)
                rates.is_scheduled &= unscaled >= rates.highest  # a falling rate is past its peak
            peak = rates.peak if rates.is_scheduled else 0.0
            rates.safe = self._safe_for(index, group)
            used = self.scaling.rate(
                unscaled,
                rates.highest,
                peak=peak,
                safe=rates.safe,
                noise_limit=self._noise_limit(group),
                is_adagrad=self._is_adagrad(group),
            )
            if is_tensor and isinstance(rates.used, Tensor):  # compiled code has its address
                used = rates.used.copy_(used)
            rates.unscaled = unscaled
            rates.used = used
            group["lr"] = used

    def _restore(self, index: int, *_: object) -> None:
        for group, rates in self._paired(index):
            rates.restore(group)


def _headroom(group: _Limits) -> float:
    """Return a group's safe rate divided by its peak; 0 without a peak."""
    return group.safe / group.peak if group.peak else 0.0


def _has_other_peak(scaling: Scaling, group: _Limits) -> bool:
    """Return whether a scaling raises a group's peak learning rate, or lowers it."""
    may_fall = scaling.may_lower(safe=group.safe, noise_limit=group.noise_limit)
    return group.peak < group.safe or may_fall or group.is_adagrad


def _hook(call: Callable[..., Any], *, has_tensors: bool) -> Callable[..., Any]:
    """Wrap `call` as an optimizer step hook that `torch.compile` never traces.

    Within a compiled step it runs only if the learning rates are tensors (`has_tensors`), as each
    new float would make the step recompile.
    """

    def always(_: object, args: Any, named: Any) -> Any:
        return call(args, named)

    def unless_compiled(_: object, args: Any, named: Any) -> Any:
        return None if torch.compiler.is_compiling() else call(args, named)

    disable: Callable[..., Callable[..., Any]] = torch.compiler.disable
    return disable(always) if has_tensors else unless_compiled
