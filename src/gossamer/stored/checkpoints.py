"""The `state.json` of a checkpoint of a worker, a syncer or the simulator."""

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from safetensors import SafetensorError, safe_open

from gossamer.errors import CheckpointError
from gossamer.notices import notify_once
from gossamer.stored.settings import has_default_rule, open_configuration

VERSION = 13
"""That of all checkpoints that are written."""

VERSIONS = tuple(range(1, VERSION + 1))
"""Those that open. Up to 0.11.0, the version depended on what a checkpoint held."""

# Marks of an opened document. They stay in one that is written again beside the same tensors.
_CONVERTED = "converted"
_UNSEALED = "unsealed"
_OTHER_CUT = "other_cut"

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


def open_checkpoint(document: dict[str, Any]) -> dict[str, Any]:
    """Return a checkpoint's document; one of an unknown version, or of none, as it is."""
    if document.get("schema_version") not in VERSIONS[:-1]:
        return document
    opened: dict[str, Any] = document | {"schema_version": VERSION, _CONVERTED: True}
    for key in document.keys() & {"settings", "header"}:  # the latter is a simulation's
        if isinstance(document[key], dict):
            opened[key] = open_configuration(document[key])
            opened[_OTHER_CUT] = _had_other_cut(document[key].get("method", {}))
            opened[key].pop("task_revision", None)
    if opened.get(_OTHER_CUT):
        opened.pop("remainder", None)  # a copy of a learner's counters, which it sends again
    return opened


def is_converted(document: Mapping[str, Any]) -> bool:
    """Return whether an earlier release has written the tensors of an opened checkpoint."""
    return _CONVERTED in document


def has_other_cut(document: Mapping[str, Any]) -> bool:
    """Return whether an opened checkpoint's fragments may differ from today's for its settings."""
    return bool(document.get(_OTHER_CUT))


def tell_of_rules(document: Mapping[str, Any]) -> None:
    """Tell the user if a run resumes from the checkpoint of an earlier release."""
    if not is_converted(document):
        return
    text = "an earlier release began this run, which goes on with this release's rules"
    if has_other_cut(document):
        text += (
            "; its fragments are cut anew, with the same weights, and without the messages under "
            "way and the codec's rounding errors"
        )
    notify_once("todays_rules", text, severity="info")


def _had_other_cut(method: Mapping[str, Any]) -> bool:
    """Return whether stored settings are of Decoupled DiLoCo's default rule up to 0.6.0.

    It kept tensors whole, which `merge = "rda"` still does. Up to 0.5.0 it also had a fragment for
    each inner step, up to 24, and not a number for the model's size.
    """
    if not has_default_rule(method):
        return False
    has_other_count = method.get("fragments") is None and method.get("former_fragments") != 0
    is_before_0_7 = "began_with" not in method and method.get("former_rules", True)
    splits_today = (method.get("merge"), method["fragmentation"]) == ("average", "balanced")
    return bool(has_other_count or (is_before_0_7 and splits_today))


def read_unsealed(folder: Path, state: bytes) -> dict[str, Any] | None:
    """Return the document of a checkpoint of 0.1.0, without checksums; None for any other.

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


def is_unsealed(document: Mapping[str, Any]) -> bool:
    """Return whether a document has come from `read_unsealed`."""
    return _UNSEALED in document
