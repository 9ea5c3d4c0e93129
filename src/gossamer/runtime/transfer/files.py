"""The fetch of stored weights: pieces of files, by their checksums, from whoever has them.

A piece that this machine has already is copied, from whichever file. So an interrupted fetch
resumes, even from another holder and under another name, and equal tensors cross a link once.
The rest comes from all holders at once, as each has a link of its own. The last pieces are asked
of several, so that a slow or lost one holds nothing up. No piece is written unless it is verified.

Holders are running sites (`cluster.model.mirror`), and hosts' disks
(`launch.ssh.fetching.download`).
"""

import asyncio
import hashlib
import os
from collections import defaultdict, deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple, Protocol

from gossamer.comm.transfers import WeightTransfer, local_transfers
from gossamer.errors import CheckpointError

_REQUESTS_MAX = 128  # that wait at a holder; they must fit into a pipe


class Piece(NamedTuple):
    """A range of a file, and its SHA-256 in hexadecimal digits."""

    offset: int
    size: int
    checksum: str

    def matches(self, content: bytes) -> bool:
        """Return whether these are the piece's bytes."""
        return len(content) == self.size and hashlib.sha256(content).hexdigest() == self.checksum


class Holder(Protocol):
    """A place that has copies of files. It is not trusted."""

    ahead_bytes: int
    """How much has to be asked for ahead, to keep its link busy."""

    async def read(self, name: str, piece: Piece) -> bytes:
        """Return a piece of a file. Without it, return other bytes or raise `CheckpointError`."""


class WantedFile(NamedTuple):
    """A file to write here, the pieces that make it up, and its name at each holder."""

    path: Path
    pieces: Sequence[Piece]
    names: Mapping[Holder, str]


Places = dict[str, list[tuple[Path, int]]]
"""By a piece's checksum: the files and offsets to write it to."""


class FileFetcher:
    """Fetches files, and remembers where their pieces are for later ones.

    Attributes:
        num_bytes: that have come from holders so far.
    """

    def __init__(self) -> None:
        self.num_bytes = 0
        self.transfers = local_transfers()
        self._hints = defaultdict[str, dict[Path, int]](dict)  # offsets, by checksum and file

    def note(self, path: Path, pieces: Iterable[Piece]) -> None:
        """Remember that a file on this machine may have these pieces, now or later."""
        for piece in pieces:
            self._hints[piece.checksum][path] = piece.offset

    async def fetch(self, purpose: str, files: Sequence[WantedFile]) -> None:
        """Write the files; `purpose` continues "this machine is".

        Raises `CheckpointError` if no holder sends some piece, and `OSError` for this machine's
        disk. What has arrived stays in the files.
        """
        for file in files:
            self.note(file.path, file.pieces)
        missing = await asyncio.to_thread(self._copy_local_pieces, files)
        sizes = {piece.checksum: piece.size for file in files for piece in file.pieces}
        with self.transfers.announced(purpose, sum(sizes[each] for each in missing)) as transfer:
            try:
                await _Gathering(files, missing, transfer).run()
            finally:
                self.num_bytes += round(transfer.confirmed_bytes)
        for file in files:  # which may have been longer
            os.truncate(file.path, sum(piece.size for piece in file.pieces))

    def _copy_local_pieces(self, files: Sequence[WantedFile]) -> Places:
        """Write the pieces that this machine has, and return the places of the others."""
        missing: Places = {}
        for file in files:
            file.path.parent.mkdir(parents=True, exist_ok=True)
            file.path.touch()
            for piece in file.pieces:
                place = file.path, piece.offset
                if piece.checksum in missing or not self._copy_local_piece(piece, place):
                    missing.setdefault(piece.checksum, []).append(place)
        return missing

    def _copy_local_piece(self, piece: Piece, place: tuple[Path, int]) -> bool:
        for path, offset in dict.fromkeys([place, *self._hints[piece.checksum].items()]):
            content = b""
            with suppress(OSError), path.open("rb") as file:  # a hint's file may be gone
                content = os.pread(file.fileno(), piece.size, offset)
            if _write_verified(piece, content, [] if (path, offset) == place else [place]):
                return True
        return False


class _Gathering:
    """One fetch of the `missing` pieces of some files from their holders."""

    def __init__(
        self, files: Sequence[WantedFile], missing: Places, transfer: WeightTransfer
    ) -> None:
        self._files = files
        self._missing = missing
        self._transfer = transfer
        self._askers = defaultdict[str, set[Holder]](set)  # by checksum; membership tests only
        self._failures: dict[tuple[Holder, str], str] = {}  # why a holder's copy is given up

    async def run(self) -> None:
        """Return when no piece is missing. Raises as `FileFetcher.fetch` does."""
        holders = dict.fromkeys(holder for file in self._files for holder in file.names)
        tasks = [asyncio.create_task(self._take_from(holder)) for holder in holders]
        try:
            async for task in asyncio.as_completed(tasks):
                await task
                if not self._missing:
                    break
        finally:
            await _cancel(tasks)
        if self._missing:
            raise CheckpointError("; ".join(dict.fromkeys(self._failures.values())))

    async def _take_from(self, holder: Holder) -> None:
        """Keep a holder's link busy, until it has nothing more that is missing."""
        requests = self._requests_to(holder)
        ahead = deque[tuple[str, Piece, asyncio.Task[bytes]]]()

        def has_room() -> bool:
            num_bytes = sum(piece.size for _, piece, _ in ahead)
            return num_bytes < holder.ahead_bytes and len(ahead) < _REQUESTS_MAX

        try:
            while self._missing:
                while has_room() and (request := next(requests, None)):
                    ahead.append((*request, asyncio.create_task(holder.read(*request))))
                if not ahead:
                    return
                name, piece, answer = ahead.popleft()
                try:
                    await self._accept(name, piece, await answer)
                except CheckpointError as error:
                    self._failures.setdefault((holder, name), str(error))
        finally:
            await _cancel([answer for *_, answer in ahead])

    def _requests_to(self, holder: Holder) -> Iterator[tuple[str, Piece]]:
        """Yield the pieces that nobody was asked for; then others, the latest request first."""
        files = [file for file in self._files if holder in file.names]
        held = [(file.names[holder], piece) for file in files for piece in file.pieces]
        for may_repeat in (False, True):
            for name, piece in reversed(held) if may_repeat else held:
                askers = self._askers[piece.checksum]
                is_due = holder not in askers if may_repeat else not askers
                is_given_up = (holder, name) in self._failures
                if is_due and piece.checksum in self._missing and not is_given_up:
                    askers.add(holder)
                    yield name, piece

    async def _accept(self, name: str, piece: Piece, content: bytes) -> None:
        places = self._missing.get(piece.checksum, [])
        if not await asyncio.to_thread(_write_verified, piece, content, places):
            raise CheckpointError(f"{name} has arrived with a wrong checksum")
        if self._missing.pop(piece.checksum, None):  # unless another holder was quicker
            self._transfer.advance(piece.size)


def _write_verified(piece: Piece, content: bytes, places: Iterable[tuple[Path, int]]) -> bool:
    """Write a piece's content to these files and offsets; return False if it is another."""
    if not piece.matches(content):
        return False
    for path, offset in places:
        with path.open("r+b") as file:
            file.seek(offset)
            file.write(content)
    return True


async def _cancel[T](tasks: Sequence[asyncio.Task[T]]) -> None:
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
