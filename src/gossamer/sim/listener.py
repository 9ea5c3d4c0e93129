"""Listeners, which receive the events of a simulation, and the flag that stops it."""

from typing import Any, Protocol


class Listener(Protocol):
    """Receives the events of a run, in order. It cannot change the run."""

    def on_start(self, total_steps: int, start_steps: int) -> None:
        """Receive the total inner steps of all workers, and how many a resumed run has done."""
        return

    def on_steps(self, num_steps: int) -> None:
        """Receive the number of inner steps that a worker has just done."""
        return

    def on_event(self, kind: str, fields: dict[str, Any]) -> None:
        """Receive an event of the run.

        Kinds include "start", "round", "measure", "lost", "joined", "resumed", "checkpoint" and
        "end". A worker has "resumed" from its own checkpoint where all had been lost. "memory"
        reports how much memory a large run will take. A "warning" has a "message", which is not
        printed if the run has a listener.
        """
        return


class NullListener(Listener):
    """Ignores all events."""


class StopFlag:
    """Asks a run to stop at its next round boundary; safe to set from a signal handler."""

    def __init__(self) -> None:
        self._requested = False

    def request(self) -> None:
        self._requested = True

    @property
    def requested(self) -> bool:
        return self._requested
