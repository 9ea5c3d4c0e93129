"""Copies a process's files to a URL, for machines that lose their disk when they stop.

All protocols of `fsspec` can be used: s3://, gs://, abfs://, sftp://, file://, ...
"""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import time
from collections.abc import Callable, Container, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Any, NamedTuple

from gossamer.checkpoint_folders import STATE, appear, complete, partial_of, read_sealed
from gossamer.errors import CheckpointError, ConfigError

TOLD_EVERY_S = 30.0  # between warnings while a process waits for its copies
LAST_PAUSES_S = (2.0, 10.0)  # before further attempts at the last copy, which has the results
METRICS = "metrics.jsonl"


class Home(NamedTuple):
    """A process's folder, and the URL that its files are copied to."""

    folder: Path
    url: str | None = None

    @classmethod
    def of(cls, given: Path | str) -> Home:
        """Return the home for a folder or URL that a user has given.

        Files for s3://bucket/run are written to runs/s3/bucket/run first. Raises `ConfigError` if
        no installed package can write to the URL.
        """
        scheme, found, place = str(given).partition("://")
        if not found:
            return cls(Path(given))
        open_url(str(given))
        parts = [re.sub(r"[^\w.={}+-]", "-", part) for part in place.split("/")]
        return cls(Path("runs", scheme, *(part for part in parts if part.strip("."))), str(given))

    def below(self, name: str, *, run_id: str) -> Home:
        """Return a folder in it; "{run}" stands for the beginning of the run's id."""
        folder = Path(str(self.folder).replace("{run}", run_id[:8])) / name
        url = self.url and f"{self.url.replace('{run}', run_id[:8]).rstrip('/')}/{name}"
        return Home(folder, url)


def open_url(url: str) -> tuple[Any, str]:
    """Return the file system of a URL, and the path in it. Raises `ConfigError`."""
    from fsspec.core import url_to_fs  # type: ignore[import-untyped]

    options = {"auto_mkdir": True} if url.startswith(("file://", "local://")) else {}
    try:
        system, path = url_to_fs(url, **options)
    except (ImportError, ValueError, OSError) as error:  # no such package, protocol or server
        raise ConfigError(f"{url!r} cannot be written to: {error}") from None
    return system, path


