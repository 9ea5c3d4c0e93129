"""What a worker needs of its host, as far as that is known before its first step."""

from pathlib import Path
from typing import NamedTuple

from gossamer.cluster.job import Work
from gossamer.decoupled.storage.update_log import MEMORY_SHARE
from gossamer.runtime.host_budget import RECORDS_BYTES, SMALL_FILES_BYTES, Needs, log_bytes
from gossamer.runtime.memory import moments_per_value, worker_state_bytes
from gossamer.training.replica import Replica
from gossamer.training.sharding import ShardedTensor


class TrainerFiles(NamedTuple):
    """The checkpoints that a Trainer saves itself.

    Args:
        most: the number on the disk at once, with the one that is being written.
        kept: the number that stay at the end.
        has_moments: they have the optimizer's state too.
        keeps_best: the run then writes the best model beside its other one.
        has_stored_best: the worker keeps the best trained weights in a file; see `StoredBest`.
        takes_turns: sites that share the folder save each checkpoint only once.
    """

    folder: Path
    most: int
    kept: int
    has_moments: bool
    keeps_best: bool = False
    has_stored_best: bool = False
    takes_turns: bool = True


class ProgramSizes(NamedTuple):
    """The bytes of a program's saved model, of its EMA, and at least of its optimizer's state."""

    model: int
    moments: int
    ema: int = 0
    trainer: TrainerFiles | None = None

    @property
    def trainer_checkpoint(self) -> int:
        """The bytes of one of the Trainer's checkpoints."""
        if self.trainer is not None and self.trainer.has_moments:
            return self.model + self.moments
        return self.model


def worker_needs(
    job: Work,
    replica: Replica,
    program: ProgramSizes | None,
    *,
    may_overlap: bool,
    defers_last: bool,
) -> Needs:
    """Return a worker's needs. Its first checkpoint then gives the true size of these.

    Args:
        program: None for a recipe.
        may_overlap, defers_last: those of its `Checkpointer`; each needs a copy in memory.
    """
    weights = replica.layout.numel * replica.layout.dtype.itemsize
    state = worker_state_bytes(replica.layout, job.method)
    writes_weights_twice = program is not None and not defers_last  # also to `final.safetensors`
    if program is None:
        program = ProgramSizes(weights, moments_per_value(job.training) * weights)
    checkpoint = weights + program.moments + program.ema + state.saved
    # The global weights of the default rule are saved in place of the parameters.
    is_anchored = job.method.starts_from_syncers(job.training.workers)
    weights_only = weights + program.ema + (0 if is_anchored else state.saved)
    result = program.model + 2 * program.ema + SMALL_FILES_BYTES
    if writes_weights_twice:
        result += weights
    own_checkpoints = 0
    final_save = program.model
    records = RECORDS_BYTES
    if program.trainer is not None:
        own_checkpoints = program.trainer.most * program.trainer_checkpoint
        if program.trainer.most > program.trainer.kept:  # which leaves that room
            final_save = 0
        if program.trainer.keeps_best:
            final_save += program.model
        if program.trainer.has_stored_best:  # the new file is written before the old one goes
            records += 2 * weights
    has_log = job.method.logs_updates(job.training.workers)
    memory = state.held + (round(MEMORY_SHARE * weights) if has_log else 0)
    # A site's ranks may be on several machines; `HostCopies` asks each of them.
    is_here = not isinstance(replica.parameters, ShardedTensor)
    is_on_host = is_here and replica.parameters.device.type == "cpu"
    makes_copy = may_overlap or defers_last
    return Needs(
        result=result,
        program=own_checkpoints,
        final_save=final_save,
        records=records,
        worker_checkpoint=checkpoint,
        worker_weights=weights_only,
        worker_log=log_bytes(weights) if has_log else 0,
        memory=memory if is_on_host else 0,
        memory_copy=checkpoint if is_here and makes_copy else 0,
    )
