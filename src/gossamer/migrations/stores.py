"""The stores of coordinators of earlier releases."""

from typing import Any

from gossamer.migrations.recipes import upgrade_identity

_KEEPALIVE_S = 3.5  # of training loops of one's own, which could not set it

# Version 2 adds the run's history (`cluster.coordinator.history`), and changes nothing else.
TO_VERSION_2 = """
CREATE TABLE history (
    id INTEGER PRIMARY KEY,
    run TEXT NOT NULL,
    kind TEXT NOT NULL,
    worker INTEGER NOT NULL,
    generation INTEGER NOT NULL,
    round INTEGER NOT NULL,
    shown INTEGER NOT NULL,
    document TEXT NOT NULL
);
CREATE INDEX by_round ON history (run, kind, generation, round);
CREATE INDEX shown_in_order ON history (run) WHERE shown;
CREATE INDEX shown_by_series ON history (run, kind, worker) WHERE shown;
CREATE TABLE series (
    run TEXT NOT NULL,
    kind TEXT NOT NULL,
    worker INTEGER NOT NULL,
    count INTEGER NOT NULL,
    newest INTEGER,
    PRIMARY KEY (run, kind, worker)
);
CREATE TABLE sender (name TEXT PRIMARY KEY, number INTEGER NOT NULL);
PRAGMA user_version = 2;
"""
# Versions 3 to 6 have further keys in their state and history, which earlier releases would refuse
# or drop. Each is optional, so the content of version 2 stays as it is.
TO_VERSION_6 = "PRAGMA user_version = 6;"
UPGRADES = {1: TO_VERSION_2 + TO_VERSION_6, **dict.fromkeys((2, 3, 4, 5), TO_VERSION_6)}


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
