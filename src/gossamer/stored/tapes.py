"""The release that has written an event tape. Tapes name it only since 0.12.0."""

from collections.abc import Mapping
from typing import Any

# A key that each release has added to a tape's line about a part; the newest first.
_NEW_KEYS = {
    "0.11.0": "eases_catch_up",
    "0.10.0": "logs_updates",
    "0.9.0": "estimates_whole_batch",
    "0.8.0": "awaits_busy_links",
    "0.7.0": "drops_stale_steps",
    "0.6.0": "trains_in_turns",
    "0.5.0": "works_beside_steps",
    "0.4.0": "bounds_predictions",
    "0.3.0": "estimates_tokens",
}
_FIRST = "0.2.0"


def release_of_tape(process: Mapping[str, Any], part: Mapping[str, Any]) -> str:
    """Return the release that has written these lines about a process and one of its parts."""
    by_keys = next((release for release, key in _NEW_KEYS.items() if key in part), _FIRST)
    return str(process.get("release", by_keys))
