"""Work with the compiled kernels or without them, whatever the size of its vectors."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from gossamer.comm.codec import kernels


@contextmanager
def using_kernels(is_used: bool = True) -> Iterator[None]:
    """Treat every model as large, or none."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(kernels, "LARGE_VALUES", 0 if is_used else 2**62)
        patch.setattr(kernels, "_has_large_model", False)
        assert kernels.load_kernels(1) is None
        yield
