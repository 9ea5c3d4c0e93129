"""The events of a run, as one hash and as the last lines before a failure.

Each worker has its own chain of events, in its own order, so that a run which is resumed from
snapshots taken at different instants continues every chain where it stood. The trace hash is the
hash of the run's settings and all chains.
"""

import functools
import hashlib
from collections import deque
from collections.abc import Callable
from hashlib import blake2b

from gossamer.comm.traffic import Tag

_LINES_KEPT = 40


class Trace:
    """A hash chain of events for each worker, and the latest events as text.

    Args:
        num_workers: chains to keep.
        header: what identifies the run (its settings and seed); part of the hash.
        now_ns: gives the time.
    """

    def __init__(self, num_workers: int, header: str, now_ns: Callable[[], int]) -> None:
        self._header = header
        self._now_ns = now_ns
        self._chains = [b""] * num_workers
        self._recent: deque[tuple[int, int, str]] = deque(maxlen=_LINES_KEPT)

    def note(self, worker: int, kind: str, first: object, tag: Tag | None, last: object) -> None:
        """Append one event of a worker."""
        about = "" if tag is None else _written(tag)
        now_ns = self._now_ns()
        event = f"{kind:<8} {first} {about} {last}"
        line = self._chains[worker] + f"{now_ns} {event}".encode()
        self._chains[worker] = blake2b(line, digest_size=16).digest()
        self._recent.append((now_ns, worker, event))

    def chain(self, worker: int) -> str:
        """A worker's chain so far, as hex."""
        return self._chains[worker].hex()

    def restore(self, worker: int, chain: str) -> None:
        """Continue a worker's chain from a checkpoint."""
        self._chains[worker] = bytes.fromhex(chain)

    def hash(self) -> str:
        """Return the hash of everything: 64 hex digits."""
        digest = hashlib.sha256(self._header.encode())
        for chain in self._chains:
            digest.update(len(chain).to_bytes(1, "big") + chain)
        return digest.hexdigest()

    def tail(self) -> str:
        """The latest events in fixed columns, oldest first."""
        return "\n".join(f"{ns / 1e9:>14.6f}s  worker {w:<3d} {e}" for ns, w, e in self._recent)


@functools.lru_cache(maxsize=1 << 12)
def _written(tag: Tag) -> str:
    """Return a tag as events name it; all workers of a collective have the same ones."""
    return (
        f"{tag.kind} {tag.round_index}.{tag.step}.{tag.phase}.{tag.part}.{tag.attempt}"
        f".{tag.segment}"
    )
