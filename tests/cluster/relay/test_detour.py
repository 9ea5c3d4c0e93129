"""A detour's local port leaves no connection open."""

import socket
from unittest.mock import Mock

from gossamer.cluster.relay.tunnels import Detour


async def test_a_connection_that_comes_just_before_the_end_is_closed() -> None:
    detour = Detour(Mock(), Mock(), Mock(), Mock())
    with socket.socket() as accepted:
        await detour._accept(Mock(accept=lambda: (accepted, None)), is_bulk=False)
        await detour.close()
        assert accepted.fileno() == -1
