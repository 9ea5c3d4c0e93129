"""The files that a process leaves in its folder when it has finished.

A replica's tensors are written once: `ModelIndex` has their places in a program's saved model. A
program saves its model in its own way, which may rename, join or transpose tensors. So a place
counts only if a sample of its values is the replica's.

A program may set other weights after its loop, and a *revised* model with those then replaces the
final one. The summary says so, and the model from the loop's end stays beside it.
"""

import json
import os
import shutil
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossamer.cluster.bucket.home import Home
from gossamer.cluster.bucket.remote import UrlCopy
from gossamer.cluster.bucket.url_store import UrlStore
from gossamer.cluster.checkpoints.abandoned import RESULTS, move_aside
from gossamer.cluster.checkpoints.tensor_file import read_into, write_tensors
from gossamer.cluster.model.pretrained import complete_in_place, saved_places
from gossamer.cluster.model.read_back import has_values
from gossamer.comm.state import kept_from, kept_of, tensors_by_name
from gossamer.core.files.atomic import link_or_copy, to_json, write_atomically
from gossamer.core.files.checkpoint_folders import appear, remove, written_atomically
from gossamer.core.files.run_files import (
    FINAL,
    PROGRAM_MODEL,
    REVISED,
    REVISED_ELSEWHERE,
    SUMMARY,
    UNREVISED_MODEL,
)
from gossamer.core.files.stored_tensors import StoredTensors, read_values
from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.values import as_one_call
from gossamer.decoupled.anchored_average import ANCHOR, Anchored
from gossamer.errors import CheckpointError
from gossamer.runtime.membership.lineage import last_generation
from gossamer.runtime.membership.protocol import Rollback
from gossamer.training.layout import Slot
from gossamer.training.replica import Replica

Place = Sequence[str]
"""The path of a file within a model's folder, and the name of a tensor in that file."""
_INDEX = "model_index"  # in `final.safetensors`, if the program's model has some of its tensors


class ModelIndex(NamedTuple):
    """The places of all trained parameters or of none, and those of some of `Replica.kept`."""

    parameters: Mapping[str, Place]
    kept: Mapping[str, Place]

    @classmethod
    @as_one_call
    def of(cls, model: Path, replica: Replica) -> ModelIndex:
        """Find a replica's tensors in the folder of its saved model. Raises `CheckpointError`."""
        trained = [name for slot in replica.layout.slots for name in (slot.name, *slot.aliases)]
        places = saved_places(model, [*trained, *replica.kept])

        def place_of(names: Sequence[str], values: Tensor, *, may_cast: bool) -> Place | None:
            beat()
            for file, saved in (places[name] for name in names if name in places):
                if (may_cast or file.fits(saved, values)) and has_values(file, saved, values):
                    return file.path.relative_to(model).as_posix(), saved
            return None

        parameters: dict[str, Place] = {}
        for slot in replica.layout.slots:
            values = replica.parameters[slot.offset : slot.end]
            place = place_of((slot.name, *slot.aliases), values, may_cast=True)
            if place is None:
                parameters = {}
                break
            parameters[slot.name] = place
        kept = {name: place_of([name], own, may_cast=False) for name, own in replica.kept.items()}
        return cls(parameters, {name: place for name, place in kept.items() if place})

    def encoded(self) -> Tensor:
        """Return the index as bytes, to be stored beside tensors."""
        text = json.dumps({"schema_version": 1, **self._asdict()})
        return torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8)

    @classmethod
    def decoded(cls, stored: Tensor) -> ModelIndex:
        """Return the index that was `encoded`. Raises `CheckpointError`."""
        try:
            fields = json.loads(stored.numpy().tobytes())
            index = cls(fields["parameters"], fields["kept"])
            paths = list(map(Path, index.files()))
        except KeyError, TypeError, ValueError:
            raise CheckpointError("the index of a worker's final model is damaged") from None
        if any(path.is_absolute() or ".." in path.parts for path in paths):
            raise CheckpointError("the index of a worker's final model leads out of its folder")
        return index

    def files(self) -> list[str]:
        """Return the paths of the files that the places are in."""
        return sorted({file for file, _ in (*self.parameters.values(), *self.kept.values())})


def _read_place(model: Path, place: Place) -> Tensor:
    """Return the tensor at a place in a model's folder. Raises `CheckpointError`."""
    file, name = place
    stored = StoredTensors(model / file)
    if name not in stored:
        raise CheckpointError(f"{stored.path} has no tensor {name!r}")
    return stored[name]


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
            return _read_place(model, places[slot.name]).view(-1).to(replica.parameters.dtype)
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
        kept |= kept_from({f"kept.{name}": _read_place(model, place)}, replica)
    replica.kept = kept or replica.kept


