"""Writes the average of the workers' models as the trained model of a cluster run."""

from collections.abc import Sequence
from pathlib import Path

from gossamer.cluster.job import Job
from gossamer.cluster.model.averaging import VECTORS, read_average
from gossamer.cluster.model.selection import select_models
from gossamer.cluster.model.writing import save_model
from gossamer.core.files.checkpoint_folders import is_empty
from gossamer.errors import CheckpointError, ConfigError
from gossamer.notices import notify
from gossamer.training.engine import Engine


def export_averaged(run: Path, job: Job, out: Path) -> Path:
    """Average the newest models of a run's workers, and write the result as one model.

    See `select_models`. A warning names the workers that are left out.

    Args:
        run: the folder with each worker's `worker-NNN`, those of other machines copied to it.
        job: the job of the run; its task builds the model, on the CPU.
        out: a folder, new or empty; see `save_model`. `transformers` can load the models of the
            task `causal_lm` from it.

    Returns `out`. Raises `ConfigError` if there is nothing to average or `out` holds files,
    `CheckpointError` if a file is damaged or of another model, and `OSError` if `out` cannot be
    written; no incomplete files are left.
    """
    selection = select_models(run)
    check_is_new(out)
    engine = job.on_host().build_evaluator()
    write_averaged(list(selection.paths.values()), engine, out, selection.weights)
    if selection.left_out or not selection.is_final:
        lines = [selection.used_line(), *selection.left_out_lines()]
        notify("exported_model", f"{out} has the model of {'; '.join(lines)}", severity="info")
    return out


def check_is_new(out: Path) -> None:
    """Raise `ConfigError` unless `out` is an empty folder, or does not exist."""
    if out.exists() and (not out.is_dir() or not is_empty(out)):
        raise ConfigError(
            f"{out} is not an empty folder; nothing is overwritten, so name another with --out"
        )


def write_averaged(
    paths: Sequence[Path], engine: Engine, out: Path, weights: Sequence[float] | None = None
) -> None:
    """Write the average of the workers' vectors in files as the engine's model.

    Raises `CheckpointError` if a file is damaged or of another model, and as `save_model` does.
    """
    vectors, buffers = read_average(paths, weights=weights), engine.buffer_layout
    sizes = [engine.layout.numel, buffers.num_floats, buffers.num_integers]
    for name, vector, size in zip(VECTORS, vectors, sizes, strict=True):
        if vector.numel() != size:
            raise CheckpointError(
                f"{paths[0]} has {vector.numel()} {name}, and the task's model {size}"
            )
    save_model(out, engine.model, engine.state_dict(*engine.renewed(*vectors)), engine.task)
