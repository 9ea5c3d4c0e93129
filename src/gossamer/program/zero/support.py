"""Refuses, before the first step, DeepSpeed configurations whose state a site cannot access.

The tables list the supported optimizers and wrappers, and the settings of unsupported features.
"""

import json
from collections.abc import Iterator
from typing import Any

from gossamer.core.private import check_versions
from gossamer.errors import ConfigError

# The wrappers whose partitions `partitions_of` knows. Their subclasses step in other ways.
_WRAPPERS = (
    "DeepSpeedZeroOptimizer",
    "DeepSpeedZeroOptimizer_Stage3",
    "BF16_Optimizer",
    "FP16_Optimizer",
    "FP16_UnfusedOptimizer",
)
# Optimizers whose state has counters and values for each element, so it can be split anywhere.
_ELEMENTWISE = {
    "torch.optim.": ("AdamW", "Adam", "Adamax", "NAdam", "RAdam", "Adagrad", "RMSprop", "SGD"),
    "deepspeed.ops.": ("FusedAdam", "DeepSpeedCPUAdam", "FusedLion", "DeepSpeedCPULion"),
}
# By path in DeepSpeed's configuration: an unsupported feature, and the values that turn it off.
# The error message recommends the first value.
_SETTINGS: dict[str, tuple[str, tuple[object, ...]]] = {
    "zero_optimization.offload_optimizer.device": ("NVMe offload", ("cpu", "none")),
    "zero_optimization.offload_param.device": ("NVMe offload", ("cpu", "none")),
    "zero_optimization.offload_optimizer.ratio": ("partial offload", (1,)),
    "zero_optimization.offload_optimizer.super_offload": ("SuperOffload", (False,)),
    "zero_optimization.zenflow": ("ZenFlow", (None,)),
    "zero_optimization.reflow": ("Reflow", (None,)),
    "zero_optimization.zero_hpz_partition_size": ("ZeRO++", (1, 0)),
    "zero_optimization.zero_quantized_weights": ("ZeRO++", (False,)),
    "zero_optimization.zero_quantized_nontrainable_weights": ("ZeRO++", (False,)),
    "zero_optimization.zero_quantized_gradients": ("ZeRO++", (False,)),
    "bf16.bf16_master_weights_and_grads": ("master copy in 16 bits", (False,)),
    "fp16.fp16_master_weights_and_grads": ("master copy in 16 bits", (False,)),
    "tensor_parallel.autotp_size": ("tensor parallelism", (0, 1)),
    "sequence_parallel_size": ("sequence parallelism", (1,)),
    "expert_parallel.enabled": ("expert parallelism", (False,)),
    "hybrid_engine.enabled": ("hybrid engine", (False,)),
    "compile.deepcompile": ("DeepCompile", (False,)),
    "data_efficiency.enabled": ("curriculum of data", (False,)),
    "curriculum_learning.enabled": ("curriculum of data", (False,)),
    "amp.enabled": ("use of Apex AMP", (False,)),
}
_USE_ZERO_3 = "and to save memory set zero_optimization.stage to 3"


def basic_optimizer(engine: Any) -> Any:
    """Return the inner optimizer that a DeepSpeed engine steps; its wrapper may have rebuilt it."""
    wrapper = engine.optimizer
    return wrapper if wrapper is engine.basic_optimizer else wrapper.optimizer


def is_elementwise(optimizer: object) -> bool:
    """Return True if the optimizer is known to update each tensor element independently."""
    kind = type(optimizer)
    return any(
        kind.__module__.startswith(package) and kind.__name__ in names
        for package, names in _ELEMENTWISE.items()
    )


def check_engine(engine: Any) -> None:
    """Raise `ConfigError` if a DeepSpeed engine uses a version or feature that is unsupported."""
    check_versions("deepspeed")
    for feature, advice in _unsupported(engine):
        raise ConfigError(f"DeepSpeed's {feature} does not work in a site; {advice}")


def _unsupported(engine: Any) -> Iterator[tuple[str, str]]:
    """Yield each unsupported feature that a DeepSpeed engine uses, with advice on avoiding it."""
    for path, (feature, allowed) in _SETTINGS.items():
        value = engine._config._param_dict
        for key in path.split("."):
            value = (value or {}).get(key)
        if value not in (None, *allowed):
            yield feature, f"set {path} to {json.dumps(allowed[0])} in its configuration"
    if engine.pipeline_parallelism:
        yield "pipeline", f"give it the model without `PipelineModule`, {_USE_ZERO_3}"
    if engine.has_moe_layers:
        yield "layer of per-rank experts", f"build the experts as ordinary modules, {_USE_ZERO_3}"
    if max(engine.mp_world_size, engine.sequence_parallel_size) > 1:
        yield "tensor or sequence parallelism", f"set its size to 1, {_USE_ZERO_3}"
    if engine.basic_optimizer is None:
        yield "engine without an optimizer", "give `deepspeed.initialize` one"
    elif engine.optimizer is not engine.basic_optimizer:
        if (name := type(engine.optimizer).__name__) not in _WRAPPERS:
            yield name, "use plain ZeRO, of stage 0 to 3"
        elif not is_elementwise(basic := basic_optimizer(engine)):
            known = ", ".join(name for names in _ELEMENTWISE.values() for name in names)
            yield (
                f"wrapper of {type(basic).__module__}.{type(basic).__name__}",
                f"use one of these optimizers of PyTorch and DeepSpeed: {known}",
            )
