"""Listeners that tests of several folders share."""

from __future__ import annotations

from typing import Any

from gossamer.sim.listener import NullListener


class Warnings(NullListener):
    """Collects the warnings of a simulated run."""

    def __init__(self) -> None:
        self.said: list[str] = []

    def on_event(self, kind: str, fields: dict[str, Any]) -> None:
        if kind == "warning":
            self.said.append(fields["message"])
