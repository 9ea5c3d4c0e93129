"""Keeps a data loader's processes alive for the round that their parent completes and saves.

torchrun, Slurm and a terminal signal them too, and PyTorch would then raise an error in the
training loop. So they start with these signals blocked. Only `fork` has a hook for that, whereas a
wrapper around `Process.start` serves all start methods.
"""

import multiprocessing
import os
import signal
import sys
import threading
from functools import cache, partial, wraps
from multiprocessing import resource_tracker
from multiprocessing.process import BaseProcess
from typing import Any

_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)


@cache
def shield_loaders() -> None:
    """Let the loader processes that start from now on take signals from their parent only."""
    plain_start = BaseProcess.start

    @wraps(plain_start)
    def start(process: Any) -> None:
        method = getattr(process, "_start_method", None) or multiprocessing.get_start_method()
        is_loader = "DataLoaderIter." in sys._getframe(1).f_code.co_qualname
        if not is_loader and method != "forkserver":  # whose server a loader may need later
            return plain_start(process)
        if method != "fork":
            resource_tracker.ensure_running()  # its start would unblock the signals
        process.run = partial(_run, process, is_loader=is_loader)
        before = signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        try:
            return plain_start(process)
        finally:
            del process.run
            signal.pthread_sigmask(signal.SIG_SETMASK, before)

    if hasattr(signal, "sigtimedwait"):  # not on macOS
        BaseProcess.start = start  # type: ignore[assignment, method-assign]


def _run(process: BaseProcess, *, is_loader: bool) -> None:
    shield_loaders()  # its own processes may come from the same server
    if is_loader:
        threading.Thread(target=_obey_parent_only, daemon=True).start()
    else:
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
    type(process).run(process)


def _obey_parent_only() -> None:
    parent = multiprocessing.parent_process()
    while parent is not None and parent.is_alive():
        if (sent := signal.sigtimedwait(_SIGNALS, 0.5)) and sent.si_pid == parent.pid:
            break
    os._exit(0)
