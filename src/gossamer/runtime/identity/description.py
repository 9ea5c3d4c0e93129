"""A model's description as JSON, and the first difference between two.

It has a text for each parameter and exchanged buffer, and both sides must have the same of these.
`SETTINGS` and `VALUES` are tables whose entries count only if both sides have them: another version
of a library has other settings, and a stored description may lack the tables.

A site takes some frozen parameters from another, where it would otherwise be refused. A program
without a seed draws some frozen values at random, such as PEFT's copy of a new head. DDP would
overwrite them with those of rank 0. A base model is too large to send, and another one is most
likely a mistake. So frozen parameters may differ only if together they are a small part of the
model.
"""

import ast
import json
import zlib
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

import torch
from torch import Tensor, nn

from gossamer.comm.checks import checksum
from gossamer.errors import ConfigError, PayloadCorrupt
from gossamer.notices import notify
from gossamer.printing import printable, tensors_named
from gossamer.runtime.identity.settings import is_of_transformers, settings_of
from gossamer.runtime.identity.weights import (
    Summary,
    distance_beyond_rounding,
    summary_of,
    totals_of,
)
from gossamer.training.engine import Engine
from gossamer.training.layout import ParameterLayout, plain_name
from gossamer.training.model.buffers import BufferLayout
from gossamer.training.tensor_kinds import dense_parts, unusual_kind

SETTINGS = "settings"
VALUES = "values"
_OF_TASK = "of_task"  # which can build the model again, unlike a user's program
_FROZEN = "frozen parameter "  # begins a key, before the quoted name
_NAMES_SHOWN = 8
_MALFORMED = (ArithmeticError, AttributeError, KeyError, TypeError, ValueError)
_ROTARY = ("inv_freq", "freqs", "freqs_cis")  # other unsaved buffers may be caches, or a site's own
SHARE_MAX = 0.1  # of the model's values
VALUES_MAX = 1 << 23  # they go into each checkpoint, and are sent as one payload
_COPY_OF_PEFT = ".original_module."  # in the names of its frozen copies of trained modules


def frozen_checksum(frozen: Tensor, whole: Tensor | None = None) -> int:
    """Return a parameter's checksum in bf16; `whole` has its values, if a site holds them."""
    values = frozen.data if whole is None else whole
    parts = [values] if unusual_kind(frozen) is None else dense_parts(values)
    rounded = (part.bfloat16() if part.is_floating_point() else part for part in parts)
    return sum(map(checksum, rounded)) % 2**64


def frozen_names(about: Mapping[str, Any]) -> list[str]:
    """Return the parameters that a description has as frozen."""
    return [ast.literal_eval(key.removeprefix(_FROZEN)) for key in about if key.startswith(_FROZEN)]


def describe_layout(layout: ParameterLayout) -> dict[str, Any]:
    """Return the part of a description that matters to a syncer, which computes no predictions."""
    return {
        f"trained parameter {number}": f"{plain_name(slot.name)!r} of shape {list(slot.shape)}"
        for number, slot in enumerate(layout.slots)
    }


def describe(
    model: nn.Module,
    layout: ParameterLayout,
    buffers: BufferLayout,
    *,
    tokenizer: object = None,
    checksum_of: Callable[[Tensor], int] = frozen_checksum,
    totals: Callable[[Tensor], list[float]] = totals_of,
) -> dict[str, Any]:
    """Return a model's description; a site gives its own functions to read frozen parameters."""
    about = describe_layout(layout)
    for name, buffer in (buffers.floats | buffers.integers).items():
        about[f"buffer {plain_name(name)!r}"] = f"of shape {list(buffer.shape)}"
    values = dict(_rotary_tables(model))
    trained = set(map(plain_name, layout.names))
    for name, frozen in model.named_parameters():
        if plain_name(name) not in trained:
            key = _frozen_key(plain_name(name))
            about[key] = f"of checksum {checksum_of(frozen):016x}"
            has_readable_floats = frozen.is_floating_point() and not frozen.is_meta
            if has_readable_floats and unusual_kind(frozen) is None:
                values[key] = summary_of(totals(frozen), frozen.numel())
    return about | {SETTINGS: settings_of(model, tokenizer) | dict(_ties(model)), VALUES: values}


def describe_task(engine: Engine) -> dict[str, Any]:
    """Return the description of a task's model."""
    tokenizer = getattr(engine.task, "tokenizer", None)
    about = describe(engine.model, engine.layout, engine.buffer_layout, tokenizer=tokenizer)
    return about | {_OF_TASK: True}


def program_tensors_in(checkpoint: Mapping[str, Any]) -> dict[str, str]:
    """Return the texts on the tensors in a checkpoint of `gm.join`; none for a task's."""
    about = checkpoint.get("model") or {}
    texts = {name: text for name, text in about.items() if name not in (SETTINGS, VALUES)}
    return {} if _OF_TASK in about else texts


def start_digest(engine: Engine, description: Mapping[str, Any]) -> str:
    """Return a digest of a model that was just built, with its initial weights."""
    buffers = engine.buffer_layout.floats | engine.buffer_layout.integers
    trained = (own for own in engine.model.parameters() if own.requires_grad)
    sums = [checksum(part) for own in (*trained, *buffers.values()) for part in dense_parts(own)]
    return f"{zlib.crc32(json.dumps([description, sums]).encode()):08x}"


def _frozen_key(name: str) -> str:
    return f"{_FROZEN}{name!r}"


