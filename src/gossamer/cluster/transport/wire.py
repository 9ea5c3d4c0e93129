"""Messages between workers as bytes: a checked header, raw chunks, a checksum, and replies.

A message is one stream of frames from the sender:

    header      this module's fixed fields, at most 4 KiB, with a checksum of its own
    chunks      the tensor's memory, each at most 1 MiB, together exactly `num_bytes`; an empty one
                says that the sender is alive, and sends other messages first
    trailer     a CRC-32 of all chunks (on this side of TLS, which authenticates the bytes already,
                it guards against mistakes and memory, and is five times as fast as BLAKE2)

and of frames from the receiver: `go` with the offset to send from, `progress`, and at the end one
of `accepted` and `refused`. Nothing is unpickled, and nothing is allocated before every field of
the header has been checked. Numbers are big-endian.

A payload that is *pushed* has a manifest in place of its chunks (`blocks`), and a trailer with the
checksum 0. Its `go` ends with the receiver's grant.

A control letter whose payload is `NOTHING`, one zero byte, is *bare* and needs no stream: its
header is the request of one call, and the reply is `refused`, or a `go` that accepts it.
"""

import math
import struct
import zlib
from dataclasses import dataclass
from enum import Enum

import numpy as np
import torch
from torch import Tensor

from gossamer.comm.traffic import CONTROL, CONTROL_BYTES_MAX, PAYLOAD, Tag, Traffic
from gossamer.core.tensors.host_memory import returned_memory
from gossamer.errors import LinkFailed
from gossamer.printing import printable

PROTOCOL_VERSION = 8
HEADER_BYTES_MAX = 4096
EAGER_BYTES = 1 << 20  # of one message, that may be sent before the receiver asks for them
CHUNK_BYTES_MAX = 1 << 20
REASON_BYTES_MAX = 512
DIMENSIONS_MAX = 64  # as torch has it
NOTE_NUMBERS_MAX = 255
ID_BYTES = 16  # of a message id, and of a process id
_ELEMENTS_MAX = 1 << 48
NO_PROCESS_ID = bytes(ID_BYTES)

_MAGIC = b"GSSM"
_START = struct.Struct(">4sH")  # magic, version: the same in every version of the protocol
_FIXED = struct.Struct(f">BBBII{len(Tag._fields) - 1}qQ16s16s16s")  # the kind follows as text
_CHECKSUM = struct.Struct(">I")
_TRAILER_MAGIC = b"GEND"
_CONTROL = 1
_RETRY = 2
_LETTER = 4
_PUSHED = 8
_UNLIMITED = 16
_FLAGS = _CONTROL | _RETRY | _LETTER | _PUSHED | _UNLIMITED

DTYPES: dict[int, torch.dtype] = {
    1: torch.float32,
    2: torch.float64,
    3: torch.float16,
    4: torch.bfloat16,
    5: torch.uint8,
    6: torch.int8,
    7: torch.int16,
    8: torch.int32,
    9: torch.int64,
    10: torch.bool,
    11: torch.complex64,
    12: torch.complex128,
    13: torch.float8_e4m3fn,
    14: torch.float8_e5m2,
    15: torch.uint16,
    16: torch.uint32,
    17: torch.uint64,
}
"""Numbers that stand for dtypes on the wire; a number once given is never given again."""

_CODES = {dtype: code for code, dtype in DTYPES.items()}

_NOT_FINITE_FROM = {
    torch.float64: 0x7FF0 << 48,
    torch.float32: 0x7F80 << 16,
    torch.float16: 0x7C00,
    torch.bfloat16: 0x7F80,
    torch.float8_e4m3fn: 0x7F,
    torch.float8_e5m2: 0x7C,
}
"""The bits, without the sign, from which on a value is NaN or infinite."""


class Reason(Enum):
    """The reasons for refusing a message. The value is its number on the wire."""

    PROTOCOL = 1  # not this protocol, or another version
    MALFORMED = 2  # a field that makes no sense
    SIZE = 3  # lying length, absurd shape, more than may be sent
    RUN = 4  # from another run
    IDENTITY = 5  # the sender is not who its certificate says, or the receiver is another
    REPLAY = 6  # was sent before
    TRUNCATED = 7  # the stream ended early
    SLOW = 8  # no header in time, or nothing moved
    CHECKSUM = 9  # arrived damaged
    NOT_FINITE = 10  # NaN or infinity
    LATE = 11  # no longer awaited, or of an earlier round
    WITHDRAWN = 12  # the sender has withdrawn it
    GONE = 13  # the receiver considers the sender lost
    LIFE = 14  # from or for a process that has been replaced
    CROWDED = 15  # too many messages from this sender at once
    CLOSING = 16  # the receiver is shutting down
    UNREACHABLE = 17  # the payload cannot be pushed; the sender tries again with chunks
    ONE_PORT = 18  # the same, because the receiver's user has chosen so
    INTERRUPTED = 19  # a push has lost its stream or its early blocks; the sender pushes again


