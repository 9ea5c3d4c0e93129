"""Keeps an iterable that shuffles with the global CPU RNGs in the same order at all sites.

The training loop's RNG state differs between sites and after restarts. So a private state is
swapped in while the iterable is read.
"""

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
    """Return checksums of the states of the global RNGs of Python, NumPy and PyTorch (CPU)."""
    of_python, of_numpy, of_torch = _states()
    return [zlib.crc32(repr(state).encode()) for state in (of_python, of_numpy, of_torch.tolist())]


class SwappedGenerators:
    """A private state of the global CPU RNGs, which is swapped in while data is read.

    Args:
        seeds: for the RNGs of Python, NumPy and PyTorch; None disables seeding and swapping.
    """

    def __init__(self, seeds: Sequence[int] | None) -> None:
        self._seeds = seeds
        self._other = _states()

    def seed(self) -> None:
        """Seed the global RNGs; call it inside `in_place`, so that it seeds the private state."""
        if self._seeds is not None:
            of_python, of_numpy, of_torch = (seed % (1 << 32) for seed in self._seeds)
            random.seed(of_python)
            np.random.seed(of_numpy)
            torch.default_generator.manual_seed(of_torch)

    @contextmanager
    def in_place(self) -> Iterator[None]:
        """Within the block, replace the global RNGs' states with this object's private ones."""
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
