"""The files that a process leaves in its folder when it has finished."""

import json
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from gossamer.cluster.storage.abandoned import RESULTS, move_aside
from gossamer.cluster.storage.model_index import ModelIndex, read_place
from gossamer.cluster.storage.remote import UrlCopy
from gossamer.cluster.storage.tensor_file import read_into, write_tensors
from gossamer.comm.mixing.anchored_average import ANCHOR, Anchored
from gossamer.comm.state import kept_from, kept_of, tensors_by_name
from gossamer.core.files.atomic import to_json, write_atomically
from gossamer.core.files.checkpoint_folders import remove
from gossamer.core.files.run_files import FINAL, PROGRAM_MODEL, REVISED, SUMMARY, UNREVISED_MODEL
from gossamer.core.files.stored_tensors import StoredTensors, read_values
from gossamer.errors import CheckpointError
from gossamer.runtime.membership.lineage import last_generation
from gossamer.runtime.membership.protocol import Rollback
from gossamer.training.layout import Slot
from gossamer.training.replica import Replica

_INDEX = "model_index"  # in `final.safetensors`, if the program's model has some of its tensors


def write_summary(root: Path, summary: dict[str, Any]) -> None:
    """Write `summary.json`, whole or not at all. Raises `OSError` where the disk is full."""
    root.mkdir(parents=True, exist_ok=True)
    write_atomically(root / SUMMARY, to_json(summary, indent=1))


def read_summary(root: Path) -> dict[str, Any]:
    """Return a process's `summary.json`; empty if it is missing or damaged."""
    try:
        summary = json.loads((root / SUMMARY).read_bytes())
    except OSError, ValueError:
        return {}
    return summary if isinstance(summary, dict) else {}


def supersede_results(root: Path | None, model: str, copies: UrlCopy | None) -> None:
    """Move a worker's model and summary to `superseded/`, as they are not the run's result."""
    names = (model, FINAL, SUMMARY)
    if root is not None:
        target = root / "superseded"
        remove(target)
        target.mkdir()
        for name in names:
            if (root / name).exists():
                (root / name).rename(target / name)
    if copies is not None:
        copies.withdraw(names)


def abandon_results(root: Path, rollbacks: Sequence[Rollback]) -> None:
    """Move a process's model and summary aside, if they are from before the last rollback."""
    if read_summary(root).get("generation", 0) < last_generation(rollbacks):
        for name in RESULTS:
            move_aside(root / name, rollbacks)


def unrevised_in(root: Path) -> Path:
    """Return the folder with the model from the loop's end, in a worker's folder."""
    return root / (UNREVISED_MODEL if read_summary(root).get(REVISED) else PROGRAM_MODEL)


def write_final(root: Path, replica: Replica, anchored: Anchored | None = None) -> None:
    """Write `final.safetensors`, the worker's parameters and buffers after the last round.

    Raises `OSError` where the disk is full or may not be written to; nothing half-written stays.
    """
    tensors = tensors_by_name(replica, {}) | (anchored.tensors() if anchored else {})
    if replica.ema_shapes:
        tensors |= kept_of(replica)
    if anchored and anchored.anchor.equal(replica.parameters):  # as after a last merge
        del tensors[ANCHOR]
    _write_final(root, tensors)


def write_final_beside_model(root: Path, replica: Replica) -> None:
    """Do as `write_final` does, but only refer to the tensors that the program's `model/` has."""
    index = ModelIndex.of(root / PROGRAM_MODEL, replica)
    tensors = tensors_by_name(replica, {}) | kept_of(replica) | {_INDEX: index.encoded()}
    if index.parameters:
        del tensors["parameters"]
    for name in index.kept:
        del tensors[f"kept.{name}"]
    _write_final(root, tensors)


def _write_final(root: Path, tensors: dict[str, Tensor]) -> None:
    root.mkdir(parents=True, exist_ok=True)
    path = root / FINAL
    target = root / ".final.partial"
    try:
        write_tensors(target, tensors)
        target.rename(path)
    except OSError as error:
        target.unlink(missing_ok=True)
        raise OSError(f"cannot write {path}: {error}") from None


def _index_in(stored: StoredTensors) -> ModelIndex:
    return ModelIndex.decoded(stored[_INDEX]) if _INDEX in stored else ModelIndex({}, {})


def model_files_of(final: Path) -> list[Path]:
    """Return the files that a worker's `final.safetensors` refers to. Raises `CheckpointError`."""
    return [unrevised_in(final.parent) / file for file in _index_in(StoredTensors(final)).files()]


def has_final(root: Path) -> bool:
    """Return whether a worker's folder has `final.safetensors`, and the files that it refers to."""
    try:
        return all(path.is_file() for path in model_files_of(root / FINAL))
    except CheckpointError:
        return False


def saved_parameters(path: Path, replica: Replica) -> dict[str, Callable[[], Tensor]]:
    """Return what reads each parameter from a file with a replica's vectors; {} without one."""
    try:
        stored = StoredTensors(path)
        places = _index_in(stored).parameters
    except CheckpointError:
        return {}
    model = unrevised_in(path.parent)

    def read(slot: Slot) -> Tensor:
        if places:
            return read_place(model, places[slot.name]).view(-1).to(replica.parameters.dtype)
        values = torch.empty(slot.numel, dtype=replica.parameters.dtype, device="cpu")
        with stored.opened() as file:
            read_values(file, stored.offset("parameters") + slot.offset * values.itemsize, values)
        return values

    return {slot.name: partial(read, slot) for slot in replica.layout.slots}


def read_final(path: Path, replica: Replica) -> None:
    """Load a file of `write_final` into a replica. Raises `CheckpointError`."""
    stored = StoredTensors(path)
    targets = tensors_by_name(replica, {})
    index = _index_in(stored)
    model = unrevised_in(path.parent)
    if index.parameters:
        del targets["parameters"]
    if not all(name in stored and stored.fits(name, own) for name, own in targets.items()):
        raise CheckpointError(f"{path} is of another model")
    if index.parameters:
        _read_parameters(model, index, replica)
    read_into(stored, targets)
    kept = kept_from(stored, replica)
    for name, place in index.kept.items():
        kept |= kept_from({f"kept.{name}": read_place(model, place)}, replica)
    replica.kept = kept or replica.kept


def _read_parameters(model: Path, index: ModelIndex, replica: Replica) -> None:
    if index.parameters.keys() != set(replica.layout.names):
        raise CheckpointError(f"{model} is another model")
    for slot in replica.layout.slots:
        values = read_place(model, index.parameters[slot.name]).view(-1)
        if len(values) != slot.numel:
            raise CheckpointError(f"{model} is another model")
        replica.parameters[slot.offset : slot.end].copy_(values.to(replica.parameters.dtype))
