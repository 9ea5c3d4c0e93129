"""Lets sites with and without DeepSpeed exchange and checkpoint the same optimizer state.

DeepSpeed keeps moments in flat, partitioned tensors. `ZeroOptimizer` presents them by parameter.
DeepSpeed's own learning-rate schedulers are wrapped, so that their state has the form of PyTorch's.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from gossamer.errors import ConfigError
from gossamer.program.ranks.commands import Form
from gossamer.program.ranks.site import Site
from gossamer.program.schedule.scheduler_kinds import LAST_BATCH, count_of, schedulers_in
from gossamer.program.state.optimizer import KeepsSchedule, UserOptimizer, UserSchedule
from gossamer.program.zero.partitions import Partition
from gossamer.program.zero.support import basic_optimizer, is_elementwise
from gossamer.training.optimizers.state import OWN, Entries
from gossamer.training.optimizers.weight_points import is_pytorchs

_ENGINE = "engine:"  # key prefix of the engine's counters, which sites without DeepSpeed ignore
_OF_ENGINE = ("global_steps", "global_samples", "skipped_steps")
_OF_SCALER = ("cur_scale", "cur_iter", "last_overflow_iter", "cur_hysteresis")
_COUNTERS = {"step": 0, "mu_product": 1}  # scalars per flat tensor, with their initial values


class _WholeState:
    """Gives a DeepSpeed scheduler a PyTorch-style `state_dict`: its settings and `last_epoch`.

    A site without DeepSpeed can read that state too.
    """

    def __init__(self, scheduler: Any) -> None:
        self.scheduler = scheduler
        # Learning-rate scaling needs the peaks, but the groups already have the warm-up's values.
        peaks = getattr(scheduler, "max_lrs", getattr(scheduler, "org_lrs", ()))
        for group, peak in zip(scheduler.optimizer.param_groups, peaks, strict=False):
            group["initial_lr"] = peak

    def state_dict(self) -> dict[str, Any]:
        return {**vars(self.scheduler), "last_epoch": count_of(self.scheduler)}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        state = dict(state_dict)
        state[LAST_BATCH] = state.pop("last_epoch") - 1
        vars(self.scheduler).update(state)


class ZeroSchedule(UserSchedule):
    """Saves and restores a DeepSpeed engine's learning-rate schedulers, DeepSpeed's or others."""

    def __init__(self, schedulers: Sequence[KeepsSchedule], optimizer: UserOptimizer) -> None:
        inner = schedulers_in(schedulers)
        super().__init__(
            [_WholeState(s) if hasattr(s, LAST_BATCH) else s for s in inner], optimizer
        )


class _WholeStep(torch.optim.Optimizer):
    """Wraps the `step` of DeepSpeed's optimizer wrapper, so that PyTorch's step hooks run on it.

    The inner optimizer's hooks will not do: they are called once for each parameter group, with the
    other groups hidden.
    """

    def __init__(self, wrapper: Any, clip_norm: float) -> None:
        super().__init__([{"params": []}], {})
        self._wrapper = wrapper
        self._clip_norm = clip_norm or math.inf
        self._step = wrapper.step
        wrapper.step = self.step

    def step(self, closure: Any = None) -> Any:
        return self._step() if closure is None else self._step(closure)

    def site_gradient_norm(self) -> float:
        """Return the norm of the last step's clipped gradient on all ranks; 0 if it is unknown."""
        norm = float(self._wrapper._global_grad_norm or 0)
        return min(norm, self._clip_norm) if math.isfinite(norm) else 0.0


