"""Writes the trained models of cluster runs."""

import json
import math
import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from itertools import groupby
from pathlib import Path
from typing import Protocol, runtime_checkable

import torch
from safetensors import SafetensorError
from torch import Tensor, nn

from gossamer.cluster.adapters import is_instance, save_adapters, saves_adapters, without_base
from gossamer.cluster.job import Job
from gossamer.cluster.storage.checkpoint import EVALUATES_ANCHOR, SHARED_MODEL
from gossamer.cluster.storage.results import read_summary
from gossamer.cluster.storage.selection import read_label, select_models
from gossamer.cluster.storage.tensor_file import storable, write_tensors
from gossamer.comm.mixing.anchored_average import (
    ANCHOR,
    RECORD,
    FinalWeights,
    MergeRecord,
    sample_slices,
)
from gossamer.comm.mixing.merge import mean_of, weighted_average
from gossamer.core.files.checkpoint_folders import is_empty, written_atomically
from gossamer.core.files.run_files import EMA_STEPS, EMA_WEIGHTS, OUTSIDE_MODEL
from gossamer.core.files.run_files import syncer_folder as syncer_folder  # noqa: PLC0414
from gossamer.core.files.run_files import worker_folder as worker_folder  # noqa: PLC0414
from gossamer.core.files.stored_tensors import StoredTensors, read_values
from gossamer.core.introspection import implements, signature_of
from gossamer.core.process.heartbeat import beating_while_written
from gossamer.errors import CheckpointError, ConfigError
from gossamer.notices import notify
from gossamer.printing import without_transformers_bars
from gossamer.tasks.models.portable import make_portable
from gossamer.training.engine import Engine
from gossamer.training.layout import plain_name
from gossamer.training.sharding import ShardedTensor, gathered
from gossamer.training.task import Exports
from gossamer.training.trial_export import failure_of, small_state

Vectors = tuple[Tensor, Tensor, Tensor]  # parameters [P], buffers [B], counters [I]
VECTORS = ("parameters", "buffers", "counters")
_ALL = slice(None)
_FILES = 16  # of a site's model; rank 0 holds the weights of one at a time
_FILE_BYTES_MIN, _FILE_BYTES_MAX = 16 << 20, 2 << 30


@runtime_checkable
class SavesPretrained(Protocol):
    """A model with Hugging Face's method for saving."""

    @property
    def save_pretrained(self) -> Callable[..., object]:
        """Return the method that writes weights and configuration to a folder."""


def read_vectors(path: Path, part: slice = _ALL, *, shared: bool = False) -> Vectors:
    """Return a worker's parameters, or a `part` of them, its buffers and its counters.

    With `shared`, a checkpoint that names a shared model gives that model's parameters.
    Raises `CheckpointError`.
    """
    tensors = _stored_vectors(path)
    name = read_label(path.parent).get(SHARED_MODEL, "") if shared else ""
    return _read_part(tensors, name, part), tensors["buffers"], tensors["counters"]


def _read_part(tensors: StoredTensors, name: str, part: slice) -> Tensor:
    name = name if name in tensors else "parameters"  # a file has equal ones only once
    shape, dtype = tensors.form(name)
    start, stop, _ = part.indices(shape.numel())
    parameters = torch.empty(stop - start, dtype=dtype, device="cpu")
    with tensors.opened() as file:
        read_values(file, tensors.offset(name) + start * dtype.itemsize, parameters)
    return parameters


def _stored_vectors(path: Path) -> StoredTensors:
    tensors = StoredTensors(path)
    if not all(name in tensors for name in VECTORS):
        raise CheckpointError(f"{path} has no {', '.join(n for n in VECTORS if n not in tensors)}")
    return tensors


def num_parameters_in(path: Path) -> int:
    """Return the length of a worker's flat parameters in a file. Raises `CheckpointError`."""
    return _stored_vectors(path).form("parameters")[0].numel()


def has_own_rule(paths: Sequence[Path]) -> bool:
    """Return whether `read_average` differs from the mean of the files' parameters."""
    return any(
        SHARED_MODEL in read_label(path.parent) or RECORD in _stored_vectors(path) for path in paths
    )


def _rounds_of_run(path: Path) -> float:
    """Return the length of the run that has written a worker's file; infinite if unrecorded."""
    label = read_label(path.parent)
    settings = label.get("settings") or label.get("header") or {}  # the latter: a simulation's
    planned = settings.get("train", {}).get("rounds")
    return float(planned or read_summary(path.parent).get("rounds_completed") or math.inf)