DAMAGES = frozenset({Reason.CHECKSUM, Reason.NOT_FINITE})
"""Reasons that count only once a push is confirmed: a cancelled payload may be overwritten."""

NOT_PUSHED = frozenset({Reason.UNREACHABLE, Reason.ONE_PORT, Reason.INTERRUPTED})
"""Reasons that end a push, but not its message."""

ORDINARY = NOT_PUSHED | {Reason.LATE, Reason.WITHDRAWN, Reason.GONE, Reason.LIFE, Reason.CLOSING}
"""Reasons that correct workers meet when a peer or a link fails: counted, but not logged."""


class Refused(LinkFailed):
    """A message or frame was refused; `reason` says why."""

    def __init__(self, reason: Reason, message: str) -> None:
        self.reason = reason
        super().__init__(message)


@dataclass(frozen=True, slots=True)
class Header:
    """The description of a message, which is sent before its payload.

    Args:
        run_id: the id of the run; text of at most 64 bytes.
        sender, receiver: peer ids.
        tag: the message's tag.
        dtype, shape: type and shape of the payload.
        traffic: payload or control.
        message_id: 16 random bytes; the same when the transport tries again.
        sender_process_id, receiver_process_id: 16 random bytes for each start of a process; the
            receiver's is `NO_PROCESS_ID` until it has sent it in a reply.
        retry: the transport tries again because the connection broke.
        note: the metadata of a letter (`decoupled.letters`), up to 255 numbers of 64 bits; None:
            a message.
        is_pushed: in this attempt the payload takes the data path (`pushed`).
        is_unlimited: it stays within a machine, and passes no rate limit at either end.
    """

    run_id: str
    sender: int
    receiver: int
    tag: Tag
    dtype: torch.dtype
    shape: tuple[int, ...]
    traffic: Traffic
    message_id: bytes
    sender_process_id: bytes
    receiver_process_id: bytes = NO_PROCESS_ID
    retry: bool = False
    note: tuple[int, ...] | None = None
    is_pushed: bool = False
    is_unlimited: bool = False

    @property
    def num_bytes(self) -> int:
        """Return the size of the payload."""
        return math.prod(self.shape) * self.dtype.itemsize

    @property
    def goes_first(self) -> bool:
        """Return whether the message uses the connection for small control messages."""
        return self.traffic.goes_first and self.num_bytes <= CONTROL_BYTES_MAX

    @property
    def may_be_bare(self) -> bool:
        """Return whether this is a control letter of one byte."""
        return self.note is not None and self.traffic.goes_first and self.num_bytes == 1


def pack_header(header: Header) -> bytes:
    """Return the header frame. Raises `ValueError` if a field does not fit the format."""
    if header.dtype not in _CODES:
        raise ValueError(f"tensors of {header.dtype} cannot be sent")
    if min(header.tag[1:]) < 0:
        raise ValueError(f"the numbers of a tag are 0 or more, got {header.tag}")
    texts = [text.encode() for text in (header.run_id, header.tag.kind)]
    if any(not 0 < len(text) <= 64 for text in texts):
        raise ValueError(f"run id and kind need 1 to 64 bytes each, got {texts}")
    if len(header.note or ()) > NOTE_NUMBERS_MAX:
        raise ValueError(f"a note has at most {NOTE_NUMBERS_MAX} numbers, got {header.note}")
    flags = 0
    if header.traffic is CONTROL:
        flags |= _CONTROL
    if header.retry:
        flags |= _RETRY
    if header.note is not None:
        flags |= _LETTER
    if header.is_pushed:
        flags |= _PUSHED
    if header.is_unlimited:
        flags |= _UNLIMITED
    try:
        body = _START.pack(_MAGIC, PROTOCOL_VERSION) + _FIXED.pack(
            flags,
            _CODES[header.dtype],
            len(header.shape),
            header.sender,
            header.receiver,
            *header.tag[1:],
            header.num_bytes,
            header.message_id,
            header.sender_process_id,
            header.receiver_process_id,
        )
        body += struct.pack(f">{len(header.shape)}Q", *header.shape)
        if header.note is not None:
            body += struct.pack(f">B{len(header.note)}q", len(header.note), *header.note)
    except struct.error as error:
        raise ValueError(f"{header.tag} cannot be sent: {error}") from None
    for text in texts:
        body += bytes([len(text)]) + text
    return body + _CHECKSUM.pack(zlib.crc32(body))


