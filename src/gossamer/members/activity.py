"""Measures how a worker spends a round: training, waiting for peers, or both at once."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Literal


class Activity:
    """Tracks what a worker is doing, and how much of the round it has spent on that.

    Attributes:
        trainings, waits: those under way.
        sent_to: workers that it has sent something to in this round.
        last_sent_to: the same for the round before.
    """

    def __init__(self) -> None:
        self.trainings = self.waits = 0
        self._since_s: float | None = None  # None: it has passed no boundary
        self._hidden_s = self._training_s = self._blocked_s = 0.0
        self.sent_to: set[int] = set()
        self.last_sent_to: tuple[int, ...] = ()
        self._all_hidden_s = 0.0

    @contextmanager
    def during(self, kind: Literal["trainings", "waits"]) -> Iterator[None]:
        """Count a training, or a wait for peers, as under way."""
        self._count()
        setattr(self, kind, getattr(self, kind) + 1)
        try:
            yield
        finally:
            self._count()
            setattr(self, kind, getattr(self, kind) - 1)

    def forget_round(self) -> None:
        """Discard the times of the last round, as another process of the worker continues."""
        self._since_s, self.trainings, self.waits = None, 0, 0

    def end_round(self) -> dict[str, Any] | None:
        """Return the times of the round that ends now; None if this process did not begin it.

        `hidden_s` is the time in which the worker trained and waited for peers at once: training
        hides that part of the communication.
        """
        self._count()
        self.last_sent_to = tuple(sorted(self.sent_to))
        times = {
            "hidden_s": self._hidden_s,
            "training_s": self._training_s,
            "blocked_s": self._blocked_s,
            "sent_to": list(self.last_sent_to),
        }
        was_seen, self._since_s = self._since_s is not None, asyncio.get_running_loop().time()
        self._hidden_s = self._training_s = self._blocked_s = 0.0
        self.sent_to.clear()
        return times if was_seen else None

    def hidden_s(self) -> float:
        """Return the time, in all rounds until now, in which training has hidden communication."""
        self._count()
        return self._all_hidden_s

    def _count(self) -> None:
        if self._since_s is None:
            return
        now_s = asyncio.get_running_loop().time()
        passed_s, self._since_s = now_s - self._since_s, now_s
        if not self.trainings:
            self._blocked_s += passed_s
        elif self.waits:
            self._hidden_s += passed_s
            self._all_hidden_s += passed_s
        else:
            self._training_s += passed_s
