"""The network thread of a site's rank 0, in which its worker runs beside the user's loop.

Only that worker receives the run's pooled evaluations, so `HeldOutCopy` passes them to all ranks.
"""

import asyncio
import operator
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor
from contextlib import suppress
from itertools import takewhile
from typing import Any

import torch

from gossamer.cluster.process.worker import WorkerProcess
from gossamer.errors import without_data
from gossamer.notices import Channel
from gossamer.program.ranks.site import Site
from gossamer.runtime.membership.protocol import HeldOutLoss
from gossamer.training.devices import own_stream


class WorkerThread:
    """Runs a worker's event loop, and passes the calls of other threads to it.

    Attributes:
        result: the worker's future summary; None before `start`, and on other ranks.
        process: the worker, which the thread sets once.
    """

    def __init__(self, notices: Channel) -> None:
        self.result: Future[dict[str, Any]] | None = None
        self.process: WorkerProcess | None = None
        self._thread = ThreadPoolExecutor(1, "gossamer", notices.enter)
        self._begun = threading.Event()
        self._loop: asyncio.AbstractEventLoop | None = None
        self._main: asyncio.Task[Any] | None = None

    def start(
        self,
        take_part: Callable[[], Coroutine[Any, Any, dict[str, Any]]],
        device: torch.device,
    ) -> Future[dict[str, Any]]:
        """Run `take_part` in the thread, and return `result`.

        It uses a separate device stream, so that its kernels do not queue behind the user's steps.
        """

        async def main() -> dict[str, Any]:
            self._loop = asyncio.get_running_loop()
            self._main = asyncio.current_task()
            self._begun.set()
            return await take_part()

        def run() -> dict[str, Any]:
            with own_stream(device):
                return asyncio.run(main())

        self.result = self._thread.submit(run)
        return self.result

    def call(self, function: Callable[..., object], *args: Any) -> None:
        """Schedule a call in the thread."""
        assert self._loop is not None
        with suppress(RuntimeError):  # the thread has ended; the next step says so
            self._loop.call_soon_threadsafe(function, *args)

    def begin[T](self, work: Coroutine[Any, Any, T]) -> Future[T]:
        """Run `work` in the thread; the result is cancelled if that has ended."""
        assert self._loop is not None
        try:
            return asyncio.run_coroutine_threadsafe(work, self._loop)
        except RuntimeError:  # which the next step reports
            work.close()
            never = Future[T]()
            never.cancel()
            return never

    def wait_for[T](self, work: Coroutine[Any, Any, T], timeout_s: float) -> T | None:
        """Run `work` in the thread, and return its result; None if that does not come in time."""
        with suppress(RuntimeError, CancelledError, TimeoutError):
            return self.begin(work).result(timeout_s)
        return None

    def stop(self, error: BaseException | None) -> None:
        """Cancel the worker, which tells the coordinator of `error`; called in the thread."""
        if self.process is not None:
            self.process.stop()
        if self._main is not None:
            self._main.cancel(without_data(error) if isinstance(error, Exception) else None)

    def ask_to_stop(self, error: BaseException | None) -> bool:
        """Schedule `stop` if the worker still runs, and return whether it does."""
        if self.result is None or self.result.done():
            return False
        self._begun.wait()
        self.call(self.stop, error)
        return True

    def join(self) -> None:
        """Wait until the thread has ended."""
        self._thread.shutdown(wait=True)


class HeldOutCopy:
    """Each rank's copy of the evaluation results that rank 0's worker has received."""

    def __init__(self, site: Site, network: WorkerThread) -> None:
        self._site = site
        self._network = network
        self.results: tuple[HeldOutLoss, ...] = ()
        self._last_known: tuple[HeldOutLoss, ...] = ()  # rank 0's source of `results`

    def renew(self) -> None:
        """Broadcast rank 0's evaluation results, so that all ranks decide alike."""

        def changes() -> dict[str, Any]:
            process = self._network.process
            known = process.member.client.held_out if process is not None else ()
            same = takewhile(bool, map(operator.is_, known, self._last_known, strict=False))
            kept = len(list(same))
            self._last_known = known
            return {"kept": kept, "new": [loss.model_dump() for loss in known[kept:]]}

        update = self._site.broadcast(changes)
        new = (HeldOutLoss(**fields) for fields in update["new"])
        self.results = (*self.results[: update["kept"]], *new)
