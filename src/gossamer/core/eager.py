"""Calls of compiled modules that must not compile anew.

PyTorch's stance belongs to the process. If two threads each restored the one that they had found,
the later could leave compilation switched off for good.
"""

import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import torch

_lock = threading.RLock()  # the garbage collector may close a block
_stance = ExitStack()
_blocks: list[None] = []  # that are open, in any thread


@contextmanager
def uncompiled() -> Iterator[None]:
    """Let compiled functions run eagerly, until no thread is in such a block."""
    with _lock:
        if not _blocks:
            _stance.enter_context(torch.compiler.set_stance("force_eager"))
        _blocks.append(None)
    try:
        yield
    finally:
        with _lock:
            _blocks.pop()
            if not _blocks:
                _stance.close()