def parse_header(frame: bytes) -> Header:
    """Parse and check the header in `frame`, allocating next to nothing. Raises `Refused`."""
    if len(frame) > HEADER_BYTES_MAX:
        raise Refused(Reason.MALFORMED, f"a header of {len(frame)} bytes")
    if len(frame) < _START.size:
        raise Refused(Reason.PROTOCOL, "not a message of this protocol")
    magic, version = _START.unpack_from(frame)
    if magic != _MAGIC:
        raise Refused(Reason.PROTOCOL, "not a message of this protocol")
    if version != PROTOCOL_VERSION:
        which = "an older" if version < PROTOCOL_VERSION else "a newer"
        raise Refused(
            Reason.PROTOCOL,
            f"the sender runs {which} release of Gossamer than the receiver; install the same "
            f"release on all machines",
        )
    if len(frame) < _START.size + _FIXED.size + _CHECKSUM.size:
        raise Refused(Reason.MALFORMED, "the header ends early")
    body = frame[: -_CHECKSUM.size]
    (checksum,) = _CHECKSUM.unpack(frame[-_CHECKSUM.size :])
    if zlib.crc32(body) != checksum:
        raise Refused(Reason.MALFORMED, "the header's checksum differs")
    flags, code, num_dims, sender, receiver, *rest = _FIXED.unpack_from(body, _START.size)
    *numbers, num_bytes, message_id, sender_process_id, receiver_process_id = rest
    if flags & ~_FLAGS or code not in DTYPES or num_dims > DIMENSIONS_MAX:
        raise Refused(Reason.MALFORMED, f"{flags=}, dtype {code}, {num_dims} dimensions")
    if min(numbers) < 0:
        raise Refused(Reason.MALFORMED, f"a tag with negative numbers: {numbers}")
    offset = _START.size + _FIXED.size
    shape, offset = _parse_shape(body, offset, num_dims)
    note: tuple[int, ...] | None = None
    if flags & _LETTER:
        note, offset = _parse_note(body, offset)
    (run_id, kind), offset = _parse_texts(body, offset)
    if offset != len(body):
        raise Refused(Reason.MALFORMED, f"{len(body) - offset} bytes behind the header's end")
    header = Header(
        run_id=run_id,
        sender=sender,
        receiver=receiver,
        tag=Tag(kind, *numbers),
        dtype=DTYPES[code],
        shape=shape,
        traffic=CONTROL if flags & _CONTROL else PAYLOAD,
        message_id=message_id,
        sender_process_id=sender_process_id,
        receiver_process_id=receiver_process_id,
        retry=bool(flags & _RETRY),
        note=note,
        is_pushed=bool(flags & _PUSHED),
        is_unlimited=bool(flags & _UNLIMITED),
    )
    if header.num_bytes != num_bytes:
        raise Refused(
            Reason.SIZE, f"{num_bytes} bytes cannot be {header.dtype} of shape {_short(shape)}"
        )
    return header


def _parse_shape(body: bytes, offset: int, num_dims: int) -> tuple[tuple[int, ...], int]:
    end = offset + 8 * num_dims
    if end > len(body):
        raise Refused(Reason.MALFORMED, "the header ends in its shape")
    shape = struct.unpack_from(f">{num_dims}Q", body, offset)
    # Strides are products of sizes too, so an empty tensor can have an absurd shape as well.
    if math.prod(max(size, 1) for size in shape) > _ELEMENTS_MAX:
        raise Refused(Reason.SIZE, f"absurd shape {_short(shape)}")
    return shape, end


def _parse_note(body: bytes, offset: int) -> tuple[tuple[int, ...], int]:
    count = body[offset] if offset < len(body) else NOTE_NUMBERS_MAX + 1
    end = offset + 1 + 8 * count
    if count > NOTE_NUMBERS_MAX or end > len(body):
        raise Refused(Reason.MALFORMED, "the header ends in a note, or a note is too long")
    return struct.unpack_from(f">{count}q", body, offset + 1), end


def _parse_texts(body: bytes, offset: int) -> tuple[list[str], int]:
    texts = []
    for _ in range(2):
        length = body[offset] if offset < len(body) else 0
        raw = body[offset + 1 : offset + 1 + length]
        offset += 1 + length
        if not 0 < len(raw) == length <= 64:
            raise Refused(Reason.MALFORMED, "the header ends in a text, or a text is empty")
        try:
            texts.append(raw.decode())
        except UnicodeDecodeError:
            raise Refused(Reason.MALFORMED, "a text that is not UTF-8") from None
    return texts, offset


