"""The event tapes of earlier releases: the rules that their processes followed."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

# A tape names the rules that its release knew. These are the values before that.
_UNTIL_0_2_0: dict[str, Any] = {
    "estimates_tokens": False,
    "answers_between_steps": False,
    "takes_means_early": False,
    "norms_by_blocks": False,
    "compares_buffers": False,
}
_UNTIL_0_3_0: dict[str, Any] = {
    "bounds_predictions": False,
    "overlaps_slow_links": False,
    "pairs_in_one_phase": False,
}


def rules_of(part: Mapping[str, Any]) -> dict[str, Any]:
    """Return all fields of `gossamer.comm.rules.Rules`, from a tape's line about a part."""
    return {name: part.get(name, former) for name, former in (_UNTIL_0_2_0 | _UNTIL_0_3_0).items()}