class UrlCopy:
    """Copies a process's folder to a URL in a separate thread, and fetches checkpoints from there.

    The URL has the two newest checkpoints, whose `state.json` is written last, and the other files
    of the folder. If a copy fails, `warn` is called, and the next copy tries again.

    Args:
        home: the folder and the URL.
        stem: the beginning of the checkpoints' names.
        warn: called with the text of each error, in the thread.
    """

    def __init__(self, home: Home, *, stem: str, warn: Callable[[str], None]) -> None:
        assert home.url is not None
        self._folder, self.url, self._stem, self._warn = home.folder, home.url, stem, warn
        self._system, self._place = open_url(home.url)
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="gossamer-copies")
        self._held = home.folder / ".copying"
        self._next: Future[None] | None = None
        self._withdrawn: tuple[str, ...] = ()
        self._copied: dict[str, tuple[int, int]] = {}  # size and time of each file then

    # ------------------------------------------------------------------------------------- to it

    def push(self) -> None:
        """Start copying the folder as it is now, and return at once."""
        waits = self._next is not None and not (self._next.running() or self._next.done())
        if not waits:  # a copy that has not started yet will include the new files
            self._next = self._thread.submit(self._copy)
            self._next.add_done_callback(self._look)

    def withdraw(self, names: Sequence[str]) -> None:
        """Start a copy as `push` does, after which these files or folders are not at the URL."""
        self._withdrawn = tuple(names)
        self.push()

    async def settle(self) -> None:
        """Wait until all that was pushed is there, or the last copy has failed repeatedly."""
        ended = asyncio.get_running_loop().run_in_executor(None, self._finish)
        while not (await asyncio.wait([ended], timeout=TOLD_EVERY_S))[0]:
            self._warn(f"still copying to {self.url}; this process ends when that is done")

    def _finish(self) -> None:
        """Wait for the last copy. No later one makes up for it, so a failed one is repeated."""
        for pause_s in LAST_PAUSES_S:
            if self._next is None or self._next.exception() is None:
                break
            time.sleep(pause_s)
            self.push()
        self._thread.shutdown()

    def _look(self, copied: Future[None]) -> None:
        error = copied.exception()
        if error is not None:
            self._warn(
                f"cannot copy to {self.url} ({type(error).__name__}: {error}); the run goes on, "
                f"and {self._folder} has everything"
            )

    def _copy(self) -> None:
        here = complete(self._folder, self._stem)
        if here:
            self._copy_checkpoint(*list(here.items())[-1])
            shutil.rmtree(self._held, ignore_errors=True)
        for name in self._withdrawn:
            if self._system.exists(f"{self._place}/{name}"):
                self._system.rm(f"{self._place}/{name}", recursive=True)
        for path in self._others():
            self._put(path, path.relative_to(self._folder).as_posix())

    def _copy_checkpoint(self, number: int, folder: Path) -> None:
        """Copy a checkpoint, and remove all at the URL but this one and the one before it."""
        if self._is_copied(folder / STATE):
            return
        held = self._hold(folder)
        if held is None:
            return  # it was replaced by a newer one, which is copied next
        there = self._checkpoints()
        if number in there:
            if self._system.cat_file(f"{there[number]}/{STATE}") == (held / STATE).read_bytes():
                return  # it was fetched from there
            self._remove(there[number])  # its round was repeated
        for path in sorted(held.iterdir(), key=lambda path: path.name == STATE):
            self._put(path, f"{folder.name}/{path.name}")
        before = max((other for other in there if other < number), default=number)
        for other in set(there) - {number, before}:
            self._remove(there[other])

    def _hold(self, folder: Path) -> Path | None:
        """Return links to a checkpoint's files, which may be deleted before they are copied."""
        held = self._held
        shutil.rmtree(held, ignore_errors=True)
        try:
            shutil.copytree(folder, held, copy_function=os.link)
        except OSError:  # no links on this disk
            shutil.rmtree(held, ignore_errors=True)
            if not folder.exists():
                return None
            shutil.copytree(folder, held)
        return held

    def _remove(self, checkpoint: str) -> None:
        self._system.rm_file(f"{checkpoint}/{STATE}")  # incomplete from now on
        self._system.rm(checkpoint, recursive=True)

    def _others(self) -> Iterator[Path]:
        """Yield the files that are not part of a checkpoint."""
        for path in sorted(self._folder.rglob("*")):
            parts = path.relative_to(self._folder).parts
            is_checkpoint = parts[0].startswith((self._stem, "abandoned-"))
            if path.is_file() and not is_checkpoint and not any(p.startswith(".") for p in parts):
                yield path

    def _is_copied(self, path: Path) -> bool:
        return self._copied.get(path.relative_to(self._folder).as_posix()) == _about(path)

    def _put(self, path: Path, name: str) -> None:
        """Copy a file if it has changed since the last copy."""
        about, target = _about(path), f"{self._place}/{name}"
        if self._copied.get(name) != about:
            self._system.makedirs(target.rpartition("/")[0], exist_ok=True)
            self._system.put_file(str(path), target)
            self._copied[name] = about

    # ----------------------------------------------------------------------------------- from it

    def bring_back(self, *, is_needed: bool, damaged: Container[int] = ()) -> None:
        """Fetch the newest complete checkpoint if the folder has none or an older one.

        Args:
            damaged: numbers of checkpoints in the folder that count as missing.
            is_needed: no other worker has the state of the run, which would otherwise start again.

        Raises `CheckpointError` if the URL cannot be read although `is_needed`.
        """
        fetched = self._thread.submit(self._fetch, damaged)
        while not wait([fetched], timeout=TOLD_EVERY_S).done:
            self._warn(f"still reading {self.url}; this process joins the run when that is done")
        error = fetched.exception()
        if error is None:
            return
        message = f"cannot read {self.url} ({type(error).__name__}: {error})"
        if is_needed:
            raise CheckpointError(
                f"{message}, and without its checkpoints the run might start again from the "
                f"beginning; try again, or choose another URL"
            )
        self._warn(message)

    def _fetch(self, damaged: Container[int]) -> None:
        if not self._system.exists(self._place):
            return
        metrics = self._folder / METRICS
        if not metrics.is_file() and self._system.exists(f"{self._place}/{METRICS}"):
            self._get(f"{self._place}/{METRICS}", metrics)
        self._fetch_newest(damaged)

    def _fetch_newest(self, damaged: Container[int]) -> None:
        found = complete(self._folder, self._stem).items()
        here = [_age(n, (path / STATE).read_bytes()) for n, path in found if n not in damaged]
        there = {
            _age(number, self._system.cat_file(f"{place}/{STATE}")): place
            for number, place in self._checkpoints().items()
        }
        for age in sorted(there, reverse=True):
            if here and age <= max(here):
                return
            folder = self._folder / there[age].rpartition("/")[2]
            aside = partial_of(folder)
            shutil.rmtree(aside, ignore_errors=True)
            for file in self._system.ls(there[age], detail=False):
                self._get(file, aside / file.rpartition("/")[2])
            try:
                read_sealed(aside)
            except CheckpointError as error:
                shutil.rmtree(aside)
                self._warn(f"{error}; so is its copy at {self.url}; trying an older checkpoint")
                continue
            appear(aside, folder)
            return

    def _get(self, file: str, path: Path) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        self._system.get_file(file, str(path))

    def _checkpoints(self) -> dict[int, str]:
        """Return the paths of the complete checkpoints at the URL, by number."""
        self._system.invalidate_cache()
        if not self._system.isdir(self._place):
            return {}
        found = {}
        for place in self._system.ls(self._place, detail=False):
            name = place.rstrip("/").rpartition("/")[2]
            numbered = re.fullmatch(rf"{re.escape(self._stem)}([0-9]+)", name)
            if numbered and self._system.exists(f"{self._place}/{name}/{STATE}"):
                found[int(numbered[1])] = f"{self._place}/{name}"
        return found


def _about(path: Path) -> tuple[int, int]:
    """Return the size and the time of a file, which show whether it has changed."""
    about = path.stat()
    return about.st_size, about.st_mtime_ns


def _age(number: int, state: bytes) -> tuple[int, int]:
    """Return the sort key of a checkpoint: a new generation may start at an earlier round."""
    try:
        return int(json.loads(state)["generation"]), number
    except (ValueError, KeyError, TypeError):  # damaged: `read_sealed` says so
        return -1, number