def _short(shape: tuple[int, ...]) -> str:
    if len(shape) <= 8:
        return str(shape)
    return f"({shape[0]}, ..., {len(shape)} dimensions)"


# ------------------------------------------------------------------------------ payload and trailer


def new_payload(header: Header) -> Tensor:
    """Allocate a message's payload. Raises `Refused` if there is not enough memory."""
    try:
        return returned_memory(header.num_bytes).view(header.dtype).view(header.shape)
    except (OSError, RuntimeError) as error:
        raise Refused(Reason.SIZE, f"no memory for {header.num_bytes} bytes: {error}") from None


def chunk_of(raw: Tensor, start: int, end: int) -> bytes:
    """Return bytes `start` to `end` of `raw_bytes`; the only copy that the sender makes."""
    return raw[start:end].cpu().numpy().tobytes()


def is_finite_chunk(raw: Tensor, start: int, end: int, dtype: torch.dtype) -> bool:
    """Return whether no element that ends in bytes `start` to `end` of `raw` is NaN or infinite."""
    size = dtype.itemsize
    return are_finite(raw.numpy().data[start - start % size : end - end % size], dtype)


def are_finite(memory: memoryview, dtype: torch.dtype) -> bool:
    """Return whether none of the values of `dtype` in `memory` is NaN or infinite.

    It compares their bits as integers, which is equally fast for all dtypes, and unlike torch
    starts no threads beside those of training.
    """
    real = dtype.to_real() if dtype.is_complex else dtype
    if real not in _NOT_FINITE_FROM or not memory:
        return True
    size = real.itemsize
    largest_positive = int(np.frombuffer(memory, f"i{size}").max())
    largest_negative = int(np.frombuffer(memory, f"u{size}").max()) - (1 << 8 * size - 1)
    return max(largest_positive, largest_negative) < _NOT_FINITE_FROM[real]


def pack_trailer(checksum: int) -> bytes:
    """Return the last frame of a message, which has its checksum."""
    return _TRAILER_MAGIC + _CHECKSUM.pack(checksum)


def check_trailer(frame: bytes, checksum: int) -> None:
    """Raise `Refused` unless `frame` is the trailer of chunks with this CRC-32."""
    if len(frame) != len(_TRAILER_MAGIC) + _CHECKSUM.size or frame[:4] != _TRAILER_MAGIC:
        raise Refused(Reason.SIZE, "more bytes than the header said")
    if frame != pack_trailer(checksum):
        raise Refused(Reason.CHECKSUM, "the payload's checksum differs")


# ---------------------------------------------------------------------------------------- replies


@dataclass(frozen=True, slots=True)
class Reply:
    """A receiver's answer to a message.

    Args:
        kind: "go", "progress", "accepted" or "refused".
        num_bytes: the bytes of the payload that the receiver has; with "go", the offset to send
            from.
        process_id: the receiver's, with "go".
        reason, text: why the message was "refused".
        grant: the permission that comes with the "go" for a pushed payload; see
            `blocks.parse_grant`.
    """

    kind: str
    num_bytes: int = 0
    process_id: bytes = NO_PROCESS_ID
    reason: Reason = Reason.PROTOCOL
    text: str = ""
    grant: bytes = b""


def pack_reply(reply: Reply) -> bytes:
    """Return the frame of a reply."""
    if reply.kind == "go":
        return b"G" + struct.pack(">Q16s", reply.num_bytes, reply.process_id) + reply.grant
    if reply.kind == "progress":
        return b"P" + struct.pack(">Q", reply.num_bytes)
    if reply.kind == "accepted":
        return b"A"
    text = reply.text.encode()[:REASON_BYTES_MAX].decode(errors="ignore")
    return b"R" + bytes([reply.reason.value]) + text.encode()


def parse_reply(frame: bytes) -> Reply:
    """Return the reply in `frame`. Raises `Refused` if it is malformed."""
    kind = frame[:1]
    rest = frame[1:]
    if kind == b"G" and len(rest) >= 8 + ID_BYTES:
        num_bytes, process_id = struct.unpack_from(">Q16s", rest)
        return Reply("go", num_bytes, process_id, grant=rest[8 + ID_BYTES :])
    if kind == b"P" and len(rest) == 8:
        return Reply("progress", struct.unpack(">Q", rest)[0])
    if kind == b"A" and not rest:
        return Reply("accepted")
    if kind == b"R" and 0 < len(rest) <= 1 + REASON_BYTES_MAX:
        known = {reason.value: reason for reason in Reason}
        text = printable(rest[1:].decode(errors="replace"))
        return Reply("refused", reason=known.get(rest[0], Reason.PROTOCOL), text=text)
    raise Refused(Reason.MALFORMED, "the reply makes no sense")
