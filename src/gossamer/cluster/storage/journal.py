"""The journal of a worker without a launcher: its rounds, for `gossamer report`."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

from gossamer.cluster.storage.totals import RoundTotals
from gossamer.errors import UnknownVersion
from gossamer.utils.files import SCHEMA_VERSION, to_json, write_atomically

KEPT = (
    "joined",
    "lost",
    "warning",
    "out_of_sync",
    "rates",
)  # events that the journal copies


class Journal:
    """A worker's `metrics.jsonl`: a "round" event for each round, with the totals until then.

    A restarted worker appends to the file. It is created at the first boundary, so that a process
    that is refused leaves nothing behind.

    Args:
        root: the worker's folder.
        about: the fields of the "start" event.
        warn: called once while the file cannot be written; the rounds until then are missing.
    """

    def __init__(self, root: Path, about: dict[str, Any], warn: Callable[[str], None]) -> None:
        self.path = root / "metrics.jsonl"
        self._about = about
        self._warn = warn
        self._totals: RoundTotals | None = None
        self._has_failed = False
        self.earlier_loss: float | None = None
        """The loss of the last round that earlier processes of this worker did."""

    def on_event(self, kind: str, fields: dict[str, Any]) -> None:
        """Record an event of the worker; warn once if the file cannot be written."""
        try:
            self._note(kind, fields)
        except (OSError, ValueError) as error:  # the latter: a damaged or unknown line
            if not self._has_failed:
                self._has_failed = True
                self._warn(f"cannot write {self.path}: {error}; the run continues without it")

    def _note(self, kind: str, fields: dict[str, Any]) -> None:
        if self._totals is None:
            if kind not in ("joined", "boundary"):  # it has no state yet, and may never have
                return
            rounds = [event for event in self._reopened() if event["kind"] == "round"]
            self.earlier_loss = rounds[-1].get("train_loss") if rounds else None
            self._write("start", self._about)
            self._totals = RoundTotals(1, rounds[-1] if rounds else None)
        if kind in KEPT:
            self._write(kind, {"time_s": self._totals.time_s(time.monotonic()), **fields})
        if kind == "joined":  # skip the rounds that the others did without this worker
            self._totals.rounds_reported = max(self._totals.rounds_reported, fields["round"])
        if kind == "boundary":
            now_s = time.monotonic() - fields.get("delay_s", 0.0)  # it waited for its checkpoint
            self._totals.boundary(0, fields, now_s)
            if (activity := fields.get("activity")) is not None:
                about = {"worker": self._about["worker"], "round": fields["round"]}
                self._write("activity", {**about, "time_s": self._totals.time_s(now_s), **activity})
            for event in self._totals.complete([0], now_s):
                self._write("round", {**event, "goodput": fields.get("goodput")})

    def _reopened(self) -> list[dict[str, Any]]:
        """Return the events of earlier sessions, and remove a last line that a kill has torn."""
        self.path.parent.mkdir(parents=True, exist_ok=True)
        if not self.path.is_file():
            return []
        text = self.path.read_text(encoding="utf-8", errors="replace")
        whole, _, torn = text.rpartition("\n")
        events = [json.loads(line) for line in whole.split("\n") if line]
        for event in events:
            if event.get("schema_version") not in (None, SCHEMA_VERSION):
                raise UnknownVersion.of(self.path, event["schema_version"], [SCHEMA_VERSION])
        if torn:
            write_atomically(self.path, whole + "\n" if whole else "")
        return events

    def _write(self, kind: str, fields: dict[str, Any]) -> None:
        text = to_json({"schema_version": SCHEMA_VERSION, "kind": kind, **fields}) + "\n"
        size = self.path.stat().st_size if self.path.exists() else 0
        try:
            with self.path.open("a", encoding="utf-8") as file:
                file.write(text)
        except OSError:  # the disk is full, and may have taken a part of the line
            with suppress(OSError):
                os.truncate(self.path, size)
            raise
        self._has_failed = False
