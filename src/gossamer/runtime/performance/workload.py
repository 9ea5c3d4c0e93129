"""The workload of a recipe and the size of its model, in either runtime."""

from gossamer.runtime.performance.costs import ModelSize, Workload
from gossamer.training.engine import Engine
from gossamer.training.layout import ParameterLayout


def model_size(layout: ParameterLayout) -> ModelSize:
    """Return the size of a model's trained part."""
    return ModelSize(
        numel=layout.numel,
        num_bytes=layout.numel * layout.dtype.itemsize,
        is_mostly_frozen=layout.is_mostly_frozen,
    )


def recipe_workload(engine: Engine, share_done: float) -> Workload:
    """Return a recipe's workload. It names its workers, so one alone would do the work of all."""
    training = engine.training
    batches: float = training.workers
    if training.batch_sizes:
        batches = sum(training.batch_sizes) / training.batch_size
    step_examples = batches * engine.units_per_batch
    return Workload(
        unit=engine.unit,
        planned=training.tokens or max(0, engine.total_steps + engine.step_offset) * step_examples,
        step_examples=step_examples / training.workers,
        planned_per_step=0 if training.tokens else step_examples,
        share_done=share_done,
        is_shared=training.tokens is not None,
        batch_divisor=training.batch_divisor,
    )
