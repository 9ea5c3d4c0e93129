"""The label of a Trainer's best weights, in a worker's folder."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from gossamer.errors import UnknownVersion

LABEL_VERSION = 2


def open_label(label: Mapping[str, Any], path: Path) -> dict[str, Any]:
    """Return a label in today's form. Version 1 has no number, and no history of scores."""
    if "version" not in label:
        return {**label, "version": LABEL_VERSION, "since": 0, "saved": []}
    if label["version"] != LABEL_VERSION:
        raise UnknownVersion.of(path, label["version"], (1, LABEL_VERSION))
    return dict(label)
