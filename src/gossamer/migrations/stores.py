"""The state of a coordinator, as the first release stored it."""

from __future__ import annotations

from typing import Any

from gossamer.migrations.recipes import upgrade_identity

_KEEPALIVE_S = 3.5  # of training loops of one's own, which could not set it


def upgrade_store(document: dict[str, Any]) -> dict[str, Any]:
    """Return a store's document in today's layout; one of today as it is."""
    membership = document.get("membership")
    if not isinstance(membership, dict) or "generation" in membership:
        return document
    identity = document["identity"]
    configuration = upgrade_identity(identity["configuration"])
    if configuration.get("task") == {"name": "own"}:
        configuration.setdefault("keepalive_s", _KEEPALIVE_S)
    return document | {
        "identity": identity | {"configuration": configuration},
        "membership": membership | {"generation": 0},
    }
