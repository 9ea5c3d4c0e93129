"""The ranks of a site as threads that take turns, for tests of loaders without processes."""

import json
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

import torch


def on_ranks(count: int, work: Callable[[int, Callable[[Any], list[Any]]], Any]) -> list[Any]:
    """Return each rank's result of `work(rank, of_all_ranks)`; see `LoaderRun.of_all_ranks`.

    Only one thread runs at a time, because all share the global random generators.
    """
    turn, barrier, texts = threading.Lock(), threading.Barrier(count, timeout=300), [""] * count

    def of_all_ranks(rank: int, value: Any) -> list[Any]:
        texts[rank], generator_state = json.dumps(value), torch.get_rng_state()
        turn.release()
        try:
            barrier.wait()
            values = list(map(json.loads, texts))
            barrier.wait()
        finally:
            turn.acquire()
        torch.set_rng_state(generator_state)
        return values

    def run(rank: int) -> Any:
        try:
            with turn:
                return work(rank, partial(of_all_ranks, rank))
        except threading.BrokenBarrierError:  # the rank that has failed raises the cause
            return None
        except BaseException:
            barrier.abort()
            raise

    with ThreadPoolExecutor(count) as threads:
        return list(threads.map(run, range(count)))
