"""The choice of the address at which the other hosts reach the coordinator on the first."""

import re
import secrets
from functools import partial

from gossamer.cluster.net.addresses import is_wildcard, join_address, split_address
from gossamer.core.checks import shortened
from gossamer.errors import ConfigError, RunFailed
from gossamer.launch.ssh.connection.login import LOCALHOST, ssh_settings
from gossamer.launch.ssh.connection.node import Node, failures_of, on_all
from gossamer.launch.ssh.host import ports

TUNNEL_ADVICE = "or add --tunnel, with which the hosts need only their SSH ports"
_IPV6 = r"[\da-fA-F]*:[\da-fA-F]*:[\da-fA-F:.]*(?:%[\w.-]+)?"
_GIVEN = re.compile(
    rf"(?P<ipv6>{_IPV6})|(?P<host>\w[\w.-]*|\[{_IPV6}\])(?::(?P<port>[0-9]{{1,5}}))?"
)
_PORTS = range(1, 65536)


def open_address(first: Node, others: list[Node]) -> str:
    """Return an address at which the nodes of other hosts reach a reserved port of the first.

    The record gets that port, which a provider may have mapped to another. Raises `ConfigError`.
    """
    record = first.record
    given_host, given_port = split_given(record.coordinator)
    token = secrets.token_hex(8)
    listening = _begin_trials(first, given_port, token)
    dialled = given_port or listening[0]
    reached: dict[Node, int] = {}

    def dial(host: str, node: Node) -> None:
        port = node.call_host(ports.port_behind, host, dialled, token)
        if port is None:
            problem = f"{node.host}: cannot reach {first.host} at {join_address(host, dialled)}"
            raise RunFailed(f"{problem}; {_advice(first, given_port, listening)}, {TUNNEL_ADVICE}")
        reached[node] = port

    names = [given_host] if given_host else _names_of(first, others)
    for host in names:
        if not failures_of(partial(dial, host), others):
            break
    else:
        host = names[0]
        on_all(partial(dial, host), others)  # raises the failures of the likeliest name
    record.port = reached[others[0]] if others else listening[0]
    is_mapped = record.port != dialled
    if is_mapped:
        all_interfaces = "::" if ":" in host else "0.0.0.0"
        record.listens_at = join_address(all_interfaces, record.port)
    reaches_itself = first.call_host(ports.port_behind, host, dialled, token) == record.port
    record.loopback = None if reaches_itself else f"127.0.0.1:{record.port}"
    first.call_host(ports.end_trials, record.port)
    return join_address(host, dialled)


def check_reach(first: Node, address: str, node: Node) -> None:
    """Raise `RunFailed` unless a further host reaches the running coordinator."""
    host, port = split_address(address)
    if not node.call_host(ports.can_dial, host, port):
        problem = f"{node.host}: cannot reach {first.host} at {address}"
        raise RunFailed(f"{problem}; open that port, or stop the run and resume it with --tunnel")


def begin_trial(first: Node, token: str) -> int:
    """Reserve the port of --listen, or else a default one, and return it. Raises `ConfigError`."""
    wanted = [first.record.listen] if first.record.listen else ports.DEFAULT_PORTS
    port = first.call_host(ports.begin_trial, wanted, token)
    if port is None:
        raise ConfigError(f"{first.host}: port {wanted[0]} is not free; give --listen another")
    return port


def split_given(given: str | None) -> tuple[str | None, int | None]:
    """Return the host and the port in --coordinator. Raises `ConfigError`."""
    if not given:
        return None, None
    found = _GIVEN.fullmatch(given)
    if found:
        host = (found["host"] or found["ipv6"]).strip("[]")
        port = int(found["port"]) if found["port"] else None
        is_port_valid = port is None or port in _PORTS
        if is_port_valid and not is_wildcard(host):
            return host, port
    raise ConfigError(
        f"--coordinator: no host can connect to {shortened(repr(given))}; give the first host's "
        f"address as HOST or HOST:PORT, such as 10.0.0.1:7700"
    )


def _begin_trials(first: Node, given_port: int | None, token: str) -> list[int]:
    """Listen at each port to which the dialled one may lead; return them, the likeliest first."""
    listening = []
    if given_port and not first.record.listen:
        listening.append(first.call_host(ports.begin_trial, [given_port], token))
    listening.append(begin_trial(first, token))
    return [port for port in listening if port]


def _advice(first: Node, given_port: int | None, listening: list[int]) -> str:
    if given_port is None:
        return "open that port, give another address or a provider's mapped port as --coordinator"
    if first.record.listen:
        return f"open that port, and have it mapped to port {first.record.listen}"
    mapped = f"give as --listen the port that it is mapped to, if that is not {listening[-1]}"
    if given_port in listening:
        return f"open that port, {mapped}"
    return f"on {first.host}: port {given_port} is not free, so give another, {mapped}"


def _names_of(first: Node, others: list[Node]) -> list[str]:
    """Return the names by which the others may know the first host, the likeliest first."""
    assert first.about
    if first.host != LOCALHOST:
        names = [ssh_settings(first.host).get("hostname"), first.about["server_address"]]
    elif others:
        assert others[0].about
        names = [others[0].about["client_address"]]
    else:
        return ["127.0.0.1"]
    return list(dict.fromkeys([*filter(None, names), first.about["name"]]))
