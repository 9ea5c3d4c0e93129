"""The choice of the address at which the other hosts reach the coordinator on the first."""

import re
import subprocess
from functools import partial

from gossamer.cluster.net.addresses import check_dialable, join_address, split_address
from gossamer.errors import ConfigError, RunFailed
from gossamer.launch.ssh.host import ports
from gossamer.launch.ssh.login import LOCALHOST
from gossamer.launch.ssh.node import Node, failures_of, on_all


def coordinator_address(nodes: list[Node]) -> str:
    """Reserve a port on the first host; return an address that all reach. Raises `ConfigError`."""
    first = nodes[0]
    others = [node for node in nodes if node.host != first.host]
    given_host, given_port = _split_given(first.record.coordinator)
    wanted = [given_port] if given_port else ports.DEFAULT_PORTS
    port = first.call_host(ports.listen, wanted)
    if port is None:
        raise ConfigError(f"{first.host}: port {wanted[0]} is not free; give --coordinator another")

    def dial(host: str, node: Node) -> None:
        if not node.call_host(ports.can_dial, host, port):
            problem = f"{node.host}: cannot reach {first.host} at {join_address(host, port)}"
            raise RunFailed(f"{problem}; open that port, or give another address as --coordinator")

    names = [given_host] if given_host else _names_of(first, others)
    reached = (name for name in names if not failures_of(partial(dial, name), others))
    host = next(reached, names[0])
    on_all(partial(dial, host), others)
    reaches_itself = first.call_host(ports.can_dial, host, port)
    first.record.loopback = None if reaches_itself else f"127.0.0.1:{port}"
    return join_address(host, port)


def _split_given(given: str | None) -> tuple[str | None, int | None]:
    """Return the host and the port in --coordinator. Raises `ConfigError`."""
    if not given:
        return None, None
    has_port = given.count(":") == 1 or "]:" in given
    if not has_port:
        return given.strip("[]"), None
    check_dialable(given, "--coordinator")
    return split_address(given)


def _names_of(first: Node, others: list[Node]) -> list[str]:
    """Return the names by which the others may know the first host, the likeliest first."""
    assert first.about
    if first.host != LOCALHOST:
        settings = subprocess.check_output(["ssh", "-TG", "--", first.host], text=True)
        names = [*re.findall(r"\nhostname (.*)", settings), first.about["server_address"]]
    elif others:
        assert others[0].about
        names = [others[0].about["client_address"]]
    else:
        return ["127.0.0.1"]
    return [*filter(None, names), first.about["name"]]
