"""Fetches the newest model of a run, from its sites or its bucket, into a run folder here.

First come the small files that label the models. `select_models` chooses by them, as in any folder,
and only the chosen models are fetched.
"""

import asyncio
import os
import re
import shutil
import uuid
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter, ValidationError

from gossamer.cluster.storage.abandoned import RESULTS, ROLLBACKS
from gossamer.cluster.storage.downloads import Downloads
from gossamer.cluster.storage.model_files import BLOCK_BYTES, FileRequest, checksums_of, piece_bytes
from gossamer.cluster.storage.selection import (
    SavedModel,
    Selection,
    Which,
    result_in,
    select_models,
)
from gossamer.cluster.storage.url_store import UrlStore
from gossamer.core.files.checkpoint_folders import STATE, complete, read_sealed, remove, seal
from gossamer.core.files.run_files import (
    PROGRAM_MODEL,
    TEMPLATE,
    WORKER_GLOB,
    folders_here,
    worker_name,
)
from gossamer.core.units import format_bytes
from gossamer.errors import CheckpointError
from gossamer.notices import channel_initializer, notify
from gossamer.runtime.transfer.files import FileFetcher, Piece, WantedFile

Ask = Callable[[FileRequest], Coroutine[Any, Any, bytes]]  # raises `CheckpointError`

_WORKER = r"worker-[0-9]{3,9}"
_PART = r"/(?!\.\.?(/|$))[^/\\\x00-\x1f\x7f-\x9f]{1,200}"  # of a path that stays in its folder
_LABEL = re.compile(rf"{_WORKER}/(summary|rollbacks|best|round-[0-9]{{6,16}}/state)\.json")
_CONTENT = re.compile(
    rf"{_WORKER}/(final\.safetensors|(model|template|round-[0-9]{{6,16}})({_PART}){{1,8}})"
)
_LABEL_BYTES_MAX = 64 << 20  # a label is read into memory
_SPARE_BYTES = 4 << 20  # of the disk, for the coordinator's store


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
                    self._by_content[tuple(checksums_of(read_block, size))] = path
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