def _read_final_model(
    files: Sequence[StoredTensors], part: range, shares: Sequence[float] | None, as_evaluated: bool
) -> Vectors:
    records = [MergeRecord.decoded(file[RECORD]) for file in files]
    labels = [read_label(file.path.parent) for file in files]
    is_anchor = as_evaluated and all(EVALUATES_ANCHOR in label for label in labels)
    own = [
        partial(_read_part, file, ANCHOR if is_anchor else label.get(SHARED_MODEL, ""))
        for file, label in zip(files, labels, strict=True)
    ]
    slices = sample_slices(num_parameters_in(files[0].path))
    num_rounds = max(_rounds_of_run(file.path) for file in files)
    weights = FinalWeights(
        records, shares, lambda m: torch.cat([own[m](s) for s in slices]), num_rounds
    )
    return (
        weights.parameters(own, [partial(_read_part, file, ANCHOR) for file in files], part),
        weighted_average([file["buffers"] for file in files], weights.buffers),
        torch.stack([file["counters"] for file in files]).amax(dim=0),
    )


def read_average(
    paths: Sequence[Path],
    part: slice = _ALL,
    weights: Sequence[float] | None = None,
    *,
    as_evaluated: bool = False,
) -> Vectors:
    """Return the average of the workers' vectors in files; see `read_vectors`.

    The bits are those of `gossamer.runtime.measure.replicas.average`, but one file is read at a
    time: the models of all workers may not fit into memory. Learners' files give their
    `final_model`.

    Args:
        as_evaluated: leave out the unmerged steps, if the learners' evaluations have.
    """
    files = [_stored_vectors(path) for path in paths]
    for file in files:
        if any(file.form(name)[0] != files[0].form(name)[0] for name in VECTORS):
            raise CheckpointError(f"{file.path} is of another model than {paths[0]}")
    if all(RECORD in file for file in files):
        places = range(num_parameters_in(paths[0]))[part]
        return _read_final_model(files, places, weights, as_evaluated)
    first = read_vectors(paths[0], part, shared=True)
    differences, small = torch.zeros_like(first[0]), [first[1:]]
    shares = [weight / max(weights) for weight in weights] if weights else [1.0] * len(paths)
    for path, share in zip(paths[1:], shares[1:], strict=True):
        own = read_vectors(path, part, shared=True)
        differences.add_(own[0] - first[0], alpha=share)
        small.append(own[1:])
    buffers, counters = zip(*small, strict=True)
    parameters = differences.div_(sum(shares)).add_(first[0])
    floats = weighted_average(buffers, weights) if weights else mean_of(buffers)
    return parameters, floats, torch.stack(counters).amax(dim=0)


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


def save_model(out: Path, model: nn.Module, state: dict[str, Tensor], task: object = None) -> None:
    """Write a model to a folder of its own, which is replaced if it exists.

    A model with `save_pretrained` is written by that, and can be loaded with `from_pretrained`. Any
    other is written to `model.safetensors`, with the names of its state dict and each tied weight
    once; load it with `safetensors.torch.load_model`. Tensors of types that safetensors lacks are
    converted: complex128 to complex64, others to fp32.

    Sharded tensors are written by their ranks. For `save_pretrained` they are gathered: those of a
    Transformers model file by file, and of a PEFT model without its frozen matrices.

    Args:
        state: the tensors to write; those in `model` may differ.
        task: the task of a recipe; a task with `export` writes the model itself.

    Raises `OSError` if the folder cannot be written; no incomplete files are left.
    """
    with writing_model(out) as folder:
        write_model(folder, model, state, task)


@contextmanager
def writing_model(out: Path) -> Iterator[Path]:
    """Yield a new folder, which replaces `out` once it is complete. Raises `OSError`."""
    try:
        with written_atomically(out) as temporary, beating_while_written(temporary):
            yield temporary
    except (OSError, SafetensorError) as error:  # the library's error for a full disk
        raise OSError(f"cannot write {out}: {error}") from None


def by_folder(state: Mapping[str, Tensor], models: Collection[str]) -> dict[str, dict[str, Tensor]]:
    """Divide a program's tensors among the folders of its result; a single model has ""."""
    folders: dict[str, dict[str, Tensor]] = {name: {} for name in models}
    for name, tensor in state.items():
        first, _, rest = name.partition(".")
        if rest and first in (*models, OUTSIDE_MODEL, EMA_WEIGHTS):
            folders.setdefault(first, {})[rest] = tensor
        elif name != EMA_STEPS:
            folders.setdefault("", {})[name] = tensor
    return folders


