"""Keeps extra calls of a user's code from changing the random numbers of its training."""

import random
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import numpy as np
import torch

from gossamer.training.devices import Generators


@contextmanager
def preserved_generators(*devices: torch.device) -> Iterator[None]:
    """Restore the global generators of Python, NumPy, the CPU and these devices after the block."""
    with ExitStack() as stack:
        for device in dict.fromkeys(devices or [torch.device("cpu")]):
            stack.enter_context(Generators(device).preserved())
        stack.callback(random.setstate, random.getstate())
        stack.callback(np.random.set_state, np.random.get_state(legacy=False))
        yield
