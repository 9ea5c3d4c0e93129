"""The frames of the data path, on which a sender pushes a large payload to its receiver.

In the message's stream the sender writes a `Manifest`, and the receiver's "go" carries a `Grant`.
On a connection to a data port, numbers being big-endian:

    greeting    after the TLS handshake, `HELLO` to the port, which answers with its random id
    blocks      to the port: a `BlockHeader`, and so many bytes. One without bytes says that its
                payload was abandoned; with the token of no payload it only asks for a receipt
    receipts    from the port: how many bytes it has read from this connection

Blocks do not wait for receipts, so the link stays full.
"""

import os
import struct
from dataclasses import dataclass
from functools import lru_cache
from typing import NamedTuple

from gossamer.cluster.net.addresses import split_address
from gossamer.cluster.transport.wire import ID_BYTES, Header, Reason, Refused
from gossamer.errors import ConfigError

BLOCK_BYTES_MAX = 1 << 20  # a block is still in the cache when it is checked
BLOCK_BYTES_LEAST = 1 << 10  # pieces are cut at multiples of it, so that no value is split
ROOM_BYTES = 256 << 20  # that a process grants to all its peers together
RANKS_MAX = 4096
HELLO = b"GDAT"
NO_TOKEN = bytes(ID_BYTES)

BLOCK_HEADER = struct.Struct(f">{ID_BYTES}sQIQ")
RECEIPT = struct.Struct(">Q")

_MAGIC = b"GPSH"
_UNLIMITED = b"UNLTD"  # begins a token
_MANIFEST = struct.Struct(f">4s{ID_BYTES}sQHI")  # magic, token, bytes under way, ranks, ranges
_RANGE = struct.Struct(">QH")  # elements, rank
_GRANT = struct.Struct(">QHH")  # room, connections, ports
_PORT = struct.Struct(f">{ID_BYTES}sB")  # id, length of the address that follows
_PACED_BLOCK_S = 0.01  # the duration of a block on a rate-limited link


def new_token(header: Header) -> bytes:
    """Return a payload's token. It shows `Header.is_unlimited`, as blocks have no such header."""
    prefix = _UNLIMITED if header.is_unlimited else b""
    return prefix + os.urandom(ID_BYTES - len(prefix))


def is_unlimited(token: bytes) -> bool:
    """Return whether the blocks with this token pass no rate limit."""
    return token.startswith(_UNLIMITED)


class BlockHeader(NamedTuple):
    """The description of a block, which is sent before its bytes.

    Args:
        token: identifies the payload, as in its manifest.
        offset: where the block begins in the receiving process's part of the payload.
        checksum: XXH3 of its bytes.
    """

    token: bytes
    offset: int = 0
    num_bytes: int = 0
    checksum: int = 0

    @property
    def end(self) -> int:
        """Return the offset behind the block."""
        return self.offset + self.num_bytes


@dataclass(frozen=True, slots=True)
class Manifest:
    """A sender's description of a pushed payload.

    Args:
        token: the `new_token` that its blocks carry.
        num_ranks: the size of the sender's site; 1 for a payload in a single process.
        lengths, ranks: the payload's elements, range by range, and the rank that has each range.
        bytes_under_way: the bytes in flight that keep the path to the receiver full, as the sender
            has measured it.
    """

    token: bytes
    num_ranks: int
    lengths: tuple[int, ...]
    ranks: tuple[int, ...]
    bytes_under_way: int = 0


@dataclass(frozen=True, slots=True)
class DataPort:
    """The socket at which one process takes blocks.

    Args:
        address: HOST:PORT, for peers. That of the worker's gRPC server: only tunnels lead to it.
        port_id: 16 random bytes, which tell it from whatever else may answer there.
    """

    address: str
    port_id: bytes


@dataclass(frozen=True, slots=True)
class Grant:
    """A receiver's standing permission to push to it.

    Args:
        ports: the data ports of its ranks, or of its only process.
        room_bytes: the bytes that may be pushed of messages which have had no "go" yet, all
            together.
        connections_max: the most connections to each port.
    """

    ports: tuple[DataPort, ...]
    room_bytes: int
    connections_max: int


