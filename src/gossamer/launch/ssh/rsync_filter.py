"""A program between ssh and rsync that passes on what follows a mark, its only argument.

rsync fails if a login shell prints anything. `cat` cannot do this job, as the rsync of macOS gives
it an output that does not block.
"""

import os
import select
import signal
import sys

_STDIN = 0
_STDOUT = 1
_CHUNK_BYTES = 1 << 18


def _write(data: bytes) -> None:
    rest = memoryview(data)
    while rest:
        try:
            rest = rest[os.write(_STDOUT, rest) :]
        except BlockingIOError:
            select.select([], [_STDOUT], [])


def _main(mark: bytes) -> None:
    for number in (signal.SIGINT, signal.SIGPIPE):
        signal.signal(number, signal.SIG_DFL)  # ends without a traceback
    with open(_STDIN, "rb") as source:
        for line in source:
            if line.endswith(mark + b"\n"):
                break
        while chunk := source.read1(_CHUNK_BYTES):
            _write(chunk)


if __name__ == "__main__":
    _main(sys.argv[1].encode())