def saving_failure(model: nn.Module) -> str | None:
    """Try a model's `save_pretrained` as `save_model` calls it, and return its error as text.

    A large model of Transformers is saved without its weights, and one of PEFT with a single number
    for each. Other large ones are not tried.
    """
    if not implements(model, SavesPretrained):
        return None
    state = small_state(model)
    if not (saves_adapters(model) or _takes_state(model)):
        return None if state is None else failure_of(lambda to: model.save_pretrained(str(to)))
    if state is None and saves_adapters(model):
        named = model.state_dict().items()
        shapes = {name: [1] * own.dim() for name, own in named if isinstance(own, Tensor)}
        state = {name: torch.zeros(shape, device="cpu") for name, shape in shapes.items()}
    elif state is None and not is_transformers(model):
        return None
    plain = {plain_name(name): value for name, value in (state or {}).items()}
    return failure_of(lambda folder: write_model(folder, model, plain))


def untied(model: nn.Module, state: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return a state with each tied weight once, and in types that files have."""
    first = {name for name, _ in model.named_parameters()}
    tied = {name for name, _ in model.named_parameters(remove_duplicate=False)} - first
    if saves_adapters(model):  # PEFT looks up each module's copy by its own name
        tied = set()
    return {name: storable(value) for name, value in state.items() if name not in tied}


def write_model(
    folder: Path, model: nn.Module, state: dict[str, Tensor], task: object = None
) -> None:
    """Write a model into an existing folder; see `save_model`."""
    if implements(task, Exports):
        task.export(state, folder)
        return
    once = untied(model, state)
    if not implements(model, SavesPretrained):
        write_tensors(folder / "model.safetensors", once)
    elif saves_adapters(model):
        save_adapters(folder, model, {n: gathered(once[n]) for n in without_base(model, once)})
    elif _takes_state(model):
        _save_pretrained(folder, model, once)
    else:
        # The model keeps what is no tensor, and what its own state dict leaves out.
        model.load_state_dict({**model.state_dict(), **state}, strict=False)
        model.save_pretrained(str(folder))
    if any(map(is_transformers, model.modules())):
        make_portable(folder)


@without_transformers_bars()
def _save_pretrained(folder: Path, model: SavesPretrained, state: dict[str, Tensor]) -> None:
    is_sharded = any(isinstance(tensor, ShardedTensor) for tensor in state.values())
    groups = [list(state)]
    if is_sharded and is_transformers(model):
        groups = list(_by_file(state))
    if len(groups) == 1:
        model.save_pretrained(str(folder), state_dict={n: gathered(state[n]) for n in groups[0]})
        return
    files: list[Path] = []
    for names in groups:
        model.save_pretrained(str(folder), state_dict={n: gathered(state[n]) for n in names})
        for path in sorted(folder.glob("model*.safetensors")):  # the next call would remove it
            files.append(path.rename(folder / f"{len(files)}.partial"))
    weight_map: dict[str, str] = {}
    for number, path in enumerate(files, start=1):
        name = f"model-{number:05d}-of-{len(files):05d}.safetensors"
        weight_map |= dict.fromkeys(StoredTensors(path.rename(folder / name)), name)
    metadata = {"total_size": sum(tensor.nbytes for tensor in state.values())}
    index = json.dumps({"metadata": metadata, "weight_map": weight_map}, indent=2)
    (folder / "model.safetensors.index.json").write_text(index)


def is_transformers(model: object) -> bool:
    """Return whether a model is a `PreTrainedModel`, without importing Transformers."""
    return is_instance(model, "PreTrainedModel")


def _by_file(state: Mapping[str, Tensor]) -> Iterator[list[str]]:
    """Yield the names for each file of a model.

    A numbered layer stays in one file, as Transformers may join its tensors when it saves them.
    """
    total = sum(tensor.nbytes for tensor in state.values())
    limit = min(max(total // _FILES, _FILE_BYTES_MIN), _FILE_BYTES_MAX)

    def layer_of(name: str) -> str:
        numbered = re.match(r".*?\.\d+\.", name)
        return numbered[0] if numbered else name.rpartition(".")[0]

    names: list[str] = []
    for _, group in groupby(state, layer_of):
        layer = list(group)
        if names and sum(state[name].nbytes for name in (*names, *layer)) > limit:
            yield names
            names = []
        names += layer
    yield names


def _takes_state(model: SavesPretrained) -> bool:
    """Return whether `save_pretrained` accepts a state dict."""
    return "state_dict" in signature_of(model.save_pretrained).parameters
