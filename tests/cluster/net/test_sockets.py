"""Reads of a connection whose bytes gather in the kernel."""

import socket
from collections.abc import Iterator

import pytest

from gossamer.cluster.net.sockets import Connection

GATHER_S = 0.01
SENT = bytes(range(250)) * 100


@pytest.fixture
def ends() -> Iterator[tuple[socket.socket, Connection]]:
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as writer,
    ):
        reader = Connection(server.accept()[0], None)
        reader.set_timeout(60.0)
        yield writer, reader
        reader.close()


def test_a_read_returns_what_has_come_and_keeps_its_timeout(
    ends: tuple[socket.socket, Connection],
) -> None:
    writer, reader = ends
    memory = memoryview(bytearray(10 * len(SENT)))
    writer.sendall(SENT)
    filled = reader.read_gathered(memory[:1], GATHER_S)
    reader.set_timeout(0.05)
    while filled < len(SENT):
        filled += reader.read_gathered(memory[filled:], GATHER_S)
    assert memory[:filled] == SENT
    with pytest.raises(TimeoutError):
        reader.read_gathered(memory[filled:], GATHER_S)


def test_a_forwarder_on_this_machine_shows_no_queue(ends: tuple[socket.socket, Connection]) -> None:
    assert not ends[1].has_queue()
