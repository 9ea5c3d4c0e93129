"""Writes the trained models of cluster runs."""

from __future__ import annotations

from collections.abc import Callable
from inspect import signature
from pathlib import Path
from typing import Protocol, runtime_checkable

from safetensors import SafetensorError
from torch import Tensor, nn

from gossamer.checkpoint_folders import complete, written_aside
from gossamer.cluster.checkpoint import WorkerCheckpoints
from gossamer.cluster.job import Job
from gossamer.cluster.results import FINAL
from gossamer.cluster.tensor_file import read_tensors, storable, write_tensors
from gossamer.errors import CheckpointError, ConfigError
from gossamer.heartbeat import beating_while_written
from gossamer.measure.replicas import average
from gossamer.training.task import Exports

Vectors = tuple[Tensor, Tensor, Tensor]  # parameters [P], buffers [B], counters [I]
VECTORS = ("parameters", "buffers", "counters")


@runtime_checkable
class SavesPretrained(Protocol):
    """A model with Hugging Face's method for saving."""

    @property
    def save_pretrained(self) -> Callable[..., object]:
        """Return the method that writes weights and configuration to a folder."""


def worker_folder(run: Path, worker: int) -> Path:
    """Return the folder of a worker's files."""
    return run / f"worker-{worker:03d}"


def syncer_folder(run: Path, index: int) -> Path:
    """Return the folder of a syncer's files; `index` starts at 0."""
    return run / f"syncer-{index:03d}"


def read_vectors(path: Path) -> Vectors:
    """Return a worker's parameters, buffers and counters. Raises `CheckpointError`."""
    tensors = {name: t for name, t in read_tensors(path) if name in VECTORS}
    if len(tensors) < len(VECTORS):
        raise CheckpointError(f"{path} has no {', '.join(n for n in VECTORS if n not in tensors)}")
    return tensors["parameters"], tensors["buffers"], tensors["counters"]


def _newest_models(run: Path) -> list[Path]:
    """Return the files with the workers' final models, or of the newest round that all have saved.

    Raises `ConfigError` if there are none.
    """
    if files := sorted(run.glob(f"worker-*/{FINAL}")):
        return files
    folders = sorted(run.glob("worker-*"))
    whole = [set(WorkerCheckpoints(folder).numbers()) for folder in folders]
    common = set.intersection(*whole) if whole else set()
    if not common:
        raise ConfigError(
            f"{run} has no worker-NNN/{FINAL}, and no round whose checkpoint all workers have "
            f"there; copy their folders to it"
        )
    return [complete(folder)[max(common)] / WorkerCheckpoints.file for folder in folders]


def export_averaged(run: Path, job: Job, out: Path) -> Path:
    """Average the models of a run's workers, and write the result as one model.

    Before the run has finished, these are the models of the newest round that all have saved.

    Args:
        run: the folder with each worker's `worker-NNN`, those of other machines copied to it.
        job: of the run; its task builds the model.
        out: a folder, new or empty; see `save_model`. `transformers` can load the models of the
            task `causal_lm` from it.

    Returns `out`. Raises `ConfigError` if there is nothing to average or `out` holds files,
    `CheckpointError` if a file is damaged or of another model, and `OSError` if `out` cannot be
    written; no incomplete files are left.
    """
    files = _newest_models(run)
    if out.exists() and (not out.is_dir() or any(out.iterdir())):
        raise ConfigError(f"{out} is not an empty folder; nothing is overwritten")
    engine = job.build_engine()
    vectors = [read_vectors(path) for path in files]
    for path, (parameters, _, _) in zip(files, vectors, strict=True):
        if parameters.numel() != engine.layout.numel:
            raise CheckpointError(
                f"{path} has {parameters.numel()} parameters, and the task's model "
                f"{engine.layout.numel}"
            )
    save_model(out, engine.model, engine.state_dict(*average(vectors)), engine.task)
    return out


def save_model(out: Path, model: nn.Module, state: dict[str, Tensor], task: object = None) -> None:
    """Write a model to a folder of its own, which is replaced if it exists.

    A model with `save_pretrained` is written by that, and can be loaded with `from_pretrained`. Any
    other is written to `model.safetensors`, with the names of its state dict and each tied weight
    once; load it with `safetensors.torch.load_model`. Tensors of types that safetensors lacks are
    converted: complex128 to complex64, others to fp32.

    Args:
        state: the tensors to write; those in `model` may differ.
        task: of a recipe; a task with `export` writes the model itself.

    Raises `OSError` if the folder cannot be written; no incomplete files are left.
    """
    try:
        with written_aside(out) as aside, beating_while_written(aside):
            _write_model(aside, model, state, task)
    except (OSError, SafetensorError) as error:  # the library's error for a full disk
        raise OSError(f"cannot write {out}: {error}") from None


def _write_model(folder: Path, model: nn.Module, state: dict[str, Tensor], task: object) -> None:
    if isinstance(task, Exports):
        task.export(state, folder)
        return
    first = {name for name, _ in model.named_parameters()}
    tied = {name for name, _ in model.named_parameters(remove_duplicate=False)} - first
    once = {name: storable(value) for name, value in state.items() if name not in tied}
    if not isinstance(model, SavesPretrained):
        write_tensors(folder / "model.safetensors", once)
    elif _takes_state(model):
        model.save_pretrained(str(folder), state_dict=once)
    else:
        model.load_state_dict({**model.state_dict(), **state})  # it keeps what is no tensor
        model.save_pretrained(str(folder))


def _takes_state(model: SavesPretrained) -> bool:
    """Return whether `save_pretrained` accepts a state dict.

    PEFT's does, but does not name the argument. It has to be used there, because a quantised base
    model cannot load its own state dict.
    """
    named = signature(model.save_pretrained).parameters
    return "state_dict" in named or hasattr(model, "peft_config")
