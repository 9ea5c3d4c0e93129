"""Notices from the ranks of a site to rank 0, beside its commands, so that it need not poll."""

import json
import threading
from collections.abc import Callable, Mapping
from contextlib import closing, suppress
from queue import Empty, SimpleQueue
from typing import Any

from gossamer.training.sharding.channels import Channel

_ALIVE, _END = b" ", b""
_ALIVE_S = 30.0  # gloo ends a whole group in which one wait lasts too long
_END_S = 2.0

OnNotice = Callable[[int, Any], None]
"""Called on rank 0, in any thread, with a rank and its notice; with None when it has ended."""


class SideChannel:
    """One rank's end of the notices.

    Args:
        channels: from `ShardGroup.new_channels`.
        on_notice: the callback for notices on rank 0; None on the others.
    """

    def __init__(self, channels: Mapping[int, Channel], on_notice: OnNotice | None) -> None:
        self._on_notice = on_notice
        self._queue = SimpleQueue[bytes]()
        work = self._write if on_notice is None else self._read
        self._threads = [
            threading.Thread(target=work, args=each, name="gossamer-notices", daemon=True)
            for each in channels.items()
        ]
        for thread in self._threads:
            thread.start()

    def notify(self, notice: Any) -> None:
        """Send JSON to rank 0, from any thread and without waiting."""
        if self._on_notice is None:
            self._queue.put(json.dumps(notice).encode())
        else:
            self._on_notice(0, notice)

    def close(self) -> None:
        """End this rank's notices; rank 0 waits a moment for the others to end theirs."""
        self._queue.put(_END)
        for thread in self._threads:
            thread.join(_END_S / len(self._threads))

    def _write(self, rank: int, channel: Channel) -> None:
        with closing(channel), suppress(OSError, RuntimeError):  # its commands show rank 0's end
            message = _ALIVE
            while message != _END:
                try:
                    message = self._queue.get(timeout=_ALIVE_S)
                except Empty:
                    message = _ALIVE
                channel.send(message)

    def _read(self, rank: int, channel: Channel) -> None:
        assert self._on_notice is not None
        with closing(channel), suppress(OSError, RuntimeError):
            while (message := channel.receive()) != _END:
                if message != _ALIVE:
                    self._on_notice(rank, json.loads(message))
        self._on_notice(rank, None)
