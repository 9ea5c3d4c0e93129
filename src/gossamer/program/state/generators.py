"""Keeps sites and restarts from repeating the random numbers of PyTorch, NumPy and Python.

Sites that run the same program must draw different random numbers, and a restarted site must
continue its sequence. So the RNGs are saved in checkpoints, and reseeded for each epoch or round.

Each new seed is derived from the RNG state with which the program entered the run. Ranks that began
with equal RNGs, as tensor-parallel ones do, therefore stay equal, and other ranks stay different.
"""

import random
import weakref
import zlib
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch

from gossamer.core.seeding import derive_seed
from gossamer.training.devices import Generators

_in_use: weakref.WeakSet[GlobalGenerators] = weakref.WeakSet()


class GlobalGenerators:
    """Saves, restores and seeds the global RNGs of PyTorch, NumPy and Python.

    While several sites run in one process they share the RNGs, so none restores or seeds them.
    """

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
        """Stop managing the global RNGs, so that another site in this process can."""
        _in_use.discard(self)

    def state_dict(self) -> dict[str, Any]:
        """Return the global RNGs' states, with the device type and the current seed's name."""
        return {
            "torch": self._torch.states(),
            "numpy": np.random.get_state(legacy=False),
            "python": random.getstate(),
            "device": self._device.type,
            "stream": (self._stream, self._restart),
        }

    def restore(self, state: Mapping[str, Any]) -> bool:
        """Restore the global RNGs from a `state_dict`, and return whether that was done.

        It is not done if the state is from another device type, or other sites share the process.
        """
        if state["device"] != self._device.type or len(_in_use) > 1:
            return False
        self._torch.restore(state["torch"])
        np.random.set_state(state["numpy"])
        random.setstate(state["python"])
        self._stream, self._restart = state["stream"]
        return True

    def begin_stream(self, *name: int | str) -> None:
        """Reseed the global RNGs from `name`, which identifies a part of the run such as an epoch.

        If the RNGs are already in that part, as after a restore, they continue unchanged.
        """
        if list(name) != self._stream:
            self._seed(*name, *self._restart)
        self._stream, self._restart = list(name), ()

    def restart(self, *name: int) -> None:
        """Reseed the global RNGs from `name`, after a restart that could not restore their states.

        `name` also enters the seed of the next `begin_stream`, as the site may have drawn that
        stream's numbers before the restart.
        """
        self._restart = ("restart", *name)
        self._seed(*self._restart)

    def _seed(self, *name: int | str) -> None:
        if len(_in_use) > 1:
            return
        *of_torch, of_numpy, of_python = (derive_seed(root, *name) for root in self._roots)
        self._torch.seed_each(of_torch)
        np.random.seed(of_numpy % 2**32)
        random.seed(of_python)