def _read_parameters(model: Path, index: ModelIndex, replica: Replica) -> None:
    if index.parameters.keys() != set(replica.layout.names):
        raise CheckpointError(f"{model} is another model")
    for slot in replica.layout.slots:
        values = _read_place(model, index.parameters[slot.name]).view(-1)
        if len(values) != slot.numel:
            raise CheckpointError(f"{model} is another model")
        replica.parameters[slot.offset : slot.end].copy_(values.to(replica.parameters.dtype))


def write_revised(
    root: Path,
    parts: Mapping[str, Mapping[str, Tensor]],
    required: Collection[str],
    values: Callable[[str], Tensor],
) -> None:
    """Write the model in the worker's folder `root` anew, with other values for some tensors.

    The program's model may be gone, so frozen weights, names and configuration come from the files.

    Args:
        parts: the new tensors on the meta device, by the model's subfolder and by name.
        required, values: the names that the files must have, and a function that makes a tensor.
            These names begin with the subfolder.

    Raises `CheckpointError` if the tensors do not fit the files, and `OSError`.
    """

    def values_in(prefix: str, name: str) -> Tensor:
        return values(prefix + name)

    merged = unrevised_in(root)
    with written_atomically(root / f".{REVISED}") as out:
        for part, tensors in parts.items():
            prefix = f"{part}." if part else ""
            path = out / part / "model.safetensors"
            path.parent.mkdir(exist_ok=True)
            write_tensors(path, tensors, partial(values_in, prefix))
            names = {name for name in tensors if prefix + name in required}
            if not complete_in_place(merged / part, path, names):
                raise CheckpointError(f"they do not fit the tensors in {merged / part}")
        _link_other_parts(merged, out, parts)
    adopt_revised(root, root / f".{REVISED}")


def save_revised(root: Path, parts: Collection[str], save: Callable[[Path], None]) -> None:
    """Replace the model in the worker's folder `root` by one of any form. Raises `OSError`.

    Args:
        save: writes a folder with the subfolders `parts`.
    """
    out = root / f".{REVISED}"
    save(out)
    _link_other_parts(unrevised_in(root), out, parts)
    adopt_revised(root, out)


def _link_other_parts(merged: Path, out: Path, parts: Collection[str]) -> None:
    """Give the model in `out` the files of the subfolders beside `parts`, such as an EMA's."""
    for path in filter(Path.is_file, merged.rglob("*")):
        name = path.relative_to(merged)
        if "/".join(name.parent.parts) not in parts and not (out / name).exists():
            (out / name).parent.mkdir(parents=True, exist_ok=True)
            link_or_copy(path, out / name)


def adopt_revised(root: Path, revised: Path) -> None:
    """Move the folder `revised` to the place of the model in a worker's folder. Raises `OSError`.

    After each of the steps, an export gives either the unrevised or the revised model.
    """
    summary = read_summary(root)
    if not summary.get(REVISED):
        with written_atomically(root / UNREVISED_MODEL) as kept:
            shutil.copytree(
                root / PROGRAM_MODEL, kept, copy_function=link_or_copy, dirs_exist_ok=True
            )
        unknown = dict.fromkeys(key for key in summary if key.startswith("eval_"))  # of a run alone
        write_summary(root, summary | unknown | {REVISED: True})
    _date_after(revised, root / PROGRAM_MODEL)
    appear(revised, root / PROGRAM_MODEL)


def note_revised_elsewhere(root: Path) -> None:
    """Record in a worker's folder that the first site may have a newer model. Raises `OSError`."""
    write_summary(root, read_summary(root) | {REVISED_ELSEWHERE: True})


def _date_after(revised: Path, former: Path) -> None:
    """Make each new file a second younger than the one that it replaces, at least.

    A launcher may have fetched that one, and rsync tells files apart by their size and second.
    """
    for path in filter(Path.is_file, revised.rglob("*")):
        replaced = former / path.relative_to(revised)
        if replaced.is_file() and not replaced.samefile(path):
            modified_s = max(path.stat().st_mtime, replaced.stat().st_mtime + 1)
            os.utime(path, (modified_s, modified_s))


def upload_results(home: Home) -> None:
    """Copy the models and the summary in a worker's folder to its URL, if it has one."""
    if home.url is None:
        return
    store = UrlStore(home.url)

    def replace(name: str) -> None:
        if name != SUMMARY and name in store.names():  # the new model may have other files
            store.remove(name)
        top = home.folder / name
        for path in filter(Path.is_file, [top, *sorted(top.rglob("*"))]):
            store.put(path, path.relative_to(home.folder).as_posix())

    for name in (UNREVISED_MODEL, PROGRAM_MODEL, SUMMARY):
        store.attempt(partial(replace, name))
