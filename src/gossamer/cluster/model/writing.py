"""Writes a model to a folder, in the format of its library or its task."""

import json
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from itertools import groupby
from pathlib import Path
from typing import Protocol, runtime_checkable

import torch
from safetensors import SafetensorError
from torch import Tensor, nn

from gossamer.cluster.checkpoints.tensor_file import storable, write_tensors
from gossamer.cluster.model.adapters import is_instance, save_adapters, saves_adapters, without_base
from gossamer.core.files.checkpoint_folders import written_atomically
from gossamer.core.files.run_files import EMA_STEPS, EMA_WEIGHTS, OUTSIDE_MODEL
from gossamer.core.files.stored_tensors import StoredTensors
from gossamer.core.introspection import implements, signature_of
from gossamer.core.process.heartbeat import beating_while_written
from gossamer.printing import without_transformers_bars
from gossamer.tasks.models.portable import make_portable
from gossamer.training.layout import plain_name
from gossamer.training.sharding import ShardedTensor, gathered
from gossamer.training.task import Exports
from gossamer.training.trial_export import failure_of, small_state

_FILES = 16  # of a site's model; rank 0 holds the weights of one at a time
_FILE_BYTES_MIN, _FILE_BYTES_MAX = 16 << 20, 2 << 30


@runtime_checkable
class SavesPretrained(Protocol):
    """A model with Hugging Face's method for saving."""

    @property
    def save_pretrained(self) -> Callable[..., object]:
        """Return the method that writes weights and configuration to a folder."""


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
