"""A rank's global random generators: PyTorch's, NumPy's and Python's.

A new seed depends on the state with which the program entered the run. So ranks that began with
equal generators, as tensor-parallel ones do, stay equal, and other ranks stay apart.
"""

from __future__ import annotations

import random
import weakref
import zlib
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from gossamer.training.devices import Generators
from gossamer.utils.seeding import derive_seed

_in_use: weakref.WeakSet[GlobalGenerators] = weakref.WeakSet()


class GlobalGenerators:
    """Saves, restores and seeds the generators. Sites that share a process leave them alone."""

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._torch = Generators(device)
        self._stream: list[int | str] = []
        self._restart: tuple[int | str, ...] = ()
        first = self.state_dict()
        states = [state.numpy().tobytes() for state in first["torch"]]
        states += [repr(first[name]).encode() for name in ("numpy", "python")]
        self._roots = [zlib.crc32(state) for state in states]
        _in_use.add(self)

    def close(self) -> None:
        """Leave the generators to the process's other sites."""
        _in_use.discard(self)

    def state_dict(self) -> dict[str, Any]:
        """Return the generators' states."""
        return {
            "torch": self._torch.states(),
            "numpy": np.random.get_state(legacy=False),
            "python": random.getstate(),
            "device": self._device.type,
            "stream": (self._stream, self._restart),
        }

    def restore(self, state: Mapping[str, Any]) -> bool:
        """Continue from a `state_dict`; return False if it is of another kind of device."""
        if state["device"] != self._device.type or len(_in_use) > 1:
            return False
        self._torch.restore(state["torch"])
        np.random.set_state(state["numpy"])
        random.setstate(state["python"])
        self._stream, self._restart = state["stream"]
        return True

    def begin_stream(self, *name: int | str) -> None:
        """Seed the generators for a named part of the run, unless they are in that part."""
        if list(name) != self._stream:
            self._seed(*name, *self._restart)
        self._stream, self._restart = list(name), ()

    def restart(self, *name: int) -> None:
        """Seed the generators anew, and the next stream too, which the site may have begun."""
        self._restart = ("restart", *name)
        self._seed(*self._restart)

    def _seed(self, *name: int | str) -> None:
        if len(_in_use) > 1:
            return
        *of_torch, of_numpy, of_python = (derive_seed(root, *name) for root in self._roots)
        self._torch.seed_each(of_torch)
        np.random.seed(of_numpy % 2**32)
        random.seed(of_python)
