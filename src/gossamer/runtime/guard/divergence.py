"""Divergence with finite values: a training loss far above the one with which the run began."""

from __future__ import annotations

import math

from gossamer.runtime.guard.history import UpdateHistory
from gossamer.runtime.guard.peers import NormBoard

RISE = 10.0
STEADY_STEPS = 10  # over which the noise of single batches evens out


class LossWatch:
    """Compares a worker's losses with the first ones, and keeps the result in its history."""

    def __init__(
        self, history: UpdateHistory, board: NormBoard, inner_steps: int, num_rounds: int
    ) -> None:
        self._history = history
        self._board = board
        self._num_rounds = num_rounds
        self._span = math.ceil(STEADY_STEPS / inner_steps)  # rounds that are compared together

    async def add(self, rounds_completed: int, loss: float, first_step: float) -> None:
        """Add the mean training loss of a round; `first_step` is `Replica.first_loss`."""
        history = self._history
        if not math.isfinite(history.loss_sum + loss):  # none was reported, or a step was skipped
            return
        if loss < 0:  # ratios of such losses mean nothing
            history.first_loss, history.divergence = 0.0, None
        history.loss_sum += loss
        history.loss_rounds += 1
        if history.loss_rounds < self._span and rounds_completed < self._num_rounds:
            return
        mean = history.loss_sum / self._span  # so that a few last batches weigh no more
        history.loss_sum, history.loss_rounds = 0.0, 0
        if history.first_loss is None and rounds_completed > self._span:  # it has joined later
            history.first_loss = await self._of_peers() or RISE * mean
        elif history.first_loss is None:  # the first round may have exploded already
            history.first_loss = min(mean, RISE * first_step) if first_step > 0 else mean
        if mean > RISE * history.first_loss > 0 and history.divergence is None:
            # A worker whose data suited the first weights loses by the others' training.
            history.first_loss = max(history.first_loss, await self._of_peers())
        history.divergence = None
        if mean > RISE * history.first_loss > 0:
            history.divergence = (
                f"its training loss is {mean:.3g}, more than {RISE:g} times that of the run's start"
            )

    async def _of_peers(self) -> float:
        """Return the largest first loss of the other workers; 0 if none is known."""
        peers = await self._board.read() or ()
        return max((peer.norms.first_loss or 0.0 for peer in peers), default=0.0)