def parse_block_header(frame: bytes) -> BlockHeader:
    """Return the block header in `frame`. Raises `Refused` if it is malformed."""
    if len(frame) != BLOCK_HEADER.size:
        raise Refused(Reason.MALFORMED, f"a block header of {len(frame)} bytes")
    block = BlockHeader(*BLOCK_HEADER.unpack(frame))
    if block.num_bytes > BLOCK_BYTES_MAX:
        raise Refused(Reason.SIZE, f"a block of {block.num_bytes} bytes")
    return block


def pack_manifest(manifest: Manifest) -> bytes:
    """Return the frame of a manifest."""
    counts = manifest.bytes_under_way, manifest.num_ranks, len(manifest.lengths)
    start = _MANIFEST.pack(_MAGIC, manifest.token, *counts)
    return start + b"".join(map(_RANGE.pack, manifest.lengths, manifest.ranks, strict=True))


def parse_manifest(frame: bytes, header: Header) -> Manifest:
    """Parse the manifest of a message, and check that it covers the payload. Raises `Refused`."""
    if len(frame) < _MANIFEST.size or not frame.startswith(_MAGIC):
        raise Refused(Reason.MALFORMED, "a pushed payload without a manifest")
    _, token, bytes_under_way, num_ranks, num_ranges = _MANIFEST.unpack_from(frame)
    if num_ranges == 0 or len(frame) != _MANIFEST.size + num_ranges * _RANGE.size:
        raise Refused(Reason.MALFORMED, f"a manifest of {num_ranges} ranges has another length")
    lengths, ranks = zip(*_RANGE.iter_unpack(frame[_MANIFEST.size :]), strict=True)
    if min(lengths) == 0 or not max(ranks) < num_ranks <= RANKS_MAX:
        raise Refused(Reason.MALFORMED, "a manifest with a range that is empty or has no rank")
    if (total := sum(lengths) * header.dtype.itemsize) != header.num_bytes:
        raise Refused(Reason.SIZE, f"a manifest of {total} bytes for {header.num_bytes}")
    return Manifest(token, num_ranks, lengths, ranks, bytes_under_way)


def pack_grant(grant: Grant) -> bytes:
    """Return the bytes of a grant."""
    parts = [_GRANT.pack(grant.room_bytes, grant.connections_max, len(grant.ports))]
    for port in grant.ports:
        address = port.address.encode()
        parts.append(_PORT.pack(port.port_id, len(address)) + address)
    return b"".join(parts)


@lru_cache(maxsize=64)  # a peer repeats it for each message
def parse_grant(frame: bytes) -> Grant:
    """Return the grant in `frame`. Raises `Refused` if it is malformed."""
    try:
        room_bytes, connections_max, num_ports = _GRANT.unpack_from(frame)
        if not 0 < num_ports <= RANKS_MAX or connections_max == 0:
            raise Refused(Reason.MALFORMED, f"a grant with {num_ports=}, {connections_max=}")
        offset = _GRANT.size
        ports = []
        for _ in range(num_ports):
            port_id, length = _PORT.unpack_from(frame, offset)
            offset += _PORT.size + length
            address = frame[offset - length : offset].decode()
            if not address.isprintable() or split_address(address)[1] == 0:
                raise Refused(Reason.MALFORMED, f"a grant with the address {address!r}")
            ports.append(DataPort(address, port_id))
    except (struct.error, UnicodeDecodeError, ConfigError) as error:
        raise Refused(Reason.MALFORMED, f"a grant that cannot be read: {error}") from None
    if offset != len(frame):
        raise Refused(Reason.MALFORMED, f"a grant of {num_ports} ports has another length")
    return Grant(tuple(ports), room_bytes, connections_max)


def block_bytes(rate: float | None, wanted: float = BLOCK_BYTES_MAX) -> int:
    """Return a size of blocks near `wanted`, on a link that is limited to `rate` bytes a second."""
    most = BLOCK_BYTES_MAX if rate is None else min(rate * _PACED_BLOCK_S, BLOCK_BYTES_MAX)
    return max(1, int(min(wanted, most)) // BLOCK_BYTES_LEAST) * BLOCK_BYTES_LEAST
