"""HTTP proxies: checks their URLs, and opens a connection through one."""

import base64
import contextlib
import http.client
import ipaddress
import os
import re
import socket
from urllib.parse import quote, unquote, urlsplit

from gossamer.cluster.net.addresses import join_address, split_address
from gossamer.errors import ConfigError

PASSWORD_VARIABLE = "GOSSAMER_PROXY_PASSWORD"  # `ps` shows a command line to all users
_REFUSAL = re.compile(r"Tunnel connection failed: (40[0-9] ?.*)")


def checked_proxy(url: str | None) -> str | None:
    """Return a proxy's URL as gRPC takes it. Raises `ConfigError`, which shows no password."""
    if url is None:
        return None
    whole = url if "://" in url else f"http://{url}"
    scheme, _, rest = whole.partition("://")
    user, at, address = rest.removesuffix("/").rpartition("@")
    shown = f"{scheme}://{'...@' if at else ''}{address}"
    if scheme.lower() != "http":
        raise ConfigError(f"proxy: only http://HOST:PORT is supported, got {shown!r}")
    try:
        host, port = split_address(address)
    except ConfigError:
        port = 0
    if port == 0 or re.search(r"[\s/?#]", host):
        raise ConfigError(f"proxy: give http://HOST:PORT, with its port; got {shown!r}")
    if user and ":" not in user and (password := os.environ.get(PASSWORD_VARIABLE)):
        user += f":{quote(password, safe='')}"
    if re.search(r"[^\w.~!$&'()*+,;=:%-]", user, re.ASCII) or "@" in unquote(user):
        raise ConfigError(
            f"proxy: the user and the password in {shown!r} cannot hold an @, and need other "
            f"special characters percent-encoded, such as %2F for /"
        )
    return f"http://{user}{at}{join_address(host, port)}"


def exemption_of(address: str) -> str | None:
    """Return the variable that keeps gRPC from using any proxy for HOST:PORT; None if none does."""
    name = "no_grpc_proxy" if "no_grpc_proxy" in os.environ else "no_proxy"
    host = split_address(address)[0].lower()
    for entry in os.environ.get(name, "").lower().replace(",", " ").split():
        with contextlib.suppress(ValueError):
            if ipaddress.ip_address(host) in ipaddress.ip_network(entry, strict=False):
                return name
        if host.endswith(entry):
            return name
    return None


def connect_by_proxy(url: str, address: str, timeout_s: float) -> socket.socket:
    """Return a connection to HOST:PORT through the proxy of a checked URL.

    Raises `ConfigError` if the proxy refuses that, and `OSError` if it or the address is away.
    """
    user, _, proxy = urlsplit(url).netloc.rpartition("@")
    secret = base64.b64encode(unquote(user).encode()).decode()
    connection = http.client.HTTPConnection(*split_address(proxy), timeout=timeout_s)
    connection.set_tunnel(
        *split_address(address), {"Proxy-Authorization": f"Basic {secret}"} if user else {}
    )
    try:
        connection.connect()
    except http.client.HTTPException:
        connection.close()
        raise ConfigError(f"{proxy} is not an HTTP proxy; check --proxy") from None
    except OSError as error:
        connection.close()
        refusal = _REFUSAL.fullmatch(str(error))
        if refusal is None or not refusal[1].startswith(("401", "403", "405", "407")):
            raise
        advice = (
            f"give http://USER@HOST:PORT with the password in {PASSWORD_VARIABLE}, and check both"
            if refusal[1].startswith(("401", "407"))
            else "many proxies allow only port 443, so let the coordinator listen there"
        )
        text = f"the proxy at {proxy} refuses a connection to {address} ({refusal[1].strip()!r})"
        raise ConfigError(f"{text}; {advice}") from None
    return connection.sock