def _frozen_summaries(description: Mapping[str, Any]) -> dict[str, Summary]:
    """Return the summaries of the frozen floating-point parameters in an own description."""
    return {
        ast.literal_eval(key.removeprefix(_FROZEN)): summary
        for key, summary in description.get(VALUES, {}).items()
        if key.startswith(_FROZEN)
    }


def _differing_frozen(theirs: Any, mine: Mapping[str, Any]) -> list[str]:
    """Return the names of the frozen parameters that have the same size, and other values."""
    differing = []
    with suppress(*_MALFORMED):  # `check_model` reports that
        for name, here in _frozen_summaries(mine).items():
            there = theirs.get(VALUES, {}).get(_frozen_key(name), here)
            if there["numel"] == here["numel"] and distance_beyond_rounding(there, here):
                differing.append(name)
    return differing


def _ties(model: nn.Module) -> Iterator[tuple[str, str]]:
    owners: dict[int, str] = {}
    for raw, parameter in model.named_parameters(remove_duplicate=False):
        if parameter.ndim > 1:
            name = plain_name(raw)
            owner = owners.setdefault(id(parameter), name)
            yield name, "not tied" if owner == name else f"tied to {owner!r}"


def _rotary_tables(model: nn.Module) -> Iterator[tuple[str, Summary]]:
    """Yield the frequencies of RoPE, as a module often keeps these and not their base."""
    if any(is_of_transformers(vars(module).get("config")) for module in model.modules()):
        return  # the configuration has the base, and dynamic scaling rewrites the table
    for name, table in model.named_buffers():
        is_rotary = name.rpartition(".")[2] in _ROTARY
        if is_rotary and type(table) is Tensor and not table.is_meta:
            real = torch.real(table)
            key = f"buffer {plain_name(name)!r} of shape {list(table.shape)}"
            yield key, summary_of(totals_of(real), real.numel())


def check_model(
    theirs: object, mine: Mapping[str, Any], whose: str, tensors: Iterable[str] = ()
) -> None:
    """Raise `ConfigError` with the first difference, if two models differ.

    Args:
        theirs, mine: descriptions; nothing is compared if `mine` is empty.
        whose: "worker 2", or where else theirs comes from.
        tensors: the names in their state. Frozen parameters that it brings along may differ, and
            a warning names those that do.
    """
    if not mine or theirs == mine:
        return
    brought = {_frozen_key(name.removeprefix("kept.")) for name in tensors}
    try:
        difference = next(_differences(theirs, mine, brought), None)
    except _MALFORMED:
        raise PayloadCorrupt(f"{whose} does not say what its model is") from None
    if difference is not None:
        raise ConfigError(
            f"{whose} has another model: {printable(difference)}; all workers must build the same "
            f"model, with the same settings, in the same order, on the same frozen weights"
        )
    if replaced := _differing_frozen(theirs, mine):
        shown = tensors_named(replaced, _NAMES_SHOWN)
        notify(
            "frozen_replaced",
            f"this site has built other values for the frozen {shown}, and takes those of {whose}. "
            f"That suits random values, as of a new head; loaded ones should be the same. Copies "
            f"that the program has made keep this site's values, unless they are in `ema=`: set a "
            f"seed if it has others",
        )


def _differences(theirs: Any, mine: Mapping[str, Any], brought: Collection[str]) -> Iterator[str]:
    """Yield the differences; settings first, as they explain those of tensors."""
    for name, here in mine.get(SETTINGS, {}).items():
        there = theirs.get(SETTINGS, {}).get(name, here)
        if there != here:
            yield f"{name} is {there} there, and {here} here"
    compared = {SETTINGS, VALUES, _OF_TASK, *brought}
    for name, here in mine.get(VALUES, {}).items():
        there = theirs.get(VALUES, {}).get(name)
        if there is not None and there["numel"] == here["numel"] and name not in brought:
            compared.add(name)
            if distance := distance_beyond_rounding(there, here):
                yield (
                    f"{name} is of norm {there['norm']:.6g} there, and of norm {here['norm']:.6g} "
                    f"here, with values about {100 * distance:.3g}% apart, which is more than "
                    f"rounding to their precision explains"
                )
    for name in {**mine, **theirs}:
        there = theirs.get(name, "missing")
        here = mine.get(name, "missing")
        if there != here and name not in compared:
            yield f"{name} is {there} there, and {here} here"


def small_differences(theirs: Any, mine: Mapping[str, Any], num_trained: int) -> list[str]:
    """Return the names of the frozen parameters that differ; none unless all together are small.

    Args:
        theirs, mine: descriptions of two models.
        num_trained: the number of trained values in this site's model.
    """
    differing = _differing_frozen(theirs, mine)
    return differing if _are_small(differing, _frozen_summaries(mine), num_trained) else []


def likely_to_differ(description: Mapping[str, Any], num_trained: int) -> list[str]:
    """Return the frozen parameters that a later process may draw anew, if they are small.

    A site that begins a run alone has no other model to compare with. These are all frozen
    parameters of a model without a large base, and otherwise PEFT's copies.
    """
    frozen = _frozen_summaries(description)
    if _are_small(list(frozen), frozen, num_trained):
        return list(frozen)
    copies = [name for name in frozen if _COPY_OF_PEFT in name]
    return copies if _are_small(copies, frozen, num_trained) else []


def _are_small(names: list[str], frozen: Mapping[str, Summary], num_trained: int) -> bool:
    num_values = sum(frozen[name]["numel"] for name in names)
    model_values = num_trained + sum(summary["numel"] for summary in frozen.values())
    return num_values <= min(VALUES_MAX, SHARE_MAX * model_values)
