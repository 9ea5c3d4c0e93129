"""Heartbeats between rank 0 of a site and its other ranks, whatever their training loops do."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Mapping
from contextlib import closing
from typing import NamedTuple

from gossamer.cluster.join.watchdog.hangs import StackSample
from gossamer.membership.settings import FIRST_STEP_S
from gossamer.sharding.channels import Channel

BEAT_S = 0.25
_BEATS_MAX = 32  # that rank 0 exchanges in that time; a larger site's are rarer
_PAUSE_MAX_S = 2.0


class Heartbeat(NamedTuple):
    """A rank's state.

    Args:
        signal: the number of one that it has received, or 0.
        position: a stack sample of its training loop.
        allowed_s: from rank 0: how long it may be silent from now on.
        end: from rank 0: all end now, with this exit code (a signal's is negative) and message.
        is_unsaved: from rank 0: the site has completed rounds that are not on disk.
        is_interrupted: it has deferred a Ctrl-C until they are.
    """

    signal: int = 0
    position: StackSample = StackSample()
    allowed_s: float = FIRST_STEP_S
    end: tuple[int, str] | None = None
    is_unsaved: bool = False
    is_interrupted: bool = False


class Heartbeats:
    """One rank's end of the heartbeats: rank 0 sends its own, and each other rank answers.

    Args:
        on_end: called with the `Heartbeat.end` that rank 0 sends.

    Attributes:
        sent: what this rank sends.
        heard, silent_s: by rank, its newest heartbeat, and the time that `count` has added since.
        left, dead: the ranks that have closed their end, and those that have ended without.
    """

    def __init__(
        self, channels: Mapping[int, Channel], on_end: Callable[[int, str], object]
    ) -> None:
        self._on_end = on_end
        self.sent = Heartbeat()
        self.heard = dict.fromkeys(channels, Heartbeat())
        self.silent_s = dict.fromkeys(channels, 0.0)
        self.left: list[int] = []
        self.dead: list[int] = []
        self._closing = threading.Event()
        self._threads = [
            threading.Thread(target=self._exchange, args=each, name="gossamer-beats", daemon=True)
            for each in channels.items()
        ]
        for thread in self._threads:
            thread.start()

    def count(self, passed_s: float) -> None:
        """Add time in which this process has run: a site may be suspended as a whole."""
        for rank in self.silent_s:
            self.silent_s[rank] += passed_s

    def close(self, timeout_s: float | None = None) -> None:
        """Send a last heartbeat, and wait for the threads: one in gloo aborts Python's exit."""
        self._closing.set()
        for thread in self._threads:
            thread.join(timeout_s and timeout_s / len(self._threads))

    def _exchange(self, rank: int, channel: Channel) -> None:
        is_leader = rank != 0
        pause_s = min(BEAT_S * max(1, len(self.heard) / _BEATS_MAX), _PAUSE_MAX_S)
        with closing(channel):
            try:
                if is_leader or self._hear(rank, channel):
                    while self._tell(channel) and self._hear(rank, channel):
                        self._closing.wait(pause_s if is_leader else 0.0)
                self.left.append(rank)
            except (OSError, RuntimeError):
                self.dead.append(rank)

    def _tell(self, channel: Channel) -> bool:
        stays = not self._closing.is_set()
        channel.send(json.dumps([stays, *self.sent]).encode())
        return stays

    def _hear(self, rank: int, channel: Channel) -> bool:
        stays, number, position, *rest = json.loads(channel.receive())
        self.heard[rank] = Heartbeat(number, StackSample(*position), *rest)
        self.silent_s[rank] = 0.0
        if end := self.heard[rank].end:
            self._on_end(*end)
        return bool(stays)
