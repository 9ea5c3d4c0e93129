"""Saves a program's model so that all of its trained tensors load again.

The model's library writes the folder, which is then read back. Trained tensors that the library
has left out, or that its loader would drop, are added. A `Loading` records how to load it all.
"""

import copy
import sys
from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves, tree_map_only

from gossamer.cluster.checkpoints.tensor_file import write_tensors
from gossamer.cluster.model import adapters
from gossamer.cluster.model.loading import EXTRA_STATE, OTHER_WEIGHTS, WEIGHTS, Loading
from gossamer.cluster.model.read_back import read_back
from gossamer.cluster.model.writing import (
    SavesPretrained,
    is_transformers,
    untied,
    write_model,
    writing_model,
)
from gossamer.core.files.stored_tensors import StoredTensors
from gossamer.core.introspection import implements, signature_of
from gossamer.training.model.watch import extra_state_owners
from gossamer.training.sharding import gathered


def save_program_model(
    out: Path, model: nn.Module, state: dict[str, Tensor], trained: Collection[str]
) -> Loading:
    """Write a model from the tensors in `state` to a folder, and return how it is loaded.

    Args:
        trained: the names of the parameters that were trained.

    Raises `OSError` as `save_model` does, and the errors of the model's `save_pretrained`.
    """
    given = untied(model, state)
    # Training changes buffers too, such as the statistics of batch normalisation.
    buffers = {name for name, buffer in model.named_buffers() if buffer.is_floating_point()}
    required = {*trained, *buffers}
    if adapters.saves_adapters(model):
        with writing_model(out) as folder:
            write_model(folder, model, state)
            loading = _complete_adapters(folder, model, given, required)
            loading.write(folder)
        return loading
    added = added_parameters(model, given) if implements(model, SavesPretrained) else None
    if added is None:
        return save_weights(out, model, state)
    with writing_model(out) as folder:
        write_model(folder, model, state)
        missing, renamed = read_back(folder, given, required)
        others = list(dict.fromkeys([*added, *missing]))
        if others:
            write_tensors(folder / OTHER_WEIGHTS, {name: given[name] for name in others})
        loading = Loading(**_loader_of(model), others=others, renamed=renamed)
        loading.write(folder)
    return loading


def save_weights(out: Path, model: nn.Module, state: dict[str, Tensor]) -> Loading:
    """Write only the tensors in `state`, under the model's own names. Raises `OSError`."""
    lacks_some = any(name not in state for name, _ in model.named_parameters())
    extra = {name: own.get_extra_state() for name, own in extra_state_owners(model).items()}
    names = {name for name, _ in model.named_parameters(remove_duplicate=False)}
    names |= {name for name, _ in model.named_buffers(remove_duplicate=False)}
    has_other_names = not state.keys() <= names  # of a state dict that renames tensors
    is_partial = lacks_some or bool(extra) or has_other_names
    loading = Loading(way="weights", is_partial=is_partial, has_extra_state=bool(extra))
    with writing_model(out) as folder:
        write_tensors(folder / WEIGHTS, untied(model, state))
        if others := {n: own for n, own in extra.items() if n not in state and _is_data(own)}:
            torch.save(tree_map_only(Tensor, Tensor.cpu, others), folder / EXTRA_STATE)
        loading.write(folder)
    return loading


def _is_data(extra_state: object) -> bool:
    """Return whether `torch.load` reads a value without running code, as it does by default."""
    kinds = set(map(type, tree_leaves(extra_state))) - {type(None)}
    return bool(kinds) and kinds <= {Tensor, bool, int, float, str}


