"""A coordinator's store: its tables, and the document with the run's state."""

import zlib
from typing import Any

from gossamer.stored.settings import open_configuration

VERSION = 7

_KEEPALIVE_S = 3.5  # of training loops of one's own, which could not set it

# Version 2 adds only the run's history (`cluster.coordinator.monitoring.history`).
_TO_VERSION_2 = """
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
# Versions 3 to 7 differ only in keys of their state and history.
_TO_NEWEST = f"PRAGMA user_version = {VERSION};"
UPGRADES = {1: _TO_VERSION_2 + _TO_NEWEST, **dict.fromkeys(range(2, VERSION), _TO_NEWEST)}
"""By version, the SQL that makes a store today's."""


def open_store(document: dict[str, Any]) -> dict[str, Any]:
    """Return the document of a store, or of its copy in a bucket."""
    membership, identity = document.get("membership"), document.get("identity")
    if not (isinstance(membership, dict) and isinstance(identity, dict)):
        return document
    configuration = open_configuration(identity.get("configuration"))
    is_of_first_release = "generation" not in membership
    if is_of_first_release and configuration.get("task") == {"name": "own"}:
        configuration.setdefault("keepalive_s", _KEEPALIVE_S)
    if "configuration" in identity:
        identity = identity | {"configuration": configuration}
    later = {
        "saves": 0,
        "bucket": "",
        "name": None,
        "takes_over": True,
        "revoked": None,
        "declarations": {},
        "programs": {},
        "site_sizes": {},
        "step_offsets": {},
    }
    return later | document | {"identity": identity, "membership": open_membership(membership)}


def open_text(stored: str) -> str:
    """Return the state's JSON. Raises `ValueError` for a wrong checksum; early stores had none."""
    text, _, checksum = stored.partition("\n")
    if checksum not in ("", str(zlib.crc32(text.encode()))):
        raise ValueError("its checksum is wrong")
    return text


def open_membership(saved: dict[str, Any]) -> dict[str, Any]:
    """Return a coordinator's membership, real or simulated, with the fields of later releases."""
    later = {"generation": 0, "base": 0, "accounts": [], "leaving": []}
    return later | saved | {"log": {"done": []} | saved["log"]}


def open_member(saved: dict[str, Any]) -> dict[str, Any]:
    """Return a process's record. Up to 0.4.0, only a drained one was retired."""
    is_drained = (saved["phase"], saved.get("cause")) == ("lost", "drained")
    return {"retired": is_drained, "left_out": [], **saved}


def open_event(event: dict[str, Any]) -> dict[str, Any]:
    """Return an event of a store's history, with the fields of later releases."""
    if event["kind"] == "start":
        return {"name": ""} | event
    if event["kind"] == "ages":
        return {"troubles": [], "left_s": None} | event
    return event


def open_site_data(given: Any) -> Any:
    """Return a site's description of its data. In 0.5.0 it had a checksum in place of a sample."""
    if not isinstance(given, dict):
        return given
    return {name: value for name, value in given.items() if name != "checksum"}
