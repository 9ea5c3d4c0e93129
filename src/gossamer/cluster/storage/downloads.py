"""Downloads from a URL, which show their progress as other transfers do (`comm.transfers`)."""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Executor, wait
from contextlib import suppress
from functools import partial
from pathlib import Path

from gossamer.cluster.storage.url_store import UrlStore
from gossamer.comm.transfers import Observer, Transfers
from gossamer.notices import notify
from gossamer.utils.heartbeat import beat

WARN_EVERY_S = 30.0  # between warnings while a process waits for a URL


class Downloads:
    """The reading of a store in another thread, for a caller that waits for it."""

    def __init__(self, store: UrlStore) -> None:
        self._store = store
        self._transfers = Transfers(record=lambda name, value: None)

    def attempt(self, thread: Executor, work: Callable[[], None]) -> BaseException | None:
        """Wait for `UrlStore.attempt` in `thread`, and return its error, of whichever library."""
        done = thread.submit(self._store.attempt, work)
        while not wait([done], timeout=WARN_EVERY_S).done:
            beat()
            if not self._transfers.under_way:  # which has lines of its own
                text = f"still reading {self._store.shown}; this process goes on when that is done"
                notify("download_slow", text)
        return done.exception()

    def get(self, what: str, files: Mapping[str, Path]) -> None:
        """Copy files to this machine as one transfer; for the `work` of an attempt.

        Args:
            what: continues "this process is fetching".
            files: the path here for each name at the URL.
        """
        num_bytes = sum(map(self._store.size, files))
        begun: list[Path] = []  # the others may hold what an earlier attempt has left
        say = partial(notify, severity="info")
        # Not every protocol reports its progress, but each file grows.
        self._transfers.observer = Observer(say=say, link_bytes=lambda: (_size_of(begun), 0))

        def copy() -> None:
            for name, path in files.items():
                begun.append(path)
                self._store.get(name, path)

        async def follow() -> None:
            with self._transfers.announced(f"fetching {what} from {self._store.shown}", num_bytes):
                await asyncio.to_thread(copy)

        asyncio.run(follow())


def _size_of(paths: Iterable[Path]) -> int:
    num_bytes = 0
    for path in paths:
        with suppress(FileNotFoundError):  # its first byte has yet to come
            num_bytes += path.stat().st_size
    return num_bytes
