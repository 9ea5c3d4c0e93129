"""Finds the parameters of a Transformers model that the files from which it was loaded lack."""

from collections import defaultdict
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from torch import Tensor

from gossamer.training.layout import plain_name


def lacked_by_files(model: Any) -> list[Tensor]:
    """Return the parameters that a model's files lack, or have in other shapes.

    The result is empty unless safetensors files are found that have most of the model's values, as
    nothing records from which subfolder or variant it was loaded.
    """
    if getattr(model, "_weight_conversions", None) is None:  # which `from_pretrained` sets
        return []
    names = defaultdict[Tensor, list[str]](list)  # a tied weight has several
    for name, own in model.named_parameters(remove_duplicate=False):
        names[own].append(plain_name(name).replace(".base_layer.", "."))  # as before PEFT
    try:
        shapes = dict(_stored_shapes(model, {name for own in names.values() for name in own}))
    except OSError, SafetensorError:
        return []

    def is_stored(own: Tensor, name: str) -> bool:
        is_packed = not own.is_floating_point()
        shape = getattr(own, "ds_shape", own.shape)  # DeepSpeed's shards have no shape of their own
        return name in shapes and (is_packed or shapes[name] in (None, shape))

    lacked = [own for own in names if not any(is_stored(own, name) for name in names[own])]
    return lacked if 2 * sum(map(Tensor.numel, lacked)) < sum(map(Tensor.numel, names)) else []


def _stored_shapes(model: Any, names: set[str]) -> Iterator[tuple[str, torch.Size | None]]:
    """Yield the stored tensors by the loader's names for them; None: it changes their shape."""
    loading = import_module("transformers.core_model_loading")
    conversions = model._weight_conversions
    renamings = [own for own in conversions if isinstance(own, loading.WeightRenaming)]
    converters = [own for own in conversions if isinstance(own, loading.WeightConverter)]
    targets = {source: own.target_patterns for own in converters for source in own.source_patterns}
    known = dict.fromkeys(names, True)
    for path in _files_of(model):
        with safe_open(path, framework="numpy") as file:
            for stored in file.keys():  # noqa: SIM118 - it is no mapping
                name, source = loading.rename_source_key(
                    stored, renamings, converters, model.base_model_prefix, known
                )
                if source is None:
                    shape = torch.Size(file.get_slice(stored).get_shape())
                    yield name if name in names else stored, shape
                    continue
                for target in targets[source]:  # a tensor that is split is named by its first part
                    yield name.replace(targets[source][0], target), None


def _files_of(model: Any) -> list[Path]:
    """Return the weights' files in the model's folder, or in the hub's cache on this machine."""
    source = str(model.name_or_path)
    if not source:
        return []
    folder = Path(source)
    if not folder.is_dir():
        revision = getattr(model.config, "_commit_hash", None)
        find = import_module("huggingface_hub").try_to_load_from_cache
        try:
            config = find(source, "config.json", revision=revision)
        except ValueError:  # the name of a folder that is gone
            return []
        if not isinstance(config, str):
            return []
        folder = Path(config).parent
    return sorted(folder.glob("model*.safetensors"))
