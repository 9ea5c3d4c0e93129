"""Divergence with finite values: a training loss far above the one with which the run began."""

import math
from statistics import median_low

from gossamer.runtime.guard.history import NormBoard, Trial, UpdateHistory

RISE = 10.0
_APART = 3.0  # the factor by which one site's loss has risen more than its peers'
STEADY_STEPS = 10  # over which the noise of single batches evens out


class LossWatch:
    """Compares a worker's losses with the first ones, and keeps the result in its history."""

    def __init__(
        self,
        history: UpdateHistory,
        board: NormBoard,
        inner_steps: int,
        num_rounds: int,
        *,
        has_own_data: bool = False,
    ) -> None:
        self._history = history
        self._board = board
        self._num_rounds = num_rounds
        self._has_own_data = has_own_data
        self._span = math.ceil(STEADY_STEPS / inner_steps)  # rounds that are compared together

    async def add(
        self, rounds_completed: int, loss: float, first_step: float, trial: Trial | None
    ) -> None:
        """Add the mean training loss of a round.

        Args:
            first_step: see `Replica.first_loss`.
            trial: begins if the loss is too high; None if new data cannot be the cause.
        """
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
        history.last_loss = mean
        if history.open_trial is not None:
            await self._continue_trial(history.open_trial)
        if self._is_high and history.divergence is None and history.open_trial is None:
            # A worker whose data suited the first weights loses by the others' training.
            history.first_loss = max(history.first_loss, await self._of_peers())
            if self._is_high and rounds_completed < self._num_rounds:
                history.trial = history.trial or trial
        history.divergence = None
        if self._is_high and history.open_trial is None and not await self._is_due_to_a_peer():
            history.divergence = (
                f"its training loss is {mean:.3g}, more than {RISE:g} times that of the run's start"
            )

    @property
    def ratio(self) -> float:
        """Return the newest loss divided by the first one; 0 if either is unknown."""
        history = self._history
        return history.last_loss / history.first_loss if history.first_loss else 0.0

    @property
    def _is_high(self) -> bool:
        return self.ratio > RISE

    async def _is_due_to_a_peer(self) -> bool:
        """Return whether the model adapts to a peer's data: its own, or new data on trial."""
        peers = await self._board.read() or ()
        if self._has_own_data and any(0 < peer.norms.loss_ratio < 1 for peer in peers):
            return True
        return any(peer.norms.trial_loss > RISE * self._history.last_loss for peer in peers)

    async def _continue_trial(self, trial: Trial) -> None:
        """Add the newest loss to a trial. One that passes makes that loss the worker's first."""
        history = self._history
        trial.losses.append(history.last_loss)
        verdict = trial.verdict()
        if self._is_high and (peers := await self._board.read()) is not None:
            # A ruined model's loss falls too, but it is high at all sites.
            theirs = median_low([peer.norms.loss_ratio for peer in peers] or [math.inf])
            verdict = verdict if _APART * theirs < self.ratio else "fault"
        trial.has_failed = verdict == "fault"
        if verdict == "data":
            history.first_loss = history.first_loss and max(history.first_loss, history.last_loss)
            history.trial = None

    async def _of_peers(self) -> float:
        """Return the largest first loss of the other workers; 0 if none is known."""
        peers = await self._board.read() or ()
        return max((peer.norms.first_loss or 0.0 for peer in peers), default=0.0)
