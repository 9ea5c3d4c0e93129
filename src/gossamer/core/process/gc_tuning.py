"""Garbage collection that skips the objects of imports, and others from before a run."""

import gc
from collections.abc import Iterator
from contextlib import contextmanager

YOUNG_MAX = 10_000  # new objects between two collections; Python's default is 2,000


@contextmanager
def large_imports() -> Iterator[None]:
    """Run imports without garbage collection, which takes a quarter of their time."""
    was_collecting = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if gc.get_freeze_count() == 0:
            # This moves all objects to the oldest generation, without a look at any.
            gc.freeze()
            gc.unfreeze()
        if was_collecting:
            gc.enable()


@contextmanager
def light_collector() -> Iterator[None]:
    """Exclude existing objects from garbage collection, and collect the others less often.

    Torch has 300,000 objects that stay. The event loop creates thousands of tasks and futures, and
    after each few thousand the collector would scan all objects. That takes more than half of the
    time of a simulation without numerics, and stops a worker's network for a tenth of a second.

    Has no effect within another `light_collector`, or if the program has frozen its objects or set
    this threshold itself.
    """
    thresholds = gc.get_threshold()
    if thresholds[0] == YOUNG_MAX or gc.get_freeze_count() > 0:  # counting takes 30 ms
        yield
        return
    gc.freeze()
    if 0 < thresholds[0] < YOUNG_MAX:
        gc.set_threshold(YOUNG_MAX, *thresholds[1:])
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)
        gc.unfreeze()
