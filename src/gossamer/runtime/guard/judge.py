"""The rule by which a worker's update is an outlier.

An update is *suspect* if its norm is `RATIO` times the worker's usual one, and is not small beside
the largest of the run so far: near a minimum norms vary widely, and harmlessly. Only then does the
worker wait for its peers to get as far. It drops the update if that is also `RATIO` times the
median of theirs. If theirs have grown too, the jump is reported and accepted.

The usual norm grows with the learning rate, unless the loss shows that the new rate does harm. An
outlier that comes with a higher loss, and is small beside the weights, may be due to new data: it
is dropped, and the next ones are kept on trial (`history.Trial`).

A joiner begins with its peers' history. In the first round nobody has one, and an update is suspect
if it is longer than the weights.

Where workers have their own data, their norms may be far apart. A joiner then borrows no history,
and a first update is suspect only at `RATIO` times the weights.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from statistics import median_low
from typing import Any

from gossamer.errors import UpdatesRejected
from gossamer.events import Diverged, UpdateRejected, UpdatesJumped
from gossamer.methods.base import Method
from gossamer.runtime.guard.divergence import STEADY_STEPS, LossWatch
from gossamer.runtime.guard.history import RISEN, NormBoard, PeerNorms, Trial, UpdateHistory
from gossamer.runtime.membership.protocol import UpdateNorms
from gossamer.runtime.membership.spec import RunSpec
from gossamer.runtime.progress import Progress
from gossamer.training.replica import Replica

RATIO = 10.0
REJECTIONS_MAX, WITHIN_ROUNDS = 3, 5  # with which a worker leaves
_GROWN = 3.0  # a factor between norms that is more than noise
_TRIAL_SHARE_MAX = 0.25  # of the weights' norm; a longer update is not risked
_PATIENCE_MAX_S = 10.0
RUINED_ROUNDS_MAX = 12  # by then a Trainer whose gradients stay NaN has stopped by itself


def is_guarded(method: Method, replica: Replica) -> bool:
    """Return whether a worker that begins with this replica checks its updates."""
    return method.guards_updates and not replica.parameters.is_meta


@dataclass
class _Round:
    """The checks of the round under way."""

    index: int
    first_step: int
    checks: int = 0
    largest: float = 0.0  # of the accepted norms
    level: float = 0.0  # the largest suspect norm that was accepted
    dropped: float = 0.0  # the smallest rejected norm
    is_ruined: bool = False  # an update was dropped as it was not finite
    has_jumped: bool = False  # at the other workers too
    ruin: str | None = None  # how an accepted jump has ruined the weights
    steps: int = 0
    loss_sum: float = 0.0
    loss_steps: int = 0  # the newest steps' losses may still be on their device
    longest: float = 0.0  # of all norms
    trial_norm_max: float | None = None  # measured only if the loss has risen

    @property
    def loss(self) -> float:
        """Return the mean loss so far; NaN if none is reported."""
        return self.loss_sum / self.loss_steps if self.loss_steps else math.nan


class Judge:
    """Decides about one worker's updates, during one run of its method.

    Args:
        round_index: the index of its first round.
        emit: reports an event.
        has_own_data: the run has data weights.

    Attributes:
        round_norm: the largest norm of the last round, dropped or not; None if none was measured.
        pending_rate: the learning rate of the next step, if the method takes its gradient first.
    """

    def __init__(
        self,
        method: Method,
        spec: RunSpec,
        replica: Replica,
        round_index: int,
        *,
        progress: Progress,
        board: NormBoard,
        emit: Callable[[str, dict[str, Any]], None],
        has_own_data: bool = False,
    ) -> None:
        self._method = method
        self._spec = spec
        self._replica = replica
        self._progress = progress
        self._board = board
        self._emit = emit
        self._has_own_data = has_own_data
        self.history = UpdateHistory(**replica.update_history)
        self._borrows = round_index > 0 and not self.history.recent
        self._round = _Round(round_index, replica.steps_completed)
        self._losses = LossWatch(
            self.history, board, method.inner_steps, spec.num_rounds, has_own_data=has_own_data
        )
        replica.rate_sum = 0.0
        self._ruined_rounds = 0
        self._weights_norm: float | None = None  # before the first update
        self.round_norm: float | None = None
        self.pending_rate: float | None = None
        self._publish()

    # -------------------------------------------------------------------------------------- updates

    def note_steps(self, num_steps: int) -> None:
        """Count steps, before their update is checked."""
        self._round.steps += num_steps

    def note_losses(self, total: float, num_steps: int) -> None:
        """Add the losses of steps, before their update is checked."""
        self._round.loss_steps += num_steps
        self._round.loss_sum += total

    async def rejects(self, norm: float, weights_norm: Callable[[], Awaitable[float]]) -> bool:
        """Return whether an update is to be dropped. Raises `UpdatesRejected` after too many.

        Args:
            weights_norm: returns the norm of the weights without the update.
        """
        round_, trial = self._round, self.history.open_trial
        round_.longest = max(round_.longest, norm)
        if not await self.suspects(norm, weights_norm):
            self.accept(norm)
            return False
        if trial is not None and norm <= min(RATIO * trial.norm, round_.trial_norm_max or 0.0):
            self.accept(norm)
            return False
        if 0 < round_.dropped <= _GROWN * norm:  # its peers have been asked about such a one
            self._publish()
            return True
        self._publish(norm)
        peers = await self._ask_peers(norm)
        known = [peer.norms for peer in peers or () if peer.norms.newest > 0]
        expected = median_low([self._comparable(n) for n in known] or [self.history.usual])
        is_alone = self._spec.num_workers == 1 and not known
        if norm > RATIO * expected > 0 and not is_alone:
            self._reject(norm, self.history.usual or expected, is_confirmed=peers is not None)
            return True
        usual = self.history.usual
        growth = median_low([n.newest / (n.usual or n.newest) for n in known] or [RATIO])
        if usual and growth > _GROWN and not round_.has_jumped:
            round_.has_jumped = True
            self._emit(
                "updates_jumped", dict(UpdatesJumped(round=round_.index + 1, factor=norm / usual))
            )
        if usual and norm > RATIO * await weights_norm() > 0:
            round_.ruin = f"its last update was more than {RATIO:g} times as large as the weights"
        round_.level = norm
        self.accept(norm)
        return False

    async def suspects(self, norm: float, weights_norm: Callable[[], Awaitable[float]]) -> bool:
        """Return whether a norm is an outlier among this worker's own; see `rejects`."""
        if self._borrows:
            await self._borrow_history()
        history, round_ = self.history, self._round
        if not self._method.guards_updates:
            return False
        if round_.trial_norm_max is None and (history.open_trial or self._has_loss_risen):
            steps = self._method.inner_steps if self._checks_gradients else 1
            round_.trial_norm_max = _TRIAL_SHARE_MAX * await weights_norm() / math.sqrt(steps)
        if norm <= max(2 * round_.level, self._after_no_gradient()):
            return False
        warms_up = round_.index == 1 and self._replica.used_rate > 5 * history.learning_rate
        if history.usual and not warms_up:
            is_large = norm > self._workload * max(RATIO * history.usual, self._harmless())
            return is_large and not await self._is_due_to_rate(norm, weights_norm)
        if self._weights_norm is None:
            self._weights_norm = await weights_norm()
        limit = self._weights_norm * (RATIO if self._has_own_data else 1)
        return norm > (limit or self._beyond_steps())

    async def _is_due_to_rate(
        self, norm: float, weights_norm: Callable[[], Awaitable[float]]
    ) -> bool:
        """Return whether a higher learning rate explains a norm, and has done no harm."""
        history, loss = self.history, self._round.loss
        if norm > RATIO * history.usual_at(self._rate):
            return False
        if loss > RATIO * max(history.first_loss or 0.0, history.last_loss) > 0:
            return False
        return loss < history.last_loss or norm <= await weights_norm()

    def drops_ruined(self) -> bool:
        """Return whether an update that is not finite is dropped, which no peer has to confirm.

        If that has happened in many rounds, the worker is to fail, and not to idle unnoticed.
        """
        self._ruined_rounds += not self._round.is_ruined
        self.history.is_fresh = True
        self._round.is_ruined = True
        return self._ruined_rounds <= RUINED_ROUNDS_MAX

    def accept(self, norm: float) -> None:
        """Add the norm of an update, or of a part of one, that is no outlier."""
        self._round.checks += 1
        self._round.largest = max(self._round.largest, norm)
        self._publish()

    @property
    def _steps(self) -> int:
        """Return the inner steps of this round so far, with one whose gradient is being checked."""
        done = max(0, self._replica.steps_completed - self._round.first_step)
        return done + (self.pending_rate is not None)

    @property
    def _workload(self) -> float:
        """Return the steps done for each of the run's: over 1 with the data of absent sites."""
        return max(1.0, self._round.steps / max(1, self._steps))

    @property
    def _mean_rate(self) -> float:
        return float(self._replica.rate_sum) / max(1, self._round.steps)

    @property
    def _rate(self) -> float:
        """Return the highest learning rate that the update under way may have had."""
        return max(self._mean_rate, self.pending_rate or self._replica.used_rate)

    @property
    def _has_loss_risen(self) -> bool:
        history = self.history
        return self._round.loss > RISEN * min(history.last_loss, history.first_loss or 0.0) > 0

    @property
    def _checks_gradients(self) -> bool:
        return self._method.makes_own_steps or self.pending_rate is not None

    @property
    def _may_grow(self) -> bool:
        """Return whether a new optimizer or a schedule's restart explains larger updates."""
        history = self.history
        return history.is_fresh or self._replica.used_rate > 2 * history.learning_rate

    def _harmless(self) -> float:
        """Return a norm up to which updates are accepted, however small the recent ones are."""
        if self._may_grow:
            return 2 * self.history.largest
        is_noisy = self._checks_gradients or self._method.inner_steps < STEADY_STEPS
        return self.history.peak * (2 if is_noisy else 0.5)

    def _after_no_gradient(self) -> float:
        """Return a norm that a round of Adam explains, if the usual one may be mere decay."""
        replica, rate = self._replica, max(self._rate, self.history.learning_rate)
        steps = replica.sparse_steps * self._method.inner_steps
        return steps and steps * rate * math.sqrt(replica.layout.numel)

    def _beyond_steps(self) -> float:
        """Return `RATIO` times the most that Adam could have moved the weights in this round."""
        replica = self._replica
        rate = self.pending_rate or replica.used_rate
        return RATIO * rate * max(1, self._steps) * self._workload * math.sqrt(replica.layout.numel)

    def _reject(self, norm: float, expected: float, *, is_confirmed: bool) -> None:
        history, round_, worker = self.history, self._round, self._replica.worker
        is_first = not round_.dropped
        round_.dropped = norm
        history.is_fresh = True
        self._publish()  # the norm must not excuse another worker's
        if not is_first:
            return
        number = round_.index + 1
        self._emit(
            "update_rejected", dict(UpdateRejected(round=number, norm=norm, expected=expected))
        )
        if is_confirmed:  # else all workers might leave, after a change at all of them
            history.rejected = [
                r for r in (*history.rejected, number) if r > number - WITHIN_ROUNDS
            ]
        if len(history.rejected) >= REJECTIONS_MAX:
            raise UpdatesRejected(
                f"worker {worker} leaves the run, as its updates were dropped in rounds "
                f"{', '.join(map(str, history.rejected))}: the last had the norm {norm:.3g}, where "
                f"{expected:.3g} is usual. Check its data, learning rate and hardware; if such "
                f"updates are intended, set the method's update_guard to false"
            )

    # ---------------------------------------------------------------------------------------- peers

    def _publish(self, suspect: float = 0.0) -> None:
        history, round_ = self.history, self._round
        norms = UpdateNorms(
            round=round_.index,
            step=self._steps if suspect or round_.checks or round_.dropped else 0,
            newest=max(suspect, round_.largest, *history.recent[-1:]),
            usual=history.usual,
            largest=history.largest,
            first_loss=history.first_loss,
            loss_ratio=self._losses.ratio,
            trial_loss=history.open_trial.level if history.open_trial else 0.0,
        )
        self._board.publish(norms, is_urgent=suspect > 0 or round_.checks == 1)

    def _comparable(self, peer: UpdateNorms) -> float:
        """Return a peer's norm; in its first round, as if it had done as many steps."""
        if peer.usual:
            return max(peer.newest, peer.usual)
        steps = self._method.inner_steps if self.history.usual else self._steps
        return peer.newest * max(1.0, steps / max(1, peer.step))

    async def _borrow_history(self) -> None:
        self._borrows = False
        history = self.history
        known = [peer.norms for peer in await self._board.read() or ()]
        usual = max((norms.usual for norms in known), default=0.0)
        if usual and not self._has_own_data:
            history.recent = [usual]
            history.peak = max(norms.largest for norms in known)
            history.learning_rate = self._replica.used_rate
            history.is_fresh = True

    async def _ask_peers(self, norm: float) -> list[PeerNorms] | None:
        """Return the peers' norms once they have trained as far; None without a coordinator.

        Peers are waited for while they train, and else for a part of the deadline. Learners, whose
        rounds may be far apart, get only that part.
        """
        loop = asyncio.get_running_loop()
        timeout_s = min(self._spec.deadline_s / 4, _PATIENCE_MAX_S)
        until_s = loop.time() + timeout_s
        own = self._round.index, self._steps
        is_doubtful = not self.history.usual and norm <= self._beyond_steps()
        while (peers := await self._board.read()) is not None:
            behind = [p for p in peers if p.is_running and (p.norms.round, p.norms.step) < own]
            if not self._spec.num_syncers and any(peer.trains for peer in behind):
                until_s = loop.time() + timeout_s
            agrees = norm <= RATIO * median_low([peer.norms.newest for peer in peers] or [0.0])
            if not behind or agrees:
                break
            if loop.time() >= until_s:
                # A learner measures only when it is pulled, so one that is behind proves nothing.
                as_far = [peer for peer in peers if peer not in behind]
                return as_far if as_far and self._spec.num_syncers else peers
            if is_doubtful and (self._board.is_timed or self._spec.num_syncers):
                return [peer for peer in peers if peer not in behind]
            self._progress.count()
            with self._progress.during("waits"):
                await self._board.changed()
        return peers

    # ----------------------------------------------------------------------------------- boundaries

    async def end_round(self, rounds_completed: int, loss: float | None) -> None:
        """Add a round to the history, before the replica is saved."""
        history, round_ = self.history, self._round
        if rounds_completed == round_.index:  # the method begins here
            return
        self.round_norm = max(round_.largest, round_.dropped) or None
        before = history.divergence
        if round_.dropped or round_.is_ruined:
            history.trial = history.trial or self._new_trial()
        else:
            await self._add_round(rounds_completed, loss)
        history.learning_rate = float(self._replica.used_rate)
        self._replica.rate_sum = 0.0
        if rounds_completed == self._spec.num_rounds:  # no loss shows what the last update did
            history.divergence = history.divergence or round_.ruin
        if history.divergence and not before:
            self._emit(
                "diverged", dict(Diverged(round=rounds_completed, reason=history.divergence))
            )
        self._round = _Round(rounds_completed, self._replica.steps_completed)
        self._replica.update_history = history.model_dump()
        self._publish()

    async def _add_round(self, rounds_completed: int, loss: float | None) -> None:
        """Add the loss and the norm of a round in which nothing was dropped."""
        history, round_ = self.history, self._round
        was_on_trial = history.open_trial is not None
        if loss is not None:
            first_step = self._replica.first_loss
            await self._losses.add(rounds_completed, loss, first_step, self._new_trial())
        if was_on_trial and history.trial is not None:  # its norms are not usual until it passes
            return
        if history.open_trial is None and history.divergence is None:
            history.trial = None
        if round_.largest:
            is_explained = was_on_trial or self._may_grow
            has_grown = is_explained and round_.largest > _GROWN * history.usual
            is_new_level = has_grown or round_.has_jumped
            history.add(round_.largest, self._mean_rate, is_new_level=is_new_level)
            history.is_fresh = False

    def _new_trial(self) -> Trial | None:
        """Return a trial of this round's change; None if new data cannot be its cause."""
        round_ = self._round
        norm = max(round_.longest, round_.largest)
        is_small = 0 < norm <= (round_.trial_norm_max or 0.0)
        if is_small and self._has_loss_risen and math.isfinite(round_.loss):
            return Trial(norm=norm, first_loss=round_.loss)
        return None

    @property
    def failure(self) -> str | None:
        """Return how this worker's training has diverged, and what helps; None if it has not."""
        if self.history.divergence is None:
            return None
        return (
            f"worker {self._replica.worker} has diverged: {self.history.divergence}; continue from "
            f"an earlier checkpoint, or start again, with a smaller learning rate"
        )