def _complete_adapters(
    folder: Path, model: nn.Module, given: Mapping[str, Tensor], required: Collection[str]
) -> Loading:
    """Add the base's trained tensors to the first adapter's file, from which PEFT loads them."""
    folders = adapters.adapter_folders(model)
    missing, renamed = read_back(folder, given, required)
    # PEFT stores some of its own in another form, such as a prompt in place of its encoder.
    of_base = [name for name in missing if not adapters.is_of_adapter(model, name)]
    if of_base:
        path = Path(next(iter(folders.values())), adapters.ADAPTER_WEIGHTS)
        names = {adapters.stored_name(model, name): name for name in of_base}
        _add_tensors(folder / path, {stored: given[name] for stored, name in names.items()})
        renamed.setdefault(path.as_posix(), {}).update(names)
    # PEFT stores a tied weight under each of its names, and checkpoints have only the first.
    first = {id(parameter): name for name, parameter in model.named_parameters()}
    first_names = {n: first[id(own)] for n, own in model.named_parameters(remove_duplicate=False)}
    for names in renamed.values():
        names.update({stored: first_names.get(name, name) for stored, name in names.items()})
    active = adapters.active_adapters(model)
    return Loading(way="adapters", adapters=folders, active_adapters=active, renamed=renamed)


def _add_tensors(path: Path, tensors: Mapping[str, Tensor]) -> None:
    stored = StoredTensors(path)
    forms = {name: stored.form(name) for name in stored}
    forms |= {name: (tensor.shape, tensor.dtype) for name, tensor in tensors.items()}
    blank = {name: torch.empty(s, dtype=dtype, device="meta") for name, (s, dtype) in forms.items()}

    def values(name: str) -> Tensor:
        return gathered(tensors[name]) if name in tensors else stored[name]

    written = path.with_suffix(".partial")
    write_tensors(written, blank, values)
    written.replace(path)


def added_parameters(model: nn.Module, state: Mapping[str, Tensor]) -> list[str] | None:
    """Return the parameters in `state` that the model's class does not build when it loads.

    None if the program has also replaced some of the class's own, so that its loader is of no use.
    """
    names = [name for name, _ in model.named_parameters() if name in state]
    rebuilt = _rebuilt_shapes(model) if names else None  # thousands of modules take seconds
    if rebuilt is None:
        return []
    added = [name for name in names if rebuilt.get(name) != state[name].shape]
    all_names = {name for name, _ in model.named_parameters(remove_duplicate=False)}
    has_replaced = not rebuilt.keys() <= all_names or not rebuilt.keys().isdisjoint(added)
    return None if added and has_replaced else added


def _rebuilt_shapes(model: Any) -> dict[str, torch.Size] | None:
    """Return the parameters' shapes in a model of this class and configuration, if one is known."""
    kind = _class_of(model)
    if getattr(model, "hf_quantizer", None) is not None:  # the loader replaces its layers again
        return None
    try:
        with torch.device("meta"):
            if is_transformers(model):
                rebuilt = kind(copy.deepcopy(model.config))
            else:
                rebuilt = kind.from_config(model.config)
    except Exception:  # noqa: BLE001 - the configuration alone does not build it
        return None
    return {name: own.shape for name, own in rebuilt.named_parameters(remove_duplicate=False)}


def _class_of(model: nn.Module) -> Any:
    """Return a model's class, without those that `fully_shard` and parametrisations derive."""
    return next(kind for kind in type(model).__mro__ if not kind.__module__.startswith("torch."))


def _loader_of(model: nn.Module) -> dict[str, Any]:
    """Return the fields of a `Loading` that say how the model's class reads its folder."""
    kind = _class_of(model)
    first_argument = next(iter(signature_of(kind).parameters), "")
    if hasattr(kind, "from_pretrained"):
        way = "from_pretrained"
    elif first_argument.endswith("name_or_path"):
        way = "constructor"
    else:
        way = "unknown"
    return {"way": way, "module": _module_of(kind), "class_name": kind.__name__}


def _module_of(kind: type) -> str:
    """Return the shortest module from which a new process can import a class; "" if it cannot."""
    package = kind.__module__.partition(".")[0]
    if package in ("__main__", "__mp_main__", "transformers_modules"):
        return ""
    for module in (package, kind.__module__):
        if getattr(sys.modules.get(module), kind.__name__, None) is kind:
            return module
    return ""
