"""Fetches the newest model of a run, from its sites or its bucket, into a run folder here.

First come the small files that label the models. `select_models` chooses by them, as in any folder,
and only the chosen models are fetched.

At the other end a worker serves its newest models to the coordinator, block by block
(`ModelFiles`). A listing opens the files, so training may remove them meanwhile. Of a checkpoint
only the model is served: the states of the optimizers and the program stay at the site.
"""

import asyncio
import hashlib
import io
import json
import os
import re
import shutil
import uuid
import zlib
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, BinaryIO, Literal

from pydantic import TypeAdapter, ValidationError

from gossamer.cluster.bucket.downloads import Downloads
from gossamer.cluster.bucket.url_store import UrlStore
from gossamer.cluster.checkpoints.abandoned import RESULTS, ROLLBACKS
from gossamer.cluster.checkpoints.checkpoint import EVALUATES_ANCHOR, SHARED_MODEL
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.model.best_record import BestRecord
from gossamer.cluster.model.selection import SavedModel, Selection, Which, result_in, select_models
from gossamer.core.files.checkpoint_folders import STATE, complete, read_sealed, remove, seal
from gossamer.core.files.run_files import (
    BEST_RECORD,
    PROGRAM_MODEL,
    ROUND_PREFIX,
    TEMPLATE,
    WORKER_GLOB,
    folders_here,
    worker_name,
)
from gossamer.core.units import format_bytes
from gossamer.decoupled.anchored_average import ANCHOR, RECORD, MergeRecord
from gossamer.errors import CheckpointError
from gossamer.notices import channel_initializer, notify
from gossamer.runtime.membership.protocol import Index
from gossamer.runtime.message_base import Counter, Message, Short
from gossamer.runtime.transfer.files import FileFetcher, Piece, WantedFile

BLOCK_BYTES = 1 << 19
_PIECES_MAX = 1 << 13  # of a file, so that their checksums fit into one message
_NEWEST = 16  # checkpoints; each takes two open files
_OF_MODEL = ("parameters", "buffers", "counters", "kept", RECORD)

_WORKER = r"worker-[0-9]{3,9}"
_PART = r"/(?!\.\.?(/|$))[^/\\\x00-\x1f\x7f-\x9f]{1,200}"  # of a path that stays in its folder
_LABEL = re.compile(rf"{_WORKER}/(summary|rollbacks|best|round-[0-9]{{6,16}}/state)\.json")
_CONTENT = re.compile(
    rf"{_WORKER}/(final\.safetensors|(model|template|round-[0-9]{{6,16}})({_PART}){{1,8}})"
)
_LABEL_BYTES_MAX = 64 << 20  # a label is read into memory
_SPARE_BYTES = 4 << 20  # of the disk, for the coordinator's store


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


def _checksums_of(read_block: Callable[[int], bytes], file_bytes: int) -> list[str]:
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
        return json.dumps([size, _checksums_of(partial(self._read, name), size)]).encode()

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


Ask = Callable[[FileRequest], Coroutine[Any, Any, bytes]]  # raises `CheckpointError`


