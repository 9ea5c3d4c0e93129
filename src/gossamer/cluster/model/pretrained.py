"""Gives a checkpoint's tensors the files and names that `from_pretrained` needs.

Only a program can build its model, so these come from a *template* that it has saved: its final
model, or one without the trained weights.
"""

import math
import re
import shutil
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

import torch

from gossamer.cluster.checkpoints.tensor_file import write_tensors
from gossamer.cluster.model.loading import OTHER_WEIGHTS, WEIGHTS, Loading
from gossamer.cluster.model.read_back import tensor_files
from gossamer.core.files.run_files import EMA_WEIGHTS, OUTSIDE_MODEL
from gossamer.core.files.stored_tensors import StoredTensors
from gossamer.errors import CheckpointError

_HAS_WEIGHTS = re.compile(r"\.(safetensors|bin|pth?)\b")
# PEFT saves a parameter without the name of its adapter. This is for folders without a `Loading`.
_ADAPTER = re.compile(r"(?<=lora_magnitude_vector)\..*|(\.modules_to_save)?\.default\b")


def complete_from(template: Path, out: Path, parameters: Iterable[str]) -> None:
    """Complete each model in `out` whose template has a configuration, if their tensors fit."""
    for path in sorted(out.rglob(WEIGHTS)):
        part = path.parent.relative_to(out)
        if any((template / part).rglob("*config.json")):
            names = {name.removeprefix(f"{part}.") for name in parameters}
            complete_in_place(template / part, path, names)


def saved_tensor(model: Path, name: str) -> torch.Tensor:
    """Return a program's tensor from the folder of its models. Raises `CheckpointError`."""
    places = saved_places(model, [name])
    if name not in places:
        raise CheckpointError(f"{model} has no tensor {name!r}")
    file, stored = places[name]
    return file[stored]


def saved_places(model: Path, names: Collection[str]) -> dict[str, tuple[StoredTensors, str]]:
    """Return the file and the stored name of each of a program's tensors that its folder has."""
    places: dict[str, tuple[StoredTensors, str]] = {}
    # Each part costs a pass over all names, and a list of parameters has as many parts as names.
    folders = {path.name for path in model.glob("*/")}
    parts = sorted(folders.intersection(name.partition(".")[0] for name in names))
    for part in (*parts, ""):  # one of several models, or not
        prefix = f"{part}." if part else ""
        wanted = {name.removeprefix(prefix) for name in names if name.startswith(prefix)}
        found = tensor_files(model / part)
        files = {path: file for path, file in found.items() if _is_of_model(path)}
        by_file = _program_names(model / part, files, wanted)
        # The other weights come first, as the library's files may have stale copies of them.
        for path in sorted(by_file, key=lambda path: path != OTHER_WEIGHTS):
            for stored, name in by_file[path].items():
                places.setdefault(prefix + name, (files[path], stored))
    return places


def complete_in_place(template: Path, weights: Path, parameters: set[str]) -> bool:
    """Give a file of `weights` the template's names, other tensors and other files.

    Returns False, and changes nothing, if the template has no place for one of the `parameters`.
    """
    trained = StoredTensors(weights)
    files = {path: file for path, file in tensor_files(template).items() if _is_of_model(path)}
    names = _program_names(template, files, trained)
    placed = {name for of_file in names.values() for name in of_file.values()}
    if parameters <= placed:
        written = {}
        for path, file in files.items():
            written[path] = (weights.parent / path).with_suffix(".partial")
            _write_replaced(written[path], file, trained, names[path])
        weights.unlink()
        for path, partial in written.items():
            partial.rename(weights.parent / path)
    elif not _takes_program_names(template, files, trained):
        return False
    for source in filter(Path.is_file, template.rglob("*")):
        path = source.relative_to(template).as_posix()
        is_index = path.endswith(".index.json")
        is_wanted = parameters <= placed if is_index else not _HAS_WEIGHTS.search(source.name)
        if is_wanted and _is_of_model(path):
            (weights.parent / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(source, weights.parent / path)
    return True


def _is_of_model(path: str) -> bool:
    return path.partition("/")[0] not in (EMA_WEIGHTS, OUTSIDE_MODEL)


def _program_names(
    folder: Path, files: Mapping[str, StoredTensors], wanted: Collection[str]
) -> dict[str, dict[str, str]]:
    """Return, by file and stored name, the `wanted` names of the program that a folder has."""
    loading = Loading.read(folder)
    renamed = {} if loading is None else loading.renamed
    unnamed = {}
    if loading is None and (folder / "adapter_config.json").is_file():
        unnamed = {_ADAPTER.sub("", name): name for name in wanted}
    found = {}
    for path, file in files.items():
        known = unnamed | renamed.get(path, {})
        names = {stored: known.get(stored, stored) for stored in file}
        found[path] = {stored: name for stored, name in names.items() if name in wanted}
    return found


def _write_replaced(
    path: Path, file: StoredTensors, trained: StoredTensors, names: Mapping[str, str]
) -> None:
    """Write a copy of a file, in which the tensors in `names` have the `trained` values."""

    def values(stored: str) -> torch.Tensor:
        return trained[names[stored]] if stored in names else file[stored]

    blank = {}
    for stored in file:
        shape, dtype = trained.form(names[stored]) if stored in names else file.form(stored)
        blank[stored] = torch.empty(shape, dtype=dtype, device="meta")
    path.parent.mkdir(parents=True, exist_ok=True)
    write_tensors(path, blank, values)


def _takes_program_names(
    template: Path, files: Mapping[str, StoredTensors], trained: StoredTensors
) -> bool:
    """Return whether the `trained` file can replace all of the template's.

    Transformers splits and joins some tensors when it saves them, and also loads them as they were.
    """
    has_usual_files = all(re.fullmatch(r"model(-\d+-of-\d+)?\.safetensors", path) for path in files)
    is_adapter = (template / "adapter_config.json").is_file()
    is_all_trained = _numel(trained) >= sum(map(_numel, files.values()))
    return has_usual_files and not is_adapter and is_all_trained


def _numel(file: StoredTensors) -> int:
    return sum(math.prod(file.form(name)[0]) for name in file)
