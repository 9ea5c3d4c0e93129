"""Without certificates, a run's ports serve only the user who has started it.

Root can give a socket to another user, so these tests need no process of that user.
"""

import asyncio
import os
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from pathlib import Path

import pytest

from gossamer.cluster.coordinator.client import Client, JoinRefused
from gossamer.cluster.net import certs
from gossamer.cluster.net.addresses import split_address
from gossamer.cluster.net.local_users import can_tell_users, owner_of_caller
from gossamer.cluster.net.sockets import Connection
from gossamer.cluster.settings import ClusterSettings
from gossamer.errors import ConfigError
from gossamer.launch.local import resources
from harnesses.coordinators import Worker, running

OTHER = 54321

needs_root = pytest.mark.skipif(os.geteuid() != 0 or not can_tell_users(), reason="needs root")


def given_to(user: int, made: socket.socket) -> socket.socket:
    os.fchown(made.fileno(), user, -1)
    return made


@asynccontextmanager
async def as_user(user: int, address: str) -> AsyncIterator[str]:
    """Yield an address whose connections reach `address` as those of a user."""

    async def copy(source: asyncio.StreamReader, sink: asyncio.StreamWriter) -> None:
        with suppress(OSError), closing(sink):
            while data := await source.read(1 << 16):
                sink.write(data)

    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        dialled = given_to(user, socket.create_connection(split_address(address)))
        inner_reader, inner_writer = await asyncio.open_connection(sock=dialled)
        await asyncio.gather(copy(reader, inner_writer), copy(inner_reader, writer))

    with closing(await asyncio.start_server(forward, "127.0.0.1", 0)) as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}"


@needs_root
@pytest.mark.parametrize("listen", ["127.0.0.1:0", "localhost:0", "127.0.0.2:0"])
async def test_another_user_can_neither_join_nor_read_nor_stop(listen: str, tmp_path: Path) -> None:
    async with running(tmp_path, listen=listen) as (coordinator, address):
        async with as_user(OTHER, address) as way:
            stranger = Worker(way)
            client = stranger.client
            for call in (stranger.join, client.status, lambda: client.drain(None)):
                with pytest.raises(JoinRefused, match="belongs to another user"):
                    await call()
            await stranger.die()
        assert not coordinator.membership.is_stopping
        async with as_user(os.geteuid(), address) as way:
            own = Worker(way)
            assert (await own.join()).worker == 0
            await own.die()


@needs_root
def test_a_data_port_drops_another_users_connection() -> None:
    with (
        socket.create_server(("127.0.0.1", 0)) as server,
        socket.create_connection(server.getsockname()) as caller,
        closing(Connection(server.accept()[0], None)) as accepted,
    ):
        assert accepted.handshake(60) is None
        given_to(OTHER, caller)
        with pytest.raises(ConnectionError, match="another user"):
            accepted.handshake(60)


@needs_root
def test_a_caller_that_has_closed_its_socket_is_not_taken_for_root() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        with given_to(OTHER, socket.create_connection(server.getsockname())) as caller:
            ends = caller.getsockname(), server.getsockname()
            assert owner_of_caller(*ends) == OTHER
        assert owner_of_caller(*ends) is None


@needs_root
async def test_nobody_joins_another_users_server() -> None:
    with (
        given_to(OTHER, socket.create_server(("127.0.0.1", 0))) as server,
        pytest.raises(ConfigError, match="belongs to another user"),
    ):
        Client(f"localhost:{server.getsockname()[1]}")


def test_a_system_that_names_no_users_needs_certificates(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for module in (certs, resources):
        monkeypatch.setattr(module, "can_tell_users", lambda: False)
    with pytest.raises(ConfigError, match="cannot keep its other users away"):
        certs.protected_address("127.0.0.1:7700", None)
    needs = resources.Needs(2, syncers=1)
    with resources.resources_of("local", needs, ClusterSettings(), tmp_path) as launch:
        assert launch.certificates
        for name in ("coordinator", "worker-0", "worker-1", "syncer-0"):
            assert certs.Credentials.load(launch.certificates, name).name == name
    assert not list(tmp_path.iterdir())  # as the folder may be passed on
