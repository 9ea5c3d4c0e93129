"""The record of how to load a program's saved model, and the Python lines that do it.

The process that saves a model writes the record beside it, as only that process has the model.
"""

import json
import keyword
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Literal

from pydantic import BaseModel, StringConstraints, ValidationError

from gossamer.core.files.run_files import EMA_WEIGHTS, OUTSIDE_MODEL
from gossamer.printing import tensors_named

RECORD = "loading.json"
WEIGHTS = "model.safetensors"
EXTRA_STATE = "extra_state.pt"
OTHER_WEIGHTS = "other_weights.safetensors"

_DottedName = Annotated[str, StringConstraints(pattern=r"^[\w.]*$")]


class Loading(BaseModel, frozen=True):
    """The instructions for loading the model in one folder.

    Attributes:
        way: "weights" go into a model that the user builds, and "adapters" onto its base. With
            "from_pretrained" and "constructor" the class reads the folder; "unknown" if it has
            neither.
        module, class_name: of the model; no module if the class is the program's own.
        is_partial: the weights are not the model's whole state dict.
        has_extra_state: that state dict has other values than tensors, on which `load_model` fails.
        adapters: the subfolder of each adapter, by name; the active ones come first.
        others: the trained tensors that this way leaves out, and that are in `OTHER_WEIGHTS`.
        renamed: by file and stored name, the program's name of each tensor that has another.
    """

    schema_version: Literal[1] = 1
    way: Literal["weights", "adapters", "from_pretrained", "constructor", "unknown"]
    module: _DottedName = ""
    class_name: _DottedName = ""
    is_partial: bool = False
    has_extra_state: bool = False
    adapters: dict[str, str] = {}
    active_adapters: list[str] = []
    others: list[str] = []
    renamed: dict[str, dict[str, str]] = {}

    def write(self, folder: Path) -> None:
        """Write the record into the model's folder. Raises `OSError`."""
        (folder / RECORD).write_text(self.model_dump_json(indent=1) + "\n", encoding="utf-8")

    @classmethod
    def read(cls, folder: Path) -> Loading | None:
        """Return the record in a model's folder; None if it has none that this release knows."""
        try:
            return cls.model_validate_json((folder / RECORD).read_bytes())
        except OSError, ValidationError:
            return None


def loading_code(root: Path) -> list[str]:
    """Return the lines of Python that load all that a program has saved in the folder `root`."""
    lines: list[str] = []
    for folder in (root, *sorted(filter(Path.is_dir, root.iterdir()))):
        loading = Loading.read(folder)
        if loading is not None:
            lines += _lines_for(loading, folder, "model" if folder == root else _variable(folder))
    for name in (OUTSIDE_MODEL, EMA_WEIGHTS):
        if lines and (root / name / WEIGHTS).is_file():
            lines.append("from safetensors.torch import load_file")
            lines.append(f"{name} = load_file({_quoted(root / name / WEIGHTS)})  # tensors by name")
    return list(dict.fromkeys(lines))  # each import once


def _variable(folder: Path) -> str:
    name = folder.name.replace("-", "_")
    return name if name.isidentifier() and not keyword.iskeyword(name) else f"model_{name}"


def _quoted(text: str | Path) -> str:
    return json.dumps(str(text), ensure_ascii=False)


def _lines_for(loading: Loading, folder: Path, model: str) -> Iterator[str]:
    kind = loading.class_name
    if loading.way == "weights" and loading.has_extra_state:
        yield "from safetensors.torch import load_file"
        yield f"# first build `{model}` as your program does"
        yield f"{model}.load_state_dict(load_file({_quoted(folder / WEIGHTS)}), strict=False)"
    elif loading.way == "weights":
        strict = ", strict=False" if loading.is_partial else ""
        yield "from safetensors.torch import load_model"
        yield f"# first build `{model}` as your program does"
        yield f"load_model({model}, {_quoted(folder / WEIGHTS)}{strict})"
    elif loading.way == "adapters":
        yield from _adapter_lines(loading, folder, model)
    elif loading.way == "unknown":
        yield f"# load `{model}` from {_quoted(folder)}, which {kind}.save_pretrained has written"
    else:
        yield f"from {loading.module} import {kind}" if loading.module else f"# import your {kind}"
        loader = kind if loading.way == "constructor" else f"{kind}.from_pretrained"
        yield f"{model} = {loader}({_quoted(folder)})"
    if loading.others:
        yield "from safetensors.torch import load_file"
        yield f"# if `{model}` lacks {tensors_named(loading.others)}, add that as your program does"
        yield f"{model}.load_state_dict(load_file({_quoted(folder / OTHER_WEIGHTS)}), strict=False)"
    if (folder / EXTRA_STATE).is_file():
        yield "import torch"
        yield f"{model}.load_state_dict(torch.load({_quoted(folder / EXTRA_STATE)}), strict=False)"


def _adapter_lines(loading: Loading, folder: Path, model: str) -> Iterator[str]:
    yield "from peft import PeftModel"
    yield f"# first build `{model}` as your program does, but without adapters"
    for number, (name, subfolder) in enumerate(loading.adapters.items()):
        arguments = _quoted(folder / subfolder)
        if number or name != "default":
            arguments += f", {_quoted(name)}"
        if number:
            yield f"{model}.load_adapter({arguments})"
        else:
            yield f"{model} = PeftModel.from_pretrained({model}, {arguments})"
    if len(loading.active_adapters) > 1:
        yield f"{model}.base_model.set_adapter({json.dumps(loading.active_adapters)})"
