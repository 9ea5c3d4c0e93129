"""Saves a model with PEFT's adapters in PEFT's format, whichever library has added them.

For that it finds the parameters of a Transformers model that are not in the files of its base.
"""

from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import Tensor, nn

from gossamer.training.layout import plain_name

ADAPTER_WEIGHTS = "adapter_model.safetensors"
_LOADED = "_is_hf_initialized"  # Transformers' mark on each tensor that it has read from a file
_DRAWN_SHARE_MAX = 0.1  # of a model's values
_DEFAULT = "default"  # PEFT's name of an unnamed adapter


def _lacked_by_files(model: Any) -> list[Tensor]:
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


def is_instance(model: object, class_name: str) -> bool:
    """Return whether a model is of a library's class, without importing that library."""
    return any(kind.__name__ == class_name for kind in type(model).__mro__)


def saves_adapters(model: nn.Module) -> bool:
    """Return whether a model is saved as adapters, without its frozen base.

    One whose adapters are merged is not. Nor is one without `save_pretrained`, as nothing says
    that its base is stored anywhere else.
    """
    if not (hasattr(model, "peft_config") and hasattr(model, "save_pretrained")):
        return False
    return is_instance(model, "PeftModel") or bool(_adapter_layers(model))


def _adapter_layers(model: nn.Module) -> list[Any]:
    return [module for module in model.modules() if is_instance(module, "BaseTunerLayer")]


def is_of_adapter(model: Any, name: str) -> bool:
    """Return whether a tensor belongs to one of a model's adapters, and not to its base."""
    return not set(model.peft_config).isdisjoint(name.split("."))


def not_in_base_files(model: nn.Module) -> list[str]:
    """Return the frozen parameters beside adapters that a newly loaded base would draw anew.

    Those are the ones that Transformers has not loaded, such as a new pooler. Sharding drops its
    marks, so their names are also compared with the base's files.
    """
    if not saves_adapters(model):
        return []
    named = {plain_name(name): own for name, own in model.named_parameters()}
    unmarked = {
        name: own
        for name, own in named.items()
        if not (getattr(own, _LOADED, False) or own.requires_grad or own.is_meta)
        if type(own) is nn.Parameter or is_instance(own, "DTensor")
        if not is_of_adapter(model, name) and "original_module" not in name.split(".")
    }
    base = next((own for own in model.modules() if is_instance(own, "PreTrainedModel")), None)
    drawn = set(_lacked_by_files(base) if unmarked else ())
    # The marks also show a layer that the program has replaced. A large part from another library
    # has none, so they count only if other tensors have them, and few lack them.
    plain = [own for own in unmarked.values() if type(own) is nn.Parameter]
    num_values = sum(map(Tensor.numel, named.values()))
    has_marks = any(getattr(own, _LOADED, False) for own in named.values())
    if has_marks and sum(map(Tensor.numel, plain)) <= _DRAWN_SHARE_MAX * num_values:
        drawn.update(plain)
    return [name for name, own in unmarked.items() if own in drawn]


def without_base(
    model: Any, state: dict[str, Tensor], trained: Collection[str] = ()
) -> dict[str, Tensor]:
    """Return the tensors that a model may save: with adapters, all but the frozen hidden matrices.

    Args:
        trained: the names of parameters that were trained, even if they are frozen by now.
    """
    if not saves_adapters(model):
        return state
    getters = (getattr(model, f"get_{end}_embeddings", None) for end in ("input", "output"))
    embeddings = [module for get in getters if get is not None and (module := get()) is not None]
    kept = {id(parameter) for module in embeddings for parameter in module.parameters()}
    frozen = {
        plain_name(name)
        for name, parameter in model.named_parameters()
        if parameter.dim() > 1 and not parameter.requires_grad and id(parameter) not in kept
    }
    base = {name for name in frozen if name not in trained and not is_of_adapter(model, name)}
    return {name: own for name, own in state.items() if plain_name(name) not in base}


def stored_name(model: nn.Module, name: str) -> str:
    """Return the name that a model's tensor has once `PeftModel` has wrapped the model's base."""
    if not _is_injected(model):
        return name
    return f"base_model.{name}" if is_instance(model, "BaseTuner") else f"base_model.model.{name}"


def _is_injected(model: nn.Module) -> bool:
    return "peft_config" in vars(model)  # `PeftModel` has a property


def active_adapters(model: Any) -> list[str]:
    """Return the names of the adapters that a model's outputs depend on."""
    names = (name for layer in _adapter_layers(model) for name in layer.active_adapters)
    active = [name for name in dict.fromkeys(names) if name in model.peft_config]
    if active or _is_injected(model):
        return active
    return list(model.active_adapters)  # prompts, which have no layers


def adapter_folders(model: Any) -> dict[str, str]:
    """Return the subfolder of each of a model's adapters, by name; the active ones come first."""
    names = dict.fromkeys([*active_adapters(model), *model.peft_config])
    if _is_injected(model) and len(names) == 1:
        return dict.fromkeys(names, "")
    return {name: "" if name == _DEFAULT else name for name in names}


def save_adapters(folder: Path, model: Any, state: Mapping[str, Tensor]) -> None:
    """Write a model's adapters from the tensors in `state`."""
    is_known = is_instance(model, "PreTrainedModel") and vars(model).get("_hf_peft_config_loaded")
    if not _is_injected(model) or (is_known and len(model.peft_config) == 1):
        model.save_pretrained(str(folder), state_dict=dict(state))
        return
    # Its own `save_pretrained` would write the base too, under names that nothing loads.
    select = import_module("peft").get_peft_model_state_dict
    for adapter, subfolder in adapter_folders(model).items():
        tensors = select(model, state_dict=dict(state), adapter_name=adapter)
        # Copies, as the format refuses tensors that share memory.
        named = {
            stored_name(model, name): own.contiguous().clone() for name, own in tensors.items()
        }
        model.peft_config[adapter].save_pretrained(str(folder / subfolder))
        save_file(named, folder / subfolder / ADAPTER_WEIGHTS, {"format": "pt"})
