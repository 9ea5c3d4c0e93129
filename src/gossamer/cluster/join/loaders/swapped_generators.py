"""A second state of the CPU's global generators, for an iterable that shuffles with them.

The loop's state differs between sites and restarts, and the iterable's order must not.
"""

from __future__ import annotations

import random
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np
import torch


def _states() -> tuple[Any, Any, torch.Tensor]:
    return random.getstate(), np.random.get_state(), torch.get_rng_state()


def generator_checksums() -> list[int]:
    """Return a number for the state of each generator: Python's, NumPy's and PyTorch's."""
    of_python, of_numpy, of_torch = _states()
    return [zlib.crc32(repr(state).encode()) for state in (of_python, of_numpy, of_torch.tolist())]


class SwappedGenerators:
    """Holds the states that are not in place.

    Args:
        seeds: in the order of `generator_checksums`; None leaves the generators alone.
    """

    def __init__(self, seeds: Sequence[int] | None) -> None:
        self._seeds = seeds
        self._other = _states()

    def seed(self) -> None:
        """Seed the generators; inside `in_place`."""
        if self._seeds is not None:
            of_python, of_numpy, of_torch = (seed % (1 << 32) for seed in self._seeds)
            random.seed(of_python)
            np.random.seed(of_numpy)
            torch.default_generator.manual_seed(of_torch)

    @contextmanager
    def in_place(self) -> Iterator[None]:
        """Give the global generators the iterable's states meanwhile."""
        self._swap()
        try:
            yield
        finally:
            self._swap()

    def _swap(self) -> None:
        if self._seeds is not None:
            (of_python, of_numpy, of_torch), self._other = self._other, _states()
            random.setstate(of_python)
            np.random.set_state(of_numpy)
            torch.set_rng_state(of_torch)
