"""The file with a simulated run's averaged model of the lowest held-out loss so far."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open
from torch import Tensor

from gossamer.core.files.checkpoint_folders import check_version
from gossamer.core.files.stored_tensors import save_atomically
from gossamer.errors import CheckpointError
from gossamer.runtime.membership.protocol import BestRound
from gossamer.training.devices import to_host
from gossamer.training.engine import Engine

SCHEMA_VERSION = 1


def read_best(path: Path | None) -> tuple[BestRound | None, list[Any]]:
    """Return the file's round, and the shapes of parameters and buffers, if it exists."""
    if path is None or not path.is_file():
        return None, []
    try:
        with safe_open(path, "pt") as file:
            text = file.metadata()["gossamer"]
    except SafetensorError, KeyError, TypeError:
        raise CheckpointError(f"{path} is damaged; remove it") from None
    check_version(path, text.encode(), [SCHEMA_VERSION])
    about = json.loads(text)
    return BestRound.model_validate(about["best"], strict=False), about["shapes"]


def write_best(path: Path, best: BestRound, engine: Engine, vectors: Sequence[Tensor]) -> None:
    """Replace the file by a model's parameters, buffers and counters. Raises `OSError`."""
    buffers = engine.buffer_layout
    shapes = [
        [(name, shape) for name, shape, _ in engine.layout.fingerprint()],
        list(zip(buffers.names, buffers.shapes.values(), strict=True)),
    ]
    about = {"schema_version": SCHEMA_VERSION, "best": best.model_dump(), "shapes": shapes}
    tensors = dict(zip(("parameters", "buffers", "counters"), map(to_host, vectors), strict=True))
    save_atomically(path, tensors, {"gossamer": json.dumps(about)})
