"""Detects an optimizer that steps in host memory, where a step may take longer than its batch."""

from typing import Any

from torch import nn
from torch.distributed.tensor import DTensor

from gossamer.program.state.zero_engines import is_engine
from gossamer.training.optimizers.state import layers_of

_OFFLOADING_OPTIMIZERS = ("CPUOffloadOptimizer", "DeepSpeedCPUAdam", "DeepSpeedCPULion")


def is_offloaded(model: Any, optimizers: Any) -> bool:
    """Return whether a program's optimizer steps in host memory, beside a model on a device."""
    if is_engine(model):
        return offloads_optimizer(model._config._param_dict)
    given = optimizers if isinstance(optimizers, list | tuple) else [optimizers]
    layers = [layer for optimizer in filter(None, given) for layer in layers_of(optimizer)]
    if any(type(layer).__name__ in _OFFLOADING_OPTIMIZERS for layer in layers):
        return True
    if model is None:
        return False
    return any(_is_offloaded_shard(parameter) for parameter in model.parameters())


def _is_offloaded_shard(parameter: nn.Parameter) -> bool:
    if not isinstance(parameter, DTensor):
        return False
    return parameter.device.type == "cpu" and parameter.device_mesh.device_type != "cpu"


def offloads_optimizer(deepspeed_config: dict[str, Any]) -> bool:
    """Return whether a configuration of DeepSpeed offloads the optimizer."""
    zero = deepspeed_config.get("zero_optimization") or {}
    device = (zero.get("offload_optimizer") or {}).get("device", "none")
    return device != "none" or bool(zero.get("cpu_offload"))
