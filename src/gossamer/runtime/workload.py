"""The workload of a recipe, and the tally of a process, in either runtime."""

from gossamer.core.metrics import EFFECTIVE_STEPS, LINK_SHORTFALL
from gossamer.runtime.measure.costs import Tally, Workload
from gossamer.runtime.membership.protocol import ModelSize
from gossamer.runtime.progress import Progress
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


def tally_of(
    progress: Progress, inner_steps: int, *, alive_s: float, bytes_sent: int, transfer_s: float
) -> Tally:
    """Return the sums of a process whose examples are the samples of its finished trainings."""
    sized_merges, shortfall_sum = progress.records.get(LINK_SHORTFALL, (0, 0))
    merges, merged_steps = progress.records.get(EFFECTIVE_STEPS, (0, 0))
    return Tally(
        examples=max(0, progress.samples),
        examples_s=max(0.0, progress.train_ns / 1e9 - progress.aside_s),
        alive_s=alive_s,
        stepping_s=max(0.0, progress.useful_s() + progress.discarded_s() + progress.lost_s),
        discarded_s=progress.discarded_s(),
        own_work_s=progress.own_work_s(),
        pauses_s=progress.pauses.total_s(),
        epoch_work_s=progress.epoch_work_s() + progress.pauses.first_s(),
        bytes_sent=bytes_sent,
        transfer_s=transfer_s,
        weights_wait_s=progress.weights_wait_s(),
        first_weights_s=progress.first_weights_s,
        sized_merges=sized_merges,
        shortfall_sum=shortfall_sum,
        merges=merges,
        merged_rounds=max(0, merged_steps) / inner_steps,
    )
