"""The endings that releases up to 0.9.0 told apart by their messages."""

from typing import Any

_LABELS = {
    "stopped the run restarts, for a rollback": "stopped:restart",
    "finished the run restarts, for a rollback": "finished:restart",
    "refused the run has finished, with another program": "refused:changed",
    "spoilt the model was not delivered": "undelivered",
    "spoilt training has finished, but the model has not reached": "undelivered",
}


def current_outcome(line: str) -> str:
    """Return a line of an outcome file with today's label."""
    for beginning, label in _LABELS.items():
        if line.startswith(beginning):
            return f"{label} {line.partition(' ')[2]}"
    return line


def current_early_end(saved: dict[str, Any]) -> dict[str, Any]:
    """Return a stored early end, which has no reason today if nobody has asked for it."""
    if saved["reason"] == "the loops of all sites have ended":
        return {**saved, "reason": ""}
    return saved
