"""A file in numbered pieces: their checksum, and as a program their sender.

    python pieces.py FILE MARK

The program prints the mark, and then answers each line "NUMBER SIZE" on stdin with that piece.
"""

import hashlib
import sys
from collections.abc import Iterable
from functools import partial
from pathlib import Path

PIECE_BYTES = 1 << 20


def digest_of(piece: bytes) -> bytes:
    """Return the digest of one piece."""
    return hashlib.sha256(piece).digest()


def combined(digests: Iterable[bytes]) -> str:
    """Return a file's checksum from the digests of all its pieces, in their order."""
    return hashlib.sha256(b"".join(digests)).hexdigest()


def checksum(folder: Path, name: str) -> str:
    """Return the checksum of a file in a node's folder."""
    with (folder / name).open("rb") as file:
        return combined(map(digest_of, iter(partial(file.read, PIECE_BYTES), b"")))


def _send(path: str, mark: str) -> None:
    with Path(path).open("rb") as file:
        print(mark, flush=True)
        for line in sys.stdin:
            number, size = map(int, line.split())
            file.seek(number * PIECE_BYTES)
            piece = file.read(size)
            if len(piece) < size:  # it is another file, and the launcher must not wait for the rest
                return
            sys.stdout.buffer.write(piece)
            sys.stdout.buffer.flush()


if __name__ == "__main__":
    _send(*sys.argv[1:])
