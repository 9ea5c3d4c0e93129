"""A barrier for threads that run one at a time; the last to arrive does the work of all."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from threading import Condition


class Rendezvous[W]:
    """Collects the work of several threads, of which only one runs at a time.

    So torch's global state (random generators, the choice of attention) never changes under a
    thread: others run only while it waits in `do`.

    Args:
        num_threads: number of threads; each runs entirely within `turn`.
        do_all: does the work that the remaining threads have submitted.
    """

    def __init__(self, num_threads: int, do_all: Callable[[Sequence[W]], None]) -> None:
        self._num_left = num_threads
        self._do_all = do_all
        self._changed = Condition()
        self._submitted: list[W] = []
        self._num_done = 0  # calls of `do_all` so far

    @contextmanager
    def turn(self) -> Iterator[None]:
        """Wait for this thread's turn, and take part until the end of the block."""
        with self._changed:
            try:
                yield
            finally:
                self._num_left -= 1
                self._do_if_all_are_here()

    def do(self, work: W) -> None:
        """Submit work, and wait until all other threads have submitted theirs or left."""
        mine = self._num_done
        self._submitted.append(work)
        self._do_if_all_are_here()
        self._changed.wait_for(lambda: self._num_done > mine)

    def _do_if_all_are_here(self) -> None:
        if self._submitted and len(self._submitted) == self._num_left:
            submitted = self._submitted
            self._submitted = []
            try:
                self._do_all(submitted)
            finally:  # an error ends this thread; nobody waits for it
                self._num_done += 1
                self._changed.notify_all()
