"""The files that a process leaves in its folder when it has finished."""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from gossamer.cluster.storage.abandoned import RESULTS, move_aside
from gossamer.cluster.storage.remote import UrlCopy
from gossamer.cluster.storage.tensor_file import read_into, write_tensors
from gossamer.comm.state import kept_from, kept_of, tensors_by_name
from gossamer.errors import CheckpointError
from gossamer.membership.lineage import last_generation
from gossamer.membership.protocol import Rollback
from gossamer.mixing.anchored_average import ANCHOR, Anchored
from gossamer.training.layout import Slot
from gossamer.training.replica import Replica
from gossamer.utils.checkpoint_folders import remove
from gossamer.utils.files import to_json, write_atomically
from gossamer.utils.run_files import FINAL, SUMMARY
from gossamer.utils.stored_tensors import StoredTensors, read_values


def write_summary(root: Path, summary: dict[str, Any]) -> None:
    """Write `summary.json`, whole or not at all. Raises `OSError` where the disk is full."""
    root.mkdir(parents=True, exist_ok=True)
    write_atomically(root / SUMMARY, to_json(summary, indent=1))


def read_summary(root: Path) -> dict[str, Any]:
    """Return a process's `summary.json`; empty if it is missing or damaged."""
    try:
        summary = json.loads((root / SUMMARY).read_bytes())
    except (OSError, ValueError):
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


def write_final(root: Path, replica: Replica, anchored: Anchored | None = None) -> None:
    """Write `final.safetensors`, the worker's parameters and buffers after the last round.

    Raises `OSError` where the disk is full or may not be written to; nothing half-written stays.
    """
    root.mkdir(parents=True, exist_ok=True)
    path = root / FINAL
    target = root / ".final.partial"
    tensors = tensors_by_name(replica, {}) | (anchored.tensors() if anchored else {})
    if replica.ema_shapes:
        tensors |= kept_of(replica)
    if anchored and anchored.anchor.equal(replica.parameters):  # as after a last merge
        del tensors[ANCHOR]
    try:
        write_tensors(target, tensors)
        target.rename(path)
    except OSError as error:
        target.unlink(missing_ok=True)
        raise OSError(f"cannot write {path}: {error}") from None


def saved_parameters(path: Path, replica: Replica) -> dict[str, Callable[[], Tensor]]:
    """Return what reads each parameter from a file with a replica's vectors; {} without one."""
    try:
        stored = StoredTensors(path)
    except CheckpointError:
        return {}

    def read(slot: Slot) -> Tensor:
        values = torch.empty(slot.numel, dtype=replica.parameters.dtype, device="cpu")
        with stored.opened() as file:
            read_values(file, stored.offset("parameters") + slot.offset * values.itemsize, values)
        return values

    return {slot.name: partial(read, slot) for slot in replica.layout.slots}


def read_final(path: Path, replica: Replica) -> None:
    """Load a file of `write_final` into a replica. Raises `CheckpointError`."""
    stored, targets = StoredTensors(path), tensors_by_name(replica, {})
    if not all(name in stored and stored.fits(name, own) for name, own in targets.items()):
        raise CheckpointError(f"{path} is of another model")
    read_into(stored, targets)
    replica.kept = kept_from(stored, replica) or replica.kept