class Mirror(ABC):
    """A partial copy in `folder` of the workers' folders, which are elsewhere."""

    _labels_at_once = 1

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._names: list[str] = []

    @abstractmethod
    def _list(self) -> Iterable[str]:
        """Return the paths of the files, as in a run's folder. They are not trusted."""

    @abstractmethod
    def get(self, name: str) -> None:
        """Fetch a file. Raises `CheckpointError`, and `OSError` for this machine's disk."""

    def _check(self, checkpoint: Path) -> None:
        read_sealed(checkpoint)

    def fetch_labels(self) -> None:
        """Fetch what the choice of models depends on; results are empty until `fetch_models`."""
        self.folder.mkdir(parents=True, exist_ok=True)
        labels = []
        for name in self._list():
            path = self.folder / name
            if _LABEL.fullmatch(name):
                path.parent.mkdir(parents=True, exist_ok=True)
                labels.append(name)
            elif _CONTENT.fullmatch(name):
                path.parent.mkdir(parents=True, exist_ok=True)
                path.touch()
                self._names.append(name)
        with ThreadPoolExecutor(self._labels_at_once) as pool:
            list(pool.map(self._fetch_label, dict.fromkeys(labels)))

    def _fetch_label(self, name: str) -> None:
        try:
            self.get(name)
        except CheckpointError:  # replaced by a newer one, or its site has just left
            (self.folder / name).unlink(missing_ok=True)

    def fetch_models(self, which: Which = None) -> Selection:
        """Fetch a round's models, and drop the others' labels. Raises as `select_models` does."""
        result = result_in(self.folder)
        selection = select_models(self.folder, result=result, is_valid=self._fetch, which=which)
        used = [own for path in selection.paths.values() for own in (path, path.parent)]
        if not selection.is_final:
            used.append(self._fetch_template(worker_name(min(selection.paths))))
        for worker in self.folder.glob(WORKER_GLOB):
            for path in (
                *complete(worker).values(),
                *(worker / name for name in (*RESULTS[:-1], TEMPLATE)),
            ):
                if path not in used:
                    remove(path)
        return selection

    def _fetch_template(self, worker: str) -> Path:
        """Fetch a worker's template, or else its final model if that can serve as one."""
        template = self.folder / worker / TEMPLATE
        source = template if template.is_dir() else template.with_name(PROGRAM_MODEL)
        if any(source.rglob("*config.json")):
            for name in self._names:
                if (self.folder / name).is_relative_to(source):
                    self.get(name)
            source.rename(template)
        return template

    def _fetch(self, model: SavedModel) -> bool:
        whole = model.path if model.is_final else model.path.parent
        try:
            for name in self._names:
                if (self.folder / name).is_relative_to(whole):
                    self.get(name)
            if not model.is_final:
                self._check(whole)
        except CheckpointError as error:
            which = f"worker {model.worker}'s model of round {model.rounds}"
            notify("model_not_fetched", f"{which} is left out: {error}")
            return False
        return True


class BucketMirror(Mirror):
    """A mirror of the run at a URL. Raises `ConfigError` for a URL that cannot be used."""

    def __init__(self, folder: Path, url: str) -> None:
        super().__init__(folder)
        self._store = UrlStore(url)
        self._downloads = Downloads(self._store)

    def _list(self) -> list[str]:
        # Only `names` tells an empty URL from one that cannot be read.
        names = self._attempt(lambda: self._store.names() and self._store.files(""))
        if ROLLBACKS in names:  # the coordinator's, which no site may have seen
            self.get(ROLLBACKS)
        return names

    def get(self, name: str) -> None:
        self._attempt(lambda: self._downloads.get(name, {name: self.folder / name}))

    def _attempt[T](self, work: Callable[[], T]) -> T:
        with ThreadPoolExecutor(1, initializer=channel_initializer()) as thread:
            return self._downloads.attempt(thread, work)


