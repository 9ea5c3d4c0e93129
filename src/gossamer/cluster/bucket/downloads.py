"""Downloads from a URL, which show their progress as other transfers do (`comm.transfers`)."""

from collections.abc import Callable, Iterable, Mapping
from concurrent.futures import Executor, wait
from contextlib import suppress
from pathlib import Path

from gossamer.cluster.bucket.url_store import UrlStore
from gossamer.comm.transfers import announced_by_thread
from gossamer.core.process.heartbeat import beat
from gossamer.errors import CheckpointError, ConfigError
from gossamer.notices import notify

WARN_EVERY_S = 30.0  # between warnings while a process waits for a URL


class Downloads:
    """The reading of a store in another thread, for a caller that waits for it."""

    def __init__(self, store: UrlStore) -> None:
        self._store = store
        self._is_copying = False

    def attempt[T](self, thread: Executor, work: Callable[[], T]) -> T:
        """Wait for `UrlStore.attempt` in `thread`. Raises `ConfigError` or `CheckpointError`."""
        done = thread.submit(self._store.attempt, work)
        while not wait([done], timeout=WARN_EVERY_S).done:
            beat()
            if not self._is_copying:  # which has lines of its own
                text = f"still reading {self._store.shown}; this process goes on when that is done"
                notify("download_slow", text)
        error = done.exception()  # of whichever library
        if error is None or isinstance(error, ConfigError):
            return done.result()
        raise CheckpointError(f"cannot read {self._store.shown} ({self._store.describe(error)})")

    def get(self, what: str, files: Mapping[str, Path]) -> None:
        """Copy files to this machine as one transfer; for the `work` of an attempt.

        Args:
            what: continues "this process is fetching".
            files: the path here for each name at the URL.
        """
        num_bytes = sum(map(self._store.size, files))
        begun: list[Path] = []  # the others may hold what an earlier attempt has left
        purpose = f"fetching {what} from {self._store.shown}"
        self._is_copying = True
        try:
            # Not every protocol reports its progress, but each file grows.
            with announced_by_thread(purpose, num_bytes, lambda: _size_of(begun)):
                for name, path in files.items():
                    begun.append(path)
                    self._store.get(name, path)
        finally:
            self._is_copying = False


def _size_of(paths: Iterable[Path]) -> int:
    num_bytes = 0
    for path in paths:
        with suppress(FileNotFoundError):  # its first byte has yet to come
            num_bytes += path.stat().st_size
    return num_bytes
