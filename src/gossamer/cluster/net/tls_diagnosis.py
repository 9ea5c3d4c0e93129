"""Finds the reason why a secure connection fails: gRPC calls all of them "unavailable".

A refused certificate stays refused, so a process that waits for a coordinator must distinguish that
from a coordinator that is down. Python's own TLS reports which it is.
"""

import asyncio
import ssl

from gossamer.cluster.net.addresses import split_address
from gossamer.cluster.net.certs import COORDINATOR, Credentials
from gossamer.cluster.net.proxy import connect_by_proxy
from gossamer.cluster.net.validity import expired
from gossamer.errors import ConfigError


class ForeignPeer(ConfigError):
    """Raised if a server's certificates, if any, are not of this process's authority."""


async def tls_fault(
    address: str,
    credentials: Credentials | None,
    timeout_s: float,
    peer: str = COORDINATOR,
    proxy: str | None = None,
) -> ConfigError | None:
    """Return what is wrong with the certificates or the proxy; None if nothing is found."""
    if credentials is not None and (cause := expired(credentials.ends)):
        return ConfigError(cause)
    try:
        if await _greeted(address, credentials, timeout_s, peer, proxy):
            return _wants_tls(address) if credentials is None else None
        # gRPC closes silently on a refused certificate. So does an exiting process, but only once.
        if await _greeted(address, credentials, timeout_s, peer, proxy):
            return None
    except ConfigError as error:
        return error
    except ssl.SSLCertVerificationError as error:
        text = f"the certificate at {address} is not trusted: {error.verify_message}"
        if "expired" not in error.verify_message:
            return ForeignPeer(text)
        return ConfigError(
            f"{text}; renew it with `gossamer certs --extend`, and restart its process"
        )
    except ssl.SSLError as error:
        reason = (error.reason or str(error)).lower().replace("_", " ")
        if credentials is None:  # asked for ours, so it speaks TLS
            return _wants_tls(address) if "certificate" in reason else None
        if "wrong version" in reason or "record layer" in reason:
            return ForeignPeer(
                f"{address} does not speak TLS; start it with certificates, or join without"
            )
        kind = ConfigError if "expired" in reason else ForeignPeer
        return kind(f"{address} refuses this certificate: {reason}")
    except OSError:
        return None  # no server, or it has just ended
    if credentials is None:
        return _wants_tls(address)
    return ForeignPeer(f"{address} refuses this certificate; was it issued by the same authority?")


async def _greeted(
    address: str, credentials: Credentials | None, timeout_s: float, peer: str, proxy: str | None
) -> bool:
    """Return whether the server sends data after seeing our certificate. Raises `OSError`."""
    host, port = split_address(address)
    async with asyncio.timeout(timeout_s):
        tls = _context(credentials)
        if proxy is None:
            opening = asyncio.open_connection(host, port, ssl=tls, server_hostname=peer)
        else:
            through = await asyncio.to_thread(connect_by_proxy, proxy, address, timeout_s)
            opening = asyncio.open_connection(sock=through, ssl=tls, server_hostname=peer)
        reader, writer = await opening
        try:
            return bool(await reader.read(1))
        except ConnectionError:
            return False
        finally:
            writer.transport.abort()


def _wants_tls(address: str) -> ConfigError:
    return ForeignPeer(f"{address} speaks TLS only; name the folder with the certificates")


def _context(credentials: Credentials | None) -> ssl.SSLContext:
    if credentials is None:  # to find out whether the other end speaks TLS at all
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
    else:
        context = credentials.for_socket(accepts=False)
    context.set_alpn_protocols(["h2"])
    return context
