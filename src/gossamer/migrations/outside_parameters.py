"""Runs that began up to 0.5.0, whose vectors lack the parameters outside a program's model."""

from collections.abc import Mapping
from typing import Any

FOLDERS = "the list of models"
"""Among the settings in the description of a program's model, since 0.6.0."""

STAYS_LOCAL = (
    "the optimizer trains parameters outside the model, and this run began before 0.6.0 without "
    "them: they are neither exchanged nor restored. A new run does both"
)


def lacks_outside(label: Mapping[str, Any]) -> bool:
    """Return whether a worker's checkpoint is of such a run."""
    return FOLDERS not in (label.get("model") or {}).get("settings", {})
