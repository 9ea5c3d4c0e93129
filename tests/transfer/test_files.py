"""Files of four-byte pieces come from holders in memory."""

import asyncio
import hashlib
import math
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from gossamer.errors import CheckpointError
from gossamer.runtime.transfer.files import FileFetcher, Piece, WantedFile

CONTENT = b"".join(b"%04d" % number for number in range(20))


@dataclass(eq=False)
class Memory:
    """A holder of one file, which sends `limit` pieces, and then fails or `stalls`."""

    content: bytes = CONTENT
    limit: float = math.inf
    stalls: bool = False
    ahead_bytes: int = 8
    sent: list[int] = field(default_factory=list)

    async def read(self, name: str, piece: Piece) -> bytes:
        if len(self.sent) >= self.limit:
            if self.stalls:
                await asyncio.Event().wait()
            raise CheckpointError("it is gone")
        self.sent.append(piece.offset)
        return self.content[piece.offset : piece.offset + piece.size]


def wanted(path: Path, *holders: Memory, content: bytes = CONTENT) -> WantedFile:
    starts = range(0, len(content), 4)
    pieces = [Piece(at, 4, hashlib.sha256(content[at : at + 4]).hexdigest()) for at in starts]
    return WantedFile(path, pieces, dict.fromkeys(holders, "name"))


async def fetch(fetcher: FileFetcher, *files: WantedFile) -> None:
    await asyncio.wait_for(fetcher.fetch("fetching", files), 60)


async def test_holders_share_the_work(tmp_path: Path) -> None:
    holders = Memory(), Memory()
    fetcher = FileFetcher()
    await fetch(fetcher, wanted(tmp_path / "new/file", *holders))
    assert (tmp_path / "new/file").read_bytes() == CONTENT
    assert fetcher.num_bytes == len(CONTENT)
    assert all(holder.sent for holder in holders)
    assert sum(len(holder.sent) for holder in holders) <= 20 + 2 * 2  # the last ones of both


@pytest.mark.parametrize(
    "fault", [{"limit": 1}, {"limit": 1, "stalls": True}, {"content": bytes(80)}]
)
async def test_a_lost_stalled_or_wrong_holder_holds_nothing_up(tmp_path: Path, fault: dict) -> None:
    faulty = Memory(**fault)
    await fetch(FileFetcher(), wanted(tmp_path / "file", faulty, Memory()))
    assert (tmp_path / "file").read_bytes() == CONTENT
    assert len(faulty.sent) <= 2


async def test_a_wrong_piece_is_not_written(tmp_path: Path) -> None:
    with pytest.raises(CheckpointError, match="wrong checksum"):
        await fetch(FileFetcher(), wanted(tmp_path / "file", Memory(b"0000evil" * 10)))
    assert (tmp_path / "file").read_bytes() == b"0000"


@pytest.mark.parametrize("way", ["in a new process", "under another name"])
async def test_a_fetch_resumes_from_another_holder(tmp_path: Path, way: str) -> None:
    fetcher = FileFetcher()
    path = tmp_path / "file"
    with pytest.raises(CheckpointError, match="it is gone"):
        await fetch(fetcher, wanted(path, Memory(limit=15)))
    if way == "in a new process":
        fetcher = FileFetcher()
    else:
        path = tmp_path / "other"
    other = Memory()
    await fetch(fetcher, wanted(path, other))
    assert path.read_bytes() == CONTENT
    assert other.sent == [60, 64, 68, 72, 76]


async def test_equal_pieces_travel_once_and_replace_a_longer_file(tmp_path: Path) -> None:
    contents = {
        tmp_path / "one": b"aaaabbbbaaaa",
        tmp_path / "two": b"ccccbbbb",
        tmp_path / "0": b"",
    }
    (tmp_path / "two").write_bytes(b"ccccddddeeee")
    holders = {path: Memory(content) for path, content in contents.items()}
    fetcher = FileFetcher()
    await fetch(fetcher, *(wanted(path, own, content=own.content) for path, own in holders.items()))
    assert {path: path.read_bytes() for path in contents} == contents
    assert fetcher.num_bytes == 8
