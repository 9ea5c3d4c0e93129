"""The formats of the data path, on which a receiver fetches a large payload from its sender.

In place of chunks, the message's stream carries a `Manifest`: the sender's data ports, and which of
the payload's bytes each of them lends. On a connection to a data port, numbers being big-endian:

    greeting    from the port, after the TLS handshake: its random id
    request     to the port: the loan's token, a range of bytes (a *piece*), the largest block
    blocks      from the port, for each request in order: a length, so many bytes, and their XXH3
                checksum. A length of 0, or a mark in place of the checksum, says that the loan has
                ended; that ends the answer.

Requests do not wait for answers, so the link stays full.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass

from gossamer.cluster.net.addresses import split_address
from gossamer.cluster.transport.wire import ID_BYTES, Header, Reason, Refused
from gossamer.errors import ConfigError

BLOCK_BYTES_MAX = 1 << 19  # a block is still in the cache when it is checked
BLOCK_BYTES_LEAST = 1 << 10  # of the sizes that may be asked for, which are multiples of it
IDLE_S = 86400.0  # after which a connection is closed

REQUEST = struct.Struct(f">{ID_BYTES}sQQI")  # token, start, end, largest block
BLOCK_START = struct.Struct(">I")  # length
BLOCK_END = struct.Struct(">?Q")  # whether the loan has lasted, checksum

_MAGIC = b"GLNT"
_START = struct.Struct(f">4s{ID_BYTES}s?HI")  # magic, token, is_confirmed, ports, runs
_PORT = struct.Struct(f">{ID_BYTES}sB")  # id, length of the address that follows
_RUN = struct.Struct(">QH")  # elements, port
_PACED_BLOCK_S = 0.01  # the duration of a block on a rate-limited link


@dataclass(frozen=True, slots=True)
class DataPort:
    """The socket at which one process lends payloads.

    Args:
        address: HOST:PORT, for peers.
        port_id: 16 random bytes, which tell it from whatever else may answer there.
    """

    address: str
    port_id: bytes


@dataclass(frozen=True, slots=True)
class Manifest:
    """The description of where a lent payload is.

    Args:
        token: 16 random bytes that name the loan at all ports.
        ports: of the sender's ranks, or of its only process.
        lengths, ranks: the payload's elements, run by run, and the index of each run's port. A port
            lends its runs one behind the other.
        is_confirmed: the ports learn late of a withdrawal. So the receiver says when it has fetched
            everything, and only then does the sender confirm the payload with its trailer.
    """

    token: bytes
    ports: tuple[DataPort, ...]
    lengths: tuple[int, ...]
    ranks: tuple[int, ...]
    is_confirmed: bool = False


def pack_manifest(manifest: Manifest) -> bytes:
    """Return the frame of a manifest."""
    counts = len(manifest.ports), len(manifest.lengths)
    parts = [_START.pack(_MAGIC, manifest.token, manifest.is_confirmed, *counts)]
    for port in manifest.ports:
        address = port.address.encode()
        parts.append(_PORT.pack(port.port_id, len(address)) + address)
    parts.extend(map(_RUN.pack, manifest.lengths, manifest.ranks))
    return b"".join(parts)


def parse_manifest(frame: bytes, header: Header) -> Manifest:
    """Parse the manifest of a message, and check that it covers the payload. Raises `Refused`."""
    manifest = unpack_manifest(frame)
    if (total := sum(manifest.lengths) * header.dtype.itemsize) != header.num_bytes:
        raise Refused(Reason.SIZE, f"a manifest of {total} bytes for {header.num_bytes}")
    return manifest


def unpack_manifest(frame: bytes) -> Manifest:
    """Return the manifest in `frame`. Raises `Refused` if it is malformed."""
    try:
        magic, token, is_confirmed, num_ports, num_runs = _START.unpack_from(frame)
        if magic != _MAGIC:
            raise Refused(Reason.MALFORMED, "a lent payload without a manifest")
        offset = _START.size
        ports = []
        for _ in range(num_ports):
            port_id, length = _PORT.unpack_from(frame, offset)
            offset += _PORT.size + length
            address = frame[offset - length : offset].decode()
            if not address.isprintable() or split_address(address)[1] == 0:
                raise Refused(Reason.MALFORMED, f"a manifest with the address {address!r}")
            ports.append(DataPort(address, port_id))
    except (struct.error, UnicodeDecodeError, ConfigError) as error:
        raise Refused(Reason.MALFORMED, f"a manifest that cannot be read: {error}") from None
    if num_runs == 0 or len(frame) - offset != num_runs * _RUN.size:
        raise Refused(Reason.MALFORMED, f"a manifest of {num_runs} runs has another length")
    lengths, ranks = zip(*_RUN.iter_unpack(frame[offset:]), strict=True)
    if min(lengths) == 0 or max(ranks) >= num_ports:
        raise Refused(Reason.MALFORMED, "a manifest with a run that is empty or has no port")
    return Manifest(token, tuple(ports), lengths, ranks, is_confirmed)


def block_bytes(rate: float | None) -> int:
    """Return the size of blocks on a link that is limited to `rate` bytes per second."""
    wanted = BLOCK_BYTES_MAX if rate is None else min(rate * _PACED_BLOCK_S, BLOCK_BYTES_MAX)
    return max(1, int(wanted) // BLOCK_BYTES_LEAST) * BLOCK_BYTES_LEAST
