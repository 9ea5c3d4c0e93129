"""The update guard's events as sentences."""

from collections.abc import Mapping
from typing import Any

_LINES = {
    "update_rejected": "{who} has dropped its update in round {round}: its norm was {norm:.3g}, "
    "where {expected:.3g} is usual",
    "updates_jumped": "the updates of all workers have jumped in round {round}, that of {who} to "
    "{factor:.3g} times its usual norm; they are kept, so check the data and the loss",
    "diverged": "{who} has diverged in round {round}: {reason}",
}
GUARD_EVENTS = tuple(_LINES)


def alarm_line(kind: str, fields: Mapping[str, Any], who: str = "this worker") -> str:
    """Return one of `GUARD_EVENTS` as a line for people."""
    return _LINES[kind].format_map({**fields, "who": who})
