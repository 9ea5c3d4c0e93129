"""All that a program trains as one module: its models, and its optimizers' other parameters."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, TypeVar

import torch
from torch import Tensor, nn

from gossamer.cluster.export import without_base
from gossamer.cluster.join.ranks.site import Site, local_part, named_parameters
from gossamer.cluster.join.state.optimizer import parameters_by_optimizer
from gossamer.cluster.join.state.parameters import MasterWeights, WithOutside, sampled, unwrapped
from gossamer.cluster.join.state.zero_engines import is_engine
from gossamer.errors import ConfigError
from gossamer.training.layout import plain_name
from gossamer.training.tensor_kinds import exported_tensors, overlapping, unusual_kind
from gossamer.utils.run_files import EMA_WEIGHTS, OUTSIDE_MODEL

K = TypeVar("K")
Models = nn.Module | Mapping[str, nn.Module] | Sequence[nn.Module]


class _ModelDict(nn.ModuleDict):
    """Several models. A program's own `ModuleDict` is one, and is saved as one."""


class _ModelList(nn.ModuleList):
    """Several models, named by their positions."""


def as_module(given: Models, site: Site | None) -> nn.Module:
    """Return `model=` as one module. Raises `ConfigError`."""
    if isinstance(given, nn.Module):
        return given
    is_list = isinstance(given, list | tuple)
    named: Any = given
    named = {str(index): model for index, model in enumerate(named)} if is_list else named
    if not isinstance(named, Mapping) or not named:
        raise ConfigError(
            f"model: got {given!r:.60}; pass an `nn.Module`, or a dict or list of them"
        )
    several = _ModelList() if is_list else _ModelDict()
    for name, model in named.items():
        if not isinstance(model, nn.Module):
            raise ConfigError(
                f"model[{name!r}]: got {type(model).__name__}; pass an `nn.Module`. Other "
                f"parameters need only be in `optimizer=`, and an EMA goes in `ema=`"
            )
        if is_engine(model):
            raise ConfigError(
                f"model[{name!r}]: a DeepSpeed engine must be the only model; give one module "
                f"with all that is trained to `deepspeed.initialize`, and pass `model=engine`"
            )
        is_word = isinstance(name, str) and re.fullmatch(r"[\w-]+", name, re.ASCII)
        if not is_word or hasattr(several, name) or name in (OUTSIDE_MODEL, EMA_WEIGHTS):
            raise ConfigError(
                f"model: {name!r} cannot name a model and its folder; choose another name, of "
                f"letters, digits, _ and -"
            )
        several.add_module(name, unwrapped(as_module(model, site), site))
    return several


def models_by_folder(model: nn.Module) -> dict[str, nn.Module]:
    """Return the program's models by the folders that they are saved in; a single one has ""."""
    model = unwrapped(model, None)
    if not isinstance(model, _ModelDict | _ModelList):
        return {"": model}
    return {name: part for name, part in model._modules.items() if part is not None}


def tensors_to_save(model: nn.Module) -> dict[str, Tensor]:
    """Return the tensors of the program's models, and those outside them, by plain name."""
    parts = models_by_folder(model)
    if isinstance(model, WithOutside):
        parts[OUTSIDE_MODEL] = model.get_submodule(OUTSIDE_MODEL)
    return {
        plain_name(f"{folder}.{name}".removeprefix(".")): tensor
        for folder, part in parts.items()
        for name, tensor in without_base(part, exported_tensors(part)).items()
    }


@contextmanager
def thawed(optimizer: object) -> Iterator[None]:
    """Unfreeze the optimizers that only wait for their turn, as in a GAN, within the block."""
    trained = parameters_by_optimizer(optimizer)
    with ExitStack() as restore:
        for tensors in trained if len(trained) > 1 else ():
            if not any(tensor.requires_grad for tensor in tensors):
                for tensor in filter(Tensor.is_floating_point, tensors):
                    restore.callback(setattr, tensor.requires_grad_(), "requires_grad", False)
        yield


def outside_parameters(
    model: nn.Module,
    optimizer: object,
    master_weights: MasterWeights | None = None,
    state: Iterable[object] = (),
) -> list[Tensor]:
    """Return what the optimizers train beside the model and its master weights, in their order.

    Args:
        state: the objects of `state=`, whose parameters stay each rank's own.
    """
    if is_engine(model):  # whose optimizer has only master weights
        return []
    inside = dict.fromkeys(named_parameters(model).values())
    local = {p for held in state if isinstance(held, nn.Module) for p in held.parameters()}
    trained = dict.fromkeys(p for tensors in parameters_by_optimizer(optimizer) for p in tensors)
    others = [
        p for p in trained if p.requires_grad and not (p in inside or p in local or p.is_meta)
    ]
    if not others:
        return []
    masters = master_weights().values() if master_weights else ()
    found = apart_from(dict(enumerate(others)), [*inside, *masters])
    # Master weights stand in for all of the model's parameters that no optimizer has.
    unclaimed = {n: p for n, p in enumerate(inside) if p.requires_grad and p not in trained}
    copies = originals_of(found, unclaimed)
    are_masters = sorted(copies.values()) == list(unclaimed)
    return [p for n, p in found.items() if not (are_masters and n in copies)]


def with_outside(model: nn.Module, outside: Sequence[Tensor], site: Site | None) -> nn.Module:
    """Return a module that has these parameters too."""
    return WithOutside(unwrapped(model, site), outside) if outside else model


def apart_from(tensors: Mapping[K, Tensor], others: Iterable[Tensor]) -> dict[K, Tensor]:
    """Return those of `tensors` that share no memory with any of `others`."""
    known = {f"other {index}": local_part(other) for index, other in enumerate(others)}
    pairs = overlapping(known | {repr(key): local_part(value) for key, value in tensors.items()})
    shared = {name for pair in pairs if known.keys() & pair for name in pair}
    return {key: value for key, value in tensors.items() if repr(key) not in shared}


def originals_of(copies: Mapping[K, Tensor], originals: Mapping[K, Tensor]) -> dict[K, K]:
    """Pair tensors, in order, with originals that have their values, perhaps in another type."""

    def samples_of(tensors: Mapping[K, Tensor]) -> dict[K, Tensor]:
        dense = {k: t for k, t in tensors.items() if not (t.is_meta or unusual_kind(t))}
        return {key: sampled(t).cpu() for key, t in dense.items() if t.is_floating_point()}

    left, pairs = samples_of(originals), {}
    for key, sample in samples_of(copies).items():
        for candidate, values in left.items():
            narrow, wide = sorted((sample, values), key=Tensor.element_size)
            is_alike = copies[key].numel() == originals[candidate].numel()
            if is_alike and torch.equal(narrow, wide.to(narrow.dtype)):
                pairs[key] = candidate
                left[candidate] = left.pop(candidate)  # equal originals take turns
                break
    return pairs
