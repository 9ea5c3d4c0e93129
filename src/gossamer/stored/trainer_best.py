"""The label of a Trainer's best weights, in a worker's folder."""

from collections.abc import Mapping
from typing import Any

LABEL_VERSION = 2


def open_label(label: Mapping[str, Any]) -> dict[str, Any]:
    """Return a label in today's form. Version 1 has no number, and no history of scores."""
    if "version" in label:
        return dict(label)
    return {**label, "version": LABEL_VERSION, "since": 0, "saved": []}
