"""The files of a worker's newest models, which it serves to the coordinator block by block.

A listing opens the files, so training may remove them meanwhile. Of a checkpoint only the model is
served: the states of the optimizers and the program stay at the site.
"""

import hashlib
import io
import json
import zlib
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Literal

from gossamer.cluster.storage.abandoned import RESULTS, ROLLBACKS
from gossamer.cluster.storage.best_record import BestRecord
from gossamer.cluster.storage.checkpoint import EVALUATES_ANCHOR, SHARED_MODEL, WorkerCheckpoints
from gossamer.comm.mixing.anchored_average import ANCHOR, RECORD, MergeRecord
from gossamer.core.files.checkpoint_folders import STATE, complete
from gossamer.core.files.run_files import BEST_RECORD, ROUND_PREFIX, TEMPLATE
from gossamer.runtime.membership.protocol import Index
from gossamer.runtime.message_base import Counter, Message, Short

BLOCK_BYTES = 1 << 19
_PIECES_MAX = 1 << 13  # of a file, so that their checksums fit into one message
_NEWEST = 16  # checkpoints; each takes two open files
_OF_MODEL = ("parameters", "buffers", "counters", "kept", RECORD)


class FileRequest(Message):
    """A request to a worker, which can be repeated; `listing` names one reader's open files.

    Args:
        only_evaluated: a checkpoint is wanted for itself, and not for a mean with other sites'.
    """

    action: Literal["list", "describe", "read", "close"]
    worker: Index
    listing: Short
    name: str = ""
    offset: Counter = 0
    only_evaluated: bool = False


def piece_bytes(file_bytes: int) -> int:
    """Return the size of a file's pieces for `runtime.transfer.files`, which are whole blocks."""
    return BLOCK_BYTES * max(1, -(-file_bytes // (BLOCK_BYTES * _PIECES_MAX)))


def checksums_of(read_block: Callable[[int], bytes], file_bytes: int) -> list[str]:
    """Return the checksums of a file's pieces, given what reads the block at an offset."""
    size = piece_bytes(file_bytes)
    checksums = []
    for start in range(0, file_bytes, size):
        digest = hashlib.sha256()
        for offset in range(start, start + size, BLOCK_BYTES):
            digest.update(read_block(offset))
        checksums.append(digest.hexdigest())
    return checksums


class ModelFiles:
    """The result and the newest and best checkpoints in a worker's folder, as they are now."""

    def __init__(self, root: Path) -> None:
        self._files: dict[str, BinaryIO] = {}
        self._ranges: dict[str, list[tuple[BinaryIO, int, int]]] = {}  # file, start and size
        self._described: dict[str, bytes] = {}
        saved = complete(root)
        numbers = {*list(saved)[-_NEWEST:], *BestRecord.read(root, None).rounds}
        served = [folder for number, folder in saved.items() if number in numbers]
        paths = [folder / name for folder in served for name in (WorkerCheckpoints.file, STATE)]
        for name in (*RESULTS, ROLLBACKS, BEST_RECORD, TEMPLATE):
            paths += [root / name, *(root / name).rglob("*")]
        for path in paths:
            with suppress(FileNotFoundError, IsADirectoryError):
                self._files[path.relative_to(root).as_posix()] = path.open("rb")

    def close(self) -> None:
        """Close the files, which frees the disk of those that were removed."""
        for file in self._files.values():
            file.close()

    def answer(self, request: FileRequest) -> bytes:
        """Return names, a size with checksums, or a block; or raise an I/O, key or value error."""
        if request.action == "list":
            return json.dumps(list(self._files)).encode()
        if request.action == "read":
            return self._read(request.name, request.offset)
        if request.name not in self._described:
            self._described[request.name] = self._describe(request)
        return self._described[request.name]

    def _describe(self, request: FileRequest) -> bytes:
        name = request.name
        file = self._files[name]
        self._ranges[name] = [(file, 0, file.seek(0, io.SEEK_END))]
        if name.startswith(ROUND_PREFIX) and name.endswith(WorkerCheckpoints.file):
            label = self._verified_label(name)
            is_anchor = request.only_evaluated and EVALUATES_ANCHOR in label
            shared = ANCHOR if is_anchor else label.get(SHARED_MODEL)
            self._ranges[name] = _model_ranges(file, shared, only_evaluated=request.only_evaluated)
            for other in self._files.keys() - {name}:  # the reader has chosen
                if other.startswith(ROUND_PREFIX):
                    self._files[other].close()
        size = sum(size for _, _, size in self._ranges[name])
        return json.dumps([size, checksums_of(partial(self._read, name), size)]).encode()

    def _verified_label(self, name: str) -> dict[str, Any]:
        label, file = self._files[name.replace(WorkerCheckpoints.file, STATE)], self._files[name]
        label.seek(0)
        file.seek(0)
        checksum = 0
        while block := file.read(BLOCK_BYTES):
            checksum = zlib.crc32(block, checksum)
        document: dict[str, Any] = json.load(label)
        if checksum != document["files"][WorkerCheckpoints.file]:
            raise OSError(f"{name} is damaged: its checksum is wrong")
        return document

    def _read(self, name: str, offset: int) -> bytes:
        block = b""
        for file, start, size in self._ranges[name]:
            if offset < size and len(block) < BLOCK_BYTES:
                file.seek(start + offset)
                block += file.read(min(size - offset, BLOCK_BYTES - len(block)))
            offset = max(0, offset - size)
        return block


def _model_ranges(
    file: BinaryIO, shared: str | None, *, only_evaluated: bool
) -> list[tuple[BinaryIO, int, int]]:
    """Return the ranges that make up a safetensors file with a checkpoint's model alone."""
    file.seek(0)
    stored = json.loads(file.read(int.from_bytes(file.read(8), "little")))
    data_start = file.tell()
    if only_evaluated:
        stored.pop(RECORD, None)
    if RECORD in stored and ANCHOR in stored:
        start, end = stored[RECORD]["data_offsets"]
        file.seek(data_start + start)
        record = MergeRecord(*json.loads(file.read(end - start)))
        if not any(record.tokens):  # after a last merge, only the global weights count
            shared = ANCHOR
    if shared in stored:  # a large checkpoint leaves out a copy of the parameters
        stored["parameters"] = stored[shared]
    header, ranges, size = {}, [], 0
    for name, entry in stored.items():
        if name.partition(".")[0] in _OF_MODEL or (
            name == ANCHOR and RECORD in stored and not shared
        ):
            start, end = entry["data_offsets"]
            ranges.append((file, data_start + start, end - start))
            header[name] = entry | {"data_offsets": [size, size := size + end - start]}
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    return [(io.BytesIO(len(text).to_bytes(8, "little") + text), 0, 8 + len(text)), *ranges]
