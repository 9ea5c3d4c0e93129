"""Listeners that tests of several folders share."""

from typing import Any

from gossamer.sim.listener import NullListener


class Warnings(NullListener):
    """Collects the warnings of a simulated run."""

    def __init__(self) -> None:
        self.said: list[str] = []

    def on_event(self, kind: str, fields: dict[str, Any]) -> None:
        if kind == "warning":
            self.said.append(fields["message"])


class Advice(NullListener):
    """Keeps the lines on a simulation's bottlenecks."""

    def __init__(self) -> None:
        self.lines: list[str] = []

    def on_event(self, kind: str, fields: Any) -> None:
        if kind == "warning" and fields.get("is_advice"):
            self.lines.append(fields["message"])
