"""A connection's gathered reads, and its independence of the thread's other connections."""

import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest

from gossamer.cluster.net.certs import Credentials, issue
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


def tls_ends(credentials: Credentials) -> tuple[Connection, Connection]:
    """Return an end that never blocks, and the other one."""
    near, far = socket.socketpair()
    writer = Connection(near, credentials.for_socket(accepts=False), "worker-0")
    reader = Connection(far, credentials.for_socket(accepts=True))
    with ThreadPoolExecutor(1) as pool:
        accepted = pool.submit(reader.handshake, 60.0)
        writer.handshake(60.0)
        accepted.result()
    writer.set_timeout(0)
    return writer, reader


def test_a_broken_tls_connection_does_not_break_the_threads_others(tmp_path: Path) -> None:
    issue(tmp_path / "certs", 1)
    credentials = Credentials.load(tmp_path / "certs", "worker-0")
    broken, gone = tls_ends(credentials)
    healthy, idle = tls_ends(credentials)
    too_much = [memoryview(bytes(16 << 20))]
    gone.close()
    with closing(broken), pytest.raises(OSError):
        broken.write_ready(too_much)
    with closing(healthy), closing(idle):
        assert healthy.write_ready(too_much)  # the rest waits for room
