"""Gives a checkpoint's tensors the files and names that `from_pretrained` needs.

Only a program can build its model, so these come from a *template* that it has saved: its final
model, or one without the trained weights.
"""

from __future__ import annotations

import math
import re
import shutil
from collections.abc import Iterable
from pathlib import Path

import torch

from gossamer.cluster.storage.tensor_file import write_tensors
from gossamer.errors import CheckpointError
from gossamer.utils.stored_tensors import StoredTensors

_WEIGHTS = "model.safetensors"
# PEFT saves a parameter without the name of its adapter.
_ADAPTER = re.compile(r"(?<=lora_magnitude_vector)\..*|(\.modules_to_save)?\.default\b")


def complete_from(template: Path, out: Path, parameters: Iterable[str]) -> None:
    """Complete each model in `out` whose template has a configuration, if their tensors fit."""
    for path in sorted(out.rglob(_WEIGHTS)):
        part = path.parent.relative_to(out)
        if any((template / part).glob("*config.json")):
            names = {name.removeprefix(f"{part}.") for name in parameters}
            complete_in_place(template / part, path, names)


def saved_tensor(model: Path, name: str) -> torch.Tensor:
    """Return a program's tensor from the folder of its model. Raises `CheckpointError`."""
    for path in sorted(model.rglob("*.safetensors")):
        stored = StoredTensors(path)
        inner = name.removeprefix(f"{path.parent.relative_to(model)}.")
        for candidate in (inner, _ADAPTER.sub("", inner)):
            if candidate in stored:
                return stored[candidate]
    raise CheckpointError(f"{model} has no tensor {name!r}")


def complete_in_place(template: Path, weights: Path, parameters: set[str]) -> bool:
    """Give a file of `weights` the template's names, other tensors and other files.

    Returns False, and changes nothing, if the template has no place for one of the `parameters`.
    """
    trained = StoredTensors(weights)
    files = [StoredTensors(path) for path in template.glob("*.safetensors")]
    sources = {name: (file, name) for file in files for name in file}
    is_adapter = (template / "adapter_config.json").is_file()
    renamed = {_ADAPTER.sub("", name) if is_adapter else name: name for name in trained}
    if all(new in sources for new, name in renamed.items() if name in parameters):
        sources |= {new: (trained, name) for new, name in renamed.items() if new in sources}
    elif not is_adapter and _numel(trained) >= sum(map(_numel, files)):  # nothing is frozen
        sources = {name: (trained, name) for name in trained}
    else:
        return False
    forms = {new: file.form(name) for new, (file, name) in sources.items()}
    blank = {new: torch.empty(form[0], dtype=form[1], device="meta") for new, form in forms.items()}
    written = trained.path.with_suffix(".partial")
    write_tensors(written, blank, lambda new: sources[new][0][sources[new][1]])
    trained.path.unlink()
    name = re.sub(r"-\d+-of-\d+", "", files[0].path.name) if files else _WEIGHTS
    written.rename(written.with_name(name))
    for path in template.iterdir():
        if path.is_file() and not re.search(r"\.(safetensors|bin|pth?)\b", path.name):
            shutil.copy(path, written.parent)
    return True


def _numel(file: StoredTensors) -> int:
    return sum(math.prod(file.form(name)[0]) for name in file)
