"""Checkpoints of the first release, which have no checksums."""

import json
from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open

from gossamer.errors import CheckpointError

_UNSEALED = "unsealed"  # marks their documents in memory
_SYNCER_FIELDS: dict[str, Any] = {"run_id": (str, type(None)), "state": dict}
_WORKER_FIELDS: dict[str, Any] = _SYNCER_FIELDS | {
    "steps_completed": int,
    "samples_completed": int,
    "learning_rate": (int, float),
}
_SIMULATION_FIELDS: dict[str, Any] = {
    "header": dict,
    "begun": dict,
    "workers": dict,
    "round": int,
    "time_ns": int,
}


def read_unsealed(folder: Path, state: bytes) -> dict[str, Any] | None:
    """Return the document of a checkpoint that was written without checksums; None for any other.

    Args:
        state: the content of its `state.json`.

    Raises `CheckpointError` where a field or a file is missing, or a file is cut short.
    """
    try:
        document = json.loads(state)
    except ValueError:
        return None
    if not isinstance(document, dict) or document.get("schema_version") != 1:
        return None
    if not document.keys().isdisjoint({"files", "checksum", "generation"}):
        return None
    if "header" in document:
        fields, files = _SIMULATION_FIELDS, sorted(folder.glob("*.safetensors"))
    elif "steps_completed" in document:
        fields, files = _WORKER_FIELDS, [folder / "worker.safetensors"]
    else:
        fields, files = _SYNCER_FIELDS, [folder / "syncer.safetensors"]
    for name, kinds in fields.items():
        if name not in document or not isinstance(document[name], kinds):
            raise CheckpointError(f"{folder / 'state.json'} is damaged: it has no valid {name!r}")
    for path in files:
        try:
            with safe_open(path, framework="numpy"):  # compares the header with the file's length
                pass
        except (OSError, SafetensorError) as error:
            raise CheckpointError(f"{path} is damaged: {error}") from None
    return document | {"generation": 0, _UNSEALED: True}


def is_unsealed(document: dict[str, Any]) -> bool:
    """Return whether a document has come from `read_unsealed`."""
    return _UNSEALED in document
