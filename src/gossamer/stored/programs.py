"""What a program's checkpoint says of its place in the data, and of the parameters that it has."""

from collections.abc import Iterable, Mapping
from typing import Any

from gossamer.notices import notify_once

FOLDERS = "the list of models"
"""Among the settings in the description of a program's model, since 0.6.0."""

STAYS_LOCAL = (
    "the optimizer trains parameters outside the model, and this run began before 0.6.0 without "
    "them: they are neither exchanged nor restored. A new run does both"
)


def lacks_outside(label: Mapping[str, Any]) -> bool:
    """Return whether a worker's checkpoint is of a run that exchanges only its model."""
    return FOLDERS not in (label.get("model") or {}).get("settings", {})


def exchanges_any_of(paths: Iterable[str], label: Mapping[str, Any]) -> bool:
    """Return whether a checkpoint's run exchanges parameters of the modules at these paths.

    Up to 0.11.0 it did so with an `AveragedModel` that the program had not frozen.
    """
    starts = tuple(f"'{path}." for path in paths)
    described = (label.get("model") or {}).items()
    return any(
        key.startswith("trained parameter") and own.startswith(starts) for key, own in described
    )


def open_order(saved: Any) -> Any:
    """Return a site's account of the data order, if it has one, with a notice if it is converted.

    Up to 0.6.0, a division had no version. Sites took the examples of an unshuffled dataset in
    turn, one at a time, which `block` can say. Streams and ranks' parts had other orders.
    """
    if not saved or saved["division"].get("version"):
        return saved
    notify_once(
        "data_converted",
        "this run began before 0.7.0, and goes on at the same step and epoch in today's order of "
        "the data. With a stream, a sampler of your own or several ranks at a site, this epoch may "
        "repeat and skip some examples",
        severity="info",
    )
    return {**saved, "division": {**saved["division"], "version": 1, "block": 1}}
