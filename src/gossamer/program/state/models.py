"""Presents everything that a program trains as a single `nn.Module`.

The flat parameter vector is laid out from one module, but a program may pass several models, and
its optimizers may train parameters outside all of them. Container modules hold these together, and
are taken apart again for saving.
"""

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from gossamer.cluster.model.adapters import not_in_base_files, without_base
from gossamer.core.files.run_files import EMA_WEIGHTS, KEPT_BYTES, OUTSIDE_MODEL
from gossamer.errors import ConfigError
from gossamer.program.ranks.site import Site, local_part, named_parameters
from gossamer.program.state.optimizer import parameters_by_optimizer
from gossamer.program.state.parameters import MasterWeights, sampled
from gossamer.program.state.wrappers import WithOutside, unwrapped
from gossamer.program.state.zero_engines import is_engine
from gossamer.training.layout import plain_name
from gossamer.training.model.saved_tensors import exported_tensors
from gossamer.training.tensor_kinds import overlapping, unusual_kind

Models = nn.Module | Mapping[str, nn.Module] | Sequence[nn.Module]


class _ModelDict(nn.ModuleDict):
    """Container for a dict of models that are saved separately, unlike a user's `ModuleDict`."""


class _ModelList(nn.ModuleList):
    """Container for a list of models that are saved separately, named by their indices."""


def as_module(given: Models, site: Site | None) -> nn.Module:
    """Return the `model=` argument (a module, or a dict or list of them) as one module.

    Raises `ConfigError` for other values, invalid names, or a DeepSpeed engine among several.
    """
    if isinstance(given, nn.Module):
        return given
    is_list = isinstance(given, list | tuple)
    named: Any = given
    named = {str(index): model for index, model in enumerate(named)} if is_list else named
    if not isinstance(named, Mapping) or not named:
        raise ConfigError(
            f"model: got {given!r:.60}; pass an `nn.Module`, or a dict or list of them"
        )
    container = _ModelList() if is_list else _ModelDict()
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
        if not is_word or hasattr(container, name) or name in (OUTSIDE_MODEL, EMA_WEIGHTS):
            raise ConfigError(
                f"model: {name!r} cannot name a model and its folder; choose another name, of "
                f"letters, digits, _ and -"
            )
        container.add_module(name, unwrapped(as_module(model, site), site))
    return container


def models_by_folder(model: nn.Module) -> dict[str, nn.Module]:
    """Return the program's models by the folders that they are saved in; a single one has ""."""
    model = unwrapped(model, None)
    if not isinstance(model, _ModelDict | _ModelList):
        return {"": model}
    return {name: part for name, part in model._modules.items() if part is not None}


def changed_names(trained: Iterable[str], kept: Iterable[str]) -> list[str]:
    """Return the tensors that a model's base, if it is built anew, would not have as the run does.

    Those are the trained ones, and the kept ones: frozen, but changed or drawn at random. Of PEFT's
    copies of a layer only the trained one is used.
    """
    weights = (name for name in kept if not name.startswith(KEPT_BYTES))
    return [*trained, *(name for name in weights if "original_module" not in name.split("."))]


def trained_in(part: nn.Module, folder: str, trained: Collection[str]) -> set[str]:
    """Return the names of a model's parameters that are trained now, or were earlier.

    An adapter must bring along those that its base's files lack, so they count too.

    Args:
        part, folder: an entry of `models_by_folder`.
        trained: the names, among all of the program's models, of those that the run began with.
    """
    prefix = f"{folder}." if folder else ""
    earlier = {name.removeprefix(prefix) for name in trained if name.startswith(prefix)}
    now = {plain_name(name) for name, own in part.named_parameters() if own.requires_grad}
    return earlier.union(now, not_in_base_files(part))


def tensors_to_save(model: nn.Module, trained: Collection[str] = ()) -> dict[str, Tensor]:
    """Return the tensors to export: the models', and the trained parameters outside the models.

    Their names lack the prefixes of wrappers such as `torch.compile`. See `trained_in`.
    """
    parts = models_by_folder(model)
    if isinstance(model, WithOutside):
        parts[OUTSIDE_MODEL] = model.get_submodule(OUTSIDE_MODEL)
    tensors: dict[str, Tensor] = {}
    for folder, part in parts.items():
        names = trained_in(part, folder, trained)
        own = without_base(part, exported_tensors(part, names), names)
        tensors |= {plain_name(f"{folder}.{name}".removeprefix(".")): own[name] for name in own}
    return tensors


@contextmanager
def thawed(optimizer: object) -> Iterator[None]:
    """Within the block, set `requires_grad` on the parameters of each wholly frozen optimizer.

    This applies only with several optimizers, as in a GAN, which freezes one network while it
    trains the other.
    """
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
    """Return the optimizers' trained parameters that are not in the model, in optimizer order.

    Master weights, which are copies of the model's parameters, are left out.

    Args:
        state: the objects of `state=`; their parameters stay local to each rank, and are left out.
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
    # Tensors count as master weights if they match, one to one, all of the model's trained
    # parameters that no optimizer has.
    unclaimed = {n: p for n, p in enumerate(inside) if p.requires_grad and p not in trained}
    copies = originals_of(found, unclaimed)
    are_masters = sorted(copies.values()) == list(unclaimed)
    return [p for n, p in found.items() if not (are_masters and n in copies)]


def with_outside(model: nn.Module, outside: Sequence[Tensor], site: Site | None) -> nn.Module:
    """Return the model wrapped together with the `outside` parameters; unchanged if none."""
    return WithOutside(unwrapped(model, site), outside) if outside else model


def apart_from[K](tensors: Mapping[K, Tensor], others: Iterable[Tensor]) -> dict[K, Tensor]:
    """Return the entries of `tensors` that share no memory with any tensor in `others`."""
    known = {f"other {index}": local_part(other) for index, other in enumerate(others)}
    pairs = overlapping(known | {repr(key): local_part(value) for key, value in tensors.items()})
    shared = {name for pair in pairs if known.keys() & pair for name in pair}
    return {key: value for key, value in tensors.items() if repr(key) not in shared}


class Sample(NamedTuple):
    """A few of a tensor's values, and its size."""

    values: Tensor
    numel: int

    def matches(self, other: Sample) -> bool:
        """Return whether one tensor may be a copy of the other, in any dtype."""
        narrow, wide = sorted((self.values, other.values), key=Tensor.element_size)
        return self.numel == other.numel and torch.equal(narrow, wide.to(narrow.dtype))


def samples_of[K](tensors: Mapping[K, Tensor]) -> dict[K, Sample]:
    """Return samples of the dense floating-point tensors."""
    dense = {k: t for k, t in tensors.items() if not (t.is_meta or unusual_kind(t))}
    floats = {key: tensor for key, tensor in dense.items() if tensor.is_floating_point()}
    return {key: Sample(sampled(tensor).cpu(), tensor.numel()) for key, tensor in floats.items()}


def originals_of[K](copies: Mapping[K, Tensor], originals: Mapping[K, Tensor]) -> dict[K, K]:
    """Map the key of each copy to the key of an original with the same values, in any dtype.

    Only samples are compared. Copies without a match are left out.
    """
    candidates = samples_of(originals)
    pairs = {}
    for key, sample in samples_of(copies).items():
        for candidate, values in candidates.items():
            if sample.matches(values):
                pairs[key] = candidate
                candidates[candidate] = candidates.pop(candidate)  # equal originals match in turn
                break
    return pairs
