"""Finds two workers that train on the same batches, by the losses of their first steps.

A loss jumps from batch to batch. On different batches two workers' losses are about as far apart as
these jumps, whatever the batch size. On the same batches only rounding separates them.
"""

from collections.abc import Sequence

import torch

WORKERS_MAX = 64  # that each one is compared with
_OF_JUMP, _OF_LOSS = 0.05, 0.01  # the largest gap between two losses that are alike
_ALIKE = 0.7  # share of the steps; by chance about one in 16 is


class SameBatches:
    """Compares each worker's first losses with those that came before."""

    def __init__(self) -> None:
        self._losses: dict[int, Sequence[float]] = {}
        self._has_warned = False

    def warning(self, worker: int, losses: Sequence[float]) -> str | None:
        """Take a worker's losses, and return a warning for the run's first equal pair."""
        self._losses.pop(worker, None)
        twin = next((w for w, known in self._losses.items() if are_alike(known, losses)), None)
        if len(self._losses) < WORKERS_MAX:
            self._losses[worker] = losses
        if twin is None or self._has_warned:
            return None
        self._has_warned = True
        return (
            f"workers {min(twin, worker)} and {max(twin, worker)} have the same losses step by "
            f"step: they train on the same batches, and one of them adds nothing. Give each its "
            f"own part of the data, by its index (with `gm.join`: `run.worker` of "
            f"`run.num_workers`, known before `with`), or let `run.prepare` divide the loader"
        )


def are_alike(one: Sequence[float], other: Sequence[float]) -> bool:
    """Return whether two series of losses come from the same batches."""
    if len(one) != len(other):
        return False
    both = torch.tensor([one, other], dtype=torch.float64, device="cpu")
    # Losses of few digits are often equal by chance.
    kinds = (k for k in (torch.bfloat16, torch.float16) if both.to(k).double().equal(both))
    spacing = torch.finfo(next(kinds, torch.float32)).eps
    # Healthy workers have the trend in common too, which differences of a high order remove.
    jumps = both.diff(n=4).abs().amin(0) / 3
    sizes, gaps = both[0, 2:-2].abs(), (both[0] - both[1])[2:-2].abs()
    alike = (gaps < _OF_JUMP * jumps) & (gaps < _OF_LOSS * sizes) & (jumps > 4 * spacing * sizes)
    turns = both[0].diff(n=4).sign().diff().count_nonzero()  # a smooth curve has few
    return bool(alike.double().mean() >= _ALIKE and 3 * turns >= len(alike))