class ZeroOptimizer(UserOptimizer):
    """Reads and writes the optimizer state of a DeepSpeed engine by parameter name.

    The moments of DeepSpeed's flat tensors are split by parameter. The state also includes the
    engine's step counters and loss scale.
    """

    def __init__(self, engine: Any, partitions: Mapping[str, Partition], *, site: Site) -> None:
        self._engine = engine
        self._basic = basic_optimizer(engine)
        super().__init__(self._basic, model=engine.module, site=site)
        # Other optimizers occur only in stage 0 with fp32, and step the parameters themselves.
        self._partitions = partitions if is_elementwise(self._basic) else {}
        if self._partitions:
            self._points = []
        self.steps_on_overflow = engine.optimizer is not self._basic
        scaler = getattr(engine.optimizer, "torch_autocast_gradscaler", None)
        self._autocast_scaler = scaler or engine.torch_autocast_z0_gradscaler
        self._first_numbers = self._numbers()

    def has_trained(self) -> bool:
        return bool(self._engine.global_steps)  # in stage 0 a wrapper begins with an empty step

    def schedule_of(self, schedulers: Sequence[KeepsSchedule]) -> UserSchedule:
        return ZeroSchedule(schedulers, self)

    def stepping(self) -> Sequence[torch.optim.Optimizer]:
        wrapper = self._engine.optimizer
        if wrapper is self._basic:
            return self.optimizers
        whole = getattr(wrapper.step, "__self__", None)
        if not isinstance(whole, _WholeStep):
            whole = _WholeStep(wrapper, self._engine.gradient_clipping())
        whole.param_groups = self._basic.param_groups
        return [whole]

    def _trained(self) -> list[dict[str, Tensor]]:
        named = self._named()
        if not self._partitions:
            return super()._trained()
        return [{name: named[name] for name in self._partitions}]

    def _holders(self) -> dict[str, Any]:
        """Map the names of DeepSpeed's counters and loss-scale values to the objects with them."""
        wrapper = self._engine.optimizer
        holders = dict.fromkeys(_OF_ENGINE, self._engine)
        # In stage 0, older releases keep the loss scale in the wrapper, and have no hysteresis.
        scaler = getattr(wrapper, "loss_scaler", getattr(wrapper, "loss_scale_config", wrapper))
        is_dynamic = getattr(scaler, "last_overflow_iter", None) is not None
        return holders | {key: scaler for key in _OF_SCALER if is_dynamic and hasattr(scaler, key)}

    def _numbers(self) -> dict[str, float]:
        numbers = {key: getattr(holder, key) for key, holder in self._holders().items()}
        if self._autocast_scaler:
            numbers |= self._autocast_scaler.state_dict()
        return numbers

    def _values(self) -> Iterator[tuple[str, str, Any]]:
        kind = type(self._basic).__name__
        states = self._basic.state
        for key, number in self._numbers().items():
            yield kind, f"{OWN}.{_ENGINE}{key}", number
        if not self._partitions:
            yield from super()._values()
            return
        # DeepSpeed's optimizers count in an `int`, the fused ones only for a group's last tensor.
        counts = (state.get("step") for state in states.values())
        steps = max((count for count in counts if isinstance(count, int)), default=0)
        for name, partition in self._partitions.items():
            for key, value in states.get(partition.flat, {}).items():
                if key in _COUNTERS:
                    count = value if isinstance(value, Tensor) else float(steps)
                    yield kind, f"{name}.{key}", torch.asarray(count, device="cpu", copy=True)
                elif value is not None:
                    yield kind, f"{name}.{key}", partition.view(value)

    def _receive(self, shares: Iterator[tuple[Form, Tensor]], *, copy: bool) -> dict[str, Tensor]:
        """Load received optimizer moments into DeepSpeed's partitions; return the other tensors."""
        if not self._partitions:
            return super()._receive(shares, copy=copy)
        # Reset first, as the sender has no state for unused parameters; in place, as DeepSpeed
        # keeps views.
        initial = _COUNTERS | {"sum": self._basic.defaults.get("initial_accumulator_value", 0)}
        for state in self._basic.state.values():
            for key, value in state.items():
                if isinstance(value, Tensor):
                    state[key] = value.fill_(initial.get(key, 0))
                elif value:
                    state[key] = 0
        others = {}
        for (name, shape, _), share in shares:
            parameter, _, key = name.rpartition(".")
            partition = self._partitions.get(parameter)
            if partition is None or key in _COUNTERS or not key.isidentifier():
                others[name] = self._site.hold(share, torch.Size(shape), None)
                continue
            if tuple(shape) != partition.shape:
                raise ConfigError(
                    f"the state to restore has {key!r}, which {type(self._basic).__name__} does "
                    f"not keep; use one optimizer on all workers"
                )
            state = self._basic.state[partition.flat]
            if state.get(key) is None:  # before the first step
                state[key] = torch.zeros_like(partition.flat.data)
            self._site.write(partition.view(state[key]), share)
        return others

    def _load(self, states: Sequence[Entries]) -> None:
        (given,) = states
        engine = self._engine
        saved = given.get(OWN, {})
        numbers = dict(self._first_numbers)
        if steps := max((int(state.get("step", 0)) for state in given.values()), default=0):
            numbers |= {"global_steps": steps, "global_samples": steps * engine.train_batch_size()}
        numbers = {key: saved.get(_ENGINE + key, number) for key, number in numbers.items()}
        for key, holder in self._holders().items():
            setattr(holder, key, numbers[key])
        if self._autocast_scaler:
            self._autocast_scaler.load_state_dict(numbers)
        accumulate = engine.gradient_accumulation_steps()  # may have changed since the save
        engine.micro_steps = engine.global_steps * accumulate + engine.micro_steps % accumulate
        if not self._partitions:
            super()._load(states)
            return
        named_states = [
            (name, given.get(weight, {})) for name, weight in self._trained()[0].items()
        ]
        # Of the parameters in a flat tensor, the one with the most steps counts.
        for name, entries in sorted(named_states, key=lambda pair: float(pair[1].get("step", 0))):
            flat = self._partitions[name].flat
            for key in _COUNTERS.keys() & entries:
                self._basic.state[flat][key] = self._counter(float(entries[key]), flat)

    def _counter(self, count: float, flat: Tensor) -> Tensor | int:
        if not is_pytorchs(self._basic):
            return int(count)
        is_on_device = any(g.get("fused") or g.get("capturable") for g in self._basic.param_groups)
        return torch.tensor(
            count, dtype=torch.float32, device=flat.device if is_on_device else "cpu"
        )