class SiteMirror(Mirror):
    """A mirror of running workers' `ModelFiles`, and their `Holder`. Equal files become links."""

    ahead_bytes = 16 * BLOCK_BYTES
    _labels_at_once = 16  # each takes two round trips, which are seconds on a busy link
    _only_evaluated = False  # see `FileRequest`

    nearby: Path | None = None
    """The run's folder on this machine, where a site may have written the same model already."""

    def __init__(self, folder: Path, ask: Ask, workers: Iterable[int]) -> None:
        super().__init__(folder)
        self._ask = ask
        self._workers = {worker_name(worker): worker for worker in workers}
        self._loop = asyncio.get_running_loop()
        self._listing = uuid.uuid4().hex
        self._by_content: dict[tuple[str, ...], Path] = {}  # by the checksums of all pieces
        self._is_closed = False
        self.fetcher = FileFetcher()

    async def fetch(self, which: Which = None) -> Selection:
        """Fetch labels and models in a thread. Raises as `fetch_models` does."""
        try:
            await asyncio.to_thread(self.fetch_labels)
            return await asyncio.to_thread(self.fetch_models, which)
        finally:
            closing = [asyncio.wrap_future(self._send("close", name)) for name in self._workers]
            self._is_closed = True
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.gather(*closing, return_exceptions=True), 2.0)

    def _send(self, action: Any, path: str, offset: int = 0) -> Future[bytes]:
        if self._is_closed:
            raise InterruptedError
        folder, _, name = path.partition("/")
        worker = self._workers[folder]
        listing = self._listing
        asked = FileRequest(
            action=action,
            worker=worker,
            listing=listing,
            name=name,
            offset=offset,
            only_evaluated=self._only_evaluated,
        )
        return asyncio.run_coroutine_threadsafe(self._ask(asked), self._loop)

    def _list(self) -> Iterator[str]:
        # All are asked at once, so that they have a round in common.
        for folder, answer in [(name, self._send("list", name)) for name in self._workers]:
            (self.folder / folder).mkdir(exist_ok=True)
            try:
                yield from (f"{folder}/{name}" for name in _parsed(answer, list[str]))
            except CheckpointError as error:
                notify("model_not_fetched", f"{folder} is left out: {error}")

    def get(self, name: str) -> None:
        path = self.folder / name
        size, checksums = _parsed(self._send("describe", name), tuple[int, tuple[str, ...]])
        path.unlink(missing_ok=True)
        if size > BLOCK_BYTES and checksums not in self._by_content:
            self._note_nearby(name, size)
        with suppress(KeyError, OSError):  # new content, or a disk without links
            path.hardlink_to(self._by_content[checksums])
            return
        if lack := lack_of_room(self.folder, size):
            raise OSError(f"{name} {lack}")
        if size > _LABEL_BYTES_MAX and _LABEL.fullmatch(name):
            raise CheckpointError(f"{name} is too large")
        file = WantedFile(path, _pieces_of(size, checksums), {self: name})
        fetching = self.fetcher.fetch(f"fetching {name}", [file])
        asyncio.run_coroutine_threadsafe(fetching, self._loop).result()
        if path.name != STATE:
            self._by_content[checksums] = path

    async def read(self, name: str, piece: Piece) -> bytes:
        """Return a piece of a worker's file."""
        offsets = range(piece.offset, piece.offset + piece.size, BLOCK_BYTES)
        blocks = (asyncio.wrap_future(self._send("read", name, offset)) for offset in offsets)
        return b"".join(await asyncio.gather(*blocks))

    def _note_nearby(self, name: str, size: int) -> None:
        """Note the checksums of a result's file, if a worker's folder on this machine has it."""
        _, _, inner = name.partition("/")
        if self.nearby is None or not inner.startswith(f"{PROGRAM_MODEL}/"):
            return
        workers = [path for run in folders_here(self.nearby) for path in run.glob(WORKER_GLOB)]
        for path in (worker / inner for worker in sorted(workers)):
            with suppress(OSError), path.open("rb") as file:
                if path.stat().st_size == size:
                    read_block = partial(os.pread, file.fileno(), BLOCK_BYTES)
                    self._by_content[tuple(_checksums_of(read_block, size))] = path
                    return

    def _check(self, checkpoint: Path) -> None:
        """Seal the model anew, as it is only a part of the checkpoint that its site has checked."""
        document = read_sealed(checkpoint, with_files=False)
        (checkpoint / STATE).unlink()
        seal(checkpoint, document)


def _pieces_of(size: int, checksums: Sequence[str]) -> list[Piece]:
    starts = range(0, size, piece_bytes(size))
    if len(starts) != len(checksums):
        raise CheckpointError("its answer is malformed")
    described = zip(starts, checksums, strict=True)
    return [Piece(start, min(starts.step, size - start), own) for start, own in described]


def _parsed[T](answer: Future[bytes], kind: type[T]) -> T:
    try:
        return TypeAdapter(kind).validate_json(answer.result())
    except ValidationError:
        raise CheckpointError("its answer is malformed") from None


def lack_of_room(folder: Path, size: int) -> str | None:
    """Return the needed and the free space in words, if `size` bytes do not fit into a folder."""
    need = size + _SPARE_BYTES
    free = shutil.disk_usage(folder).free
    text = f"needs {format_bytes(need)}, and {format_bytes(free)} are free in {folder}"
    return text if need > free else None
