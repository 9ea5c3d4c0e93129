"""Threads that take turns, and of whose work the last one to come does all."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from threading import Condition
from typing import Generic, TypeVar

W = TypeVar("W")


class Rendezvous(Generic[W]):
    """Brings together the work of a number of threads, of which one goes on at a time.

    So torch's global state (random generators, the choice of attention) never changes under a
    thread: others go on only while it waits in `do`.

    Args:
        num_threads: how many there will be; each does all that it does within `turn`.
        do_all: does the work that each of those who are left has brought.
    """

    def __init__(self, num_threads: int, do_all: Callable[[Sequence[W]], None]) -> None:
        self._num_left = num_threads
        self._do_all = do_all
        self._changed = Condition()
        self._brought: list[W] = []
        self._num_done = 0  # times that all of it was done

    @contextmanager
    def turn(self) -> Iterator[None]:
        """Wait for one's turn, and take part until the end of the block."""
        with self._changed:
            try:
                yield
            finally:
                self._num_left -= 1
                self._do_if_all_are_here()

    def do(self, work: W) -> None:
        """Return when the work is done, which is when all others have brought theirs or left."""
        mine = self._num_done
        self._brought.append(work)
        self._do_if_all_are_here()
        self._changed.wait_for(lambda: self._num_done > mine)

    def _do_if_all_are_here(self) -> None:
        if self._brought and len(self._brought) == self._num_left:
            brought = self._brought
            self._brought = []
            try:
                self._do_all(brought)
            finally:  # an error ends this thread; nobody waits for it
                self._num_done += 1
                self._changed.notify_all()
