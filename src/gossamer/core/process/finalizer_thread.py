"""A thread for the slow work of finalizers.

The garbage collector may call a finalizer while its thread holds any lock, also the one that all
executors share. So a finalizer must not submit to an executor, but it may put into a `SimpleQueue`.
"""

import atexit
import threading
from collections.abc import Callable
from queue import SimpleQueue


class FinalizerThread:
    """Does work in the order in which it was handed over, and finishes it before Python exits."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._queue = SimpleQueue[Callable[[], object]]()
        self._thread: threading.Thread | None = None
        self._starting = threading.Lock()

    def start(self) -> None:
        """Start the thread unless it runs; call this before you register a finalizer."""
        with self._starting:
            if self._thread is None:
                atexit.register(self.wait)
            if not self._is_running:
                self._thread = threading.Thread(target=self._work, name=self._name, daemon=True)
                self._thread.start()

    def put(self, work: Callable[[], object]) -> None:
        """Hand work over, without taking a lock."""
        self._queue.put(work)

    def wait(self) -> None:
        """Wait for all work that has been handed over."""
        is_done = threading.Event()
        self.put(is_done.set)
        while self._is_running and not is_done.wait(0.1):
            pass

    @property
    def _is_running(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def _work(self) -> None:
        while True:
            self._queue.get()()
