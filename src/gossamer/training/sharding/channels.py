"""Channels for short messages between rank 0 of a site and each other rank.

Within a machine a channel is a Unix socket. gloo takes several threads and system calls for each
message, and its thread spins where cores are short. It carries the channels to other machines, so
that a site needs no further address or port.

A `SideChannel` carries the ranks' notices to rank 0 beside its commands, so that it need not poll.
"""

import json
import socket
import tempfile
import threading
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing, suppress
from queue import Empty, SimpleQueue
from typing import Any, Protocol

import torch

_LENGTH_BYTES = 8
_FRAME_BYTES = 1024  # of gloo: most messages fit; the rest of a longer one follows
_UNCONFIRMED_MAX = 64  # frames by which a sender on gloo may be ahead
_CLOSED = "its connection has closed"
_ALIVE, _END = b" ", b""
_ALIVE_S = 30.0  # gloo ends a whole group in which one wait lasts too long
_END_S = 2.0

OnNotice = Callable[[int, Any], None]
"""Called on rank 0, in any thread, with a rank and its notice; with None when it has ended."""


class Channel(Protocol):
    """Messages in order, both ways; one thread may send while another receives.

    Both raise `OSError` or `RuntimeError` if the other process has ended.
    """

    def send(self, message: bytes) -> None:
        """Send a message; it waits only for a receiver that is far behind."""

    def receive(self) -> bytes:
        """Wait for the next message."""

    def close(self) -> None:
        """End this side; what it has sent still arrives."""


def connect_channels(backend: Any, tag: int) -> dict[int, Channel]:
    """Return this rank's channels by rank: to all others on rank 0, and to rank 0 on those.

    All ranks call it, and wait for each other. Raises as a `Channel` does.

    Args:
        backend, tag: a gloo group, and a tag that nothing else uses in it.
    """
    if backend.rank():
        return {0: _dial(_GlooChannel(backend, 0, tag))}
    with ExitStack() as stack:
        listener = None
        path = ""
        with suppress(OSError):  # no temporary folder, or its path is too long: gloo will do
            folder = stack.enter_context(tempfile.TemporaryDirectory())  # only this user's
            listener = stack.enter_context(socket.socket(socket.AF_UNIX))
            listener.bind(f"{folder}/ranks")
            listener.listen()
            path = listener.getsockname()
        channels: dict[int, Channel] = {}
        for rank in range(1, backend.size()):
            channels[rank] = by_gloo = _GlooChannel(backend, rank, tag)
            by_gloo.send(path.encode())
            if by_gloo.receive() and listener is not None:
                by_gloo.close()
                channels[rank] = _SocketChannel(listener.accept()[0])
        return channels


def _dial(by_gloo: Channel) -> Channel:
    """Return a channel to the socket that rank 0 names; `by_gloo` on another machine."""
    path = by_gloo.receive()
    connection = socket.socket(socket.AF_UNIX)
    if not path or connection.connect_ex(path):
        connection.close()
        by_gloo.send(b"")
        return by_gloo
    by_gloo.send(b"connected")
    by_gloo.close()
    return _SocketChannel(connection)


def _length_of(message: bytes) -> bytes:
    return len(message).to_bytes(_LENGTH_BYTES, "little")


class _SocketChannel:
    def __init__(self, connection: socket.socket) -> None:
        connection.settimeout(None)  # the user's program may have set a default
        self._socket = connection
        self._reader = connection.makefile("rb")

    def send(self, message: bytes) -> None:
        self._socket.sendall(_length_of(message) + message)

    def receive(self) -> bytes:
        return self._read(int.from_bytes(self._read(_LENGTH_BYTES), "little"))

    def _read(self, num_bytes: int) -> bytes:
        with suppress(ValueError):  # another thread has closed this side
            if len(data := self._reader.read(num_bytes)) == num_bytes:
                return data
        raise ConnectionError(_CLOSED)

    def close(self) -> None:
        with suppress(OSError):  # forked processes, such as a data loader's, hold the socket too
            self._socket.shutdown(socket.SHUT_RDWR)
        self._reader.close()
        self._socket.close()


class _GlooChannel:
    def __init__(self, backend: Any, rank: int, tag: int) -> None:
        self._backend = backend
        self._address = rank, tag
        self._unconfirmed = deque[Any]()

    def send(self, message: bytes) -> None:
        first = _length_of(message) + message[:_FRAME_BYTES].ljust(_FRAME_BYTES)
        for frame in filter(None, (first, message[_FRAME_BYTES:])):
            data = torch.frombuffer(bytearray(frame), dtype=torch.uint8)
            self._unconfirmed.append(self._open().send([data], *self._address))
        while len(self._unconfirmed) > _UNCONFIRMED_MAX:
            self._unconfirmed.popleft().wait()

    def receive(self) -> bytes:
        first = self._read(_LENGTH_BYTES + _FRAME_BYTES)
        length = int.from_bytes(first[:_LENGTH_BYTES], "little")
        rest = self._read(length - _FRAME_BYTES) if length > _FRAME_BYTES else b""
        return first[_LENGTH_BYTES : _LENGTH_BYTES + length] + rest

    def _read(self, num_bytes: int) -> bytes:
        data = bytearray(num_bytes)
        self._open().recv([torch.frombuffer(data, dtype=torch.uint8)], *self._address).wait()
        return bytes(data)

    def _open(self) -> Any:
        if self._backend is None:
            raise ConnectionError(_CLOSED)
        return self._backend

    def close(self) -> None:
        with suppress(RuntimeError):  # the other process has ended
            while self._unconfirmed:
                self._unconfirmed.popleft().wait()
        self._unconfirmed.clear()
        self._backend = None  # a group closes its connections with the last reference to it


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
