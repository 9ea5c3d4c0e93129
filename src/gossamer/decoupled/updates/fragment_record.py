"""A syncer's requests and updates reach a learner in any order, even during background work.

So the learner keeps one record for each fragment (a part of the parameters), with a state machine
that says what may happen to the fragment next. `PaperLearner` uses only the record's counters.
"""

import math
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from torch import Tensor

from gossamer.decoupled.messages import Answer, Pull
from gossamer.errors import check
from gossamer.training.turn import Write


class State(Enum):
    """The stage of a model fragment in a learner's merge cycle. Training continues in all."""

    TRAINING = "training"  # no merge is under way
    REQUESTED = "requested"  # a pull waits for enough steps, or for the version that it names
    COPYING = "copying"  # the answer is being copied, checked and encoded
    SENT = "sent"  # the answer has left, and its update is awaited
    APPLYING = "applying"  # an update is being decoded, or waits for the next turn
    NEEDS_WEIGHTS = "needs weights"  # an update was a step from weights that this learner lacks


TRANSITIONS = {
    State.TRAINING: {State.REQUESTED, State.APPLYING, State.NEEDS_WEIGHTS},
    State.REQUESTED: {State.COPYING, State.APPLYING, State.NEEDS_WEIGHTS},
    State.COPYING: {State.COPYING, State.SENT},
    State.SENT: {State.REQUESTED, State.APPLYING, State.NEEDS_WEIGHTS},
    State.APPLYING: {State.TRAINING, State.REQUESTED, State.SENT, State.NEEDS_WEIGHTS},
    State.NEEDS_WEIGHTS: {State.COPYING, State.APPLYING},
}
"""The states that may follow each state; ARCHITECTURE.md says when."""


class Work(NamedTuple):
    """A learner's unmerged steps and tokens on a fragment, up to `until_s` of training time."""

    steps: int
    tokens: int
    until_s: float

    def in_one_of(self, num_slices: int, since_s: float) -> Work:
        """Return the share of this work that a partial answer carries, which is never all."""
        steps = max(0, min(math.ceil(self.steps / num_slices), self.steps - 1))
        share = steps / max(1, self.steps)
        return Work(
            steps,
            self.tokens * steps // max(1, self.steps),
            since_s + share * (self.until_s - since_s),
        )


@dataclass
class PendingAnswer:
    """A learner's unsent reply to a syncer's pull; `weights` is set once they are copied."""

    pull: Pull
    message: Answer
    weights: Tensor | None = None


class PendingUpdate(NamedTuple):
    """A decoded update that is in the learner's global weights, but not yet in its model."""

    version: int
    write: Write
    merged_tokens: int  # of this learner
    replaced: Work | None  # None: the update overwrites all work so far
    holds_steps: bool = False  # `LearnerState.held_steps` stay unmerged
    is_in_doubt: bool = False  # the update may lack the `replaced` work, or a part of it


@dataclass(eq=False)
class FragmentRecord:
    """A learner's record of the merge in progress for one fragment (a part of the parameters).

    Args:
        answered_at: the local step of the answer whose update is awaited; else -1.
        answered_pull_step: the global step of the newest pull that it has answered; else -1.
        update_step: the global step of the newest update.
        first_pull_step: the global step of the first pull since the learner joined; -1: none.
        pull: the newest pull, until its answer begins or its merge is over.
        sent: the work in the answer whose update is awaited.
        carried_steps: the steps that were kept over the last update; None before the first.
        unusable_step: the global step of an unusable update, until its weights are requested.
        needs_weights: no update was applied since an unusable one.
        answer, update: the work in the states `COPYING` and `APPLYING`.
    """

    index: int
    answered_at: int = -1
    update_step: int = 0
    first_pull_step: int = 0
    pull: Pull | None = None
    sent: Work | None = None
    carried_steps: int | None = None
    unusable_step: int | None = None
    needs_weights: bool = False
    answer: PendingAnswer | None = None
    update: PendingUpdate | None = None
    answered_pull_step: int = -1

    def __post_init__(self) -> None:
        self.state = self._waiting_state()

    @property
    def is_busy(self) -> bool:
        """True while the fragment is being copied or updated, so that new messages must wait."""
        return self.state in (State.COPYING, State.APPLYING)

    @property
    def has_asked_for_weights(self) -> bool:
        """True from a request for the weights until they, or another unusable update, come."""
        return self.state is State.NEEDS_WEIGHTS and self.unusable_step is None

    def enter(self, state: State) -> None:
        """Change the state. Raises `InvariantViolated` unless `TRANSITIONS` allows that."""
        text = f"fragment {self.index} cannot go from {self.state.value} to {state.value}"
        check(state in TRANSITIONS[self.state], text)
        self.state = state

    def release(self) -> None:
        """Enter the waiting state that fits: needs weights, requested, sent or training."""
        if (state := self._waiting_state()) is not self.state:
            self.enter(state)

    def _waiting_state(self) -> State:
        if self.needs_weights:
            return State.NEEDS_WEIGHTS
        if self.pull is not None:
            return State.REQUESTED
        return State.TRAINING if self.sent is None else State.SENT

    def end_merge(self, carried_steps: int) -> None:
        """Reset the record after an update is applied, and drop a pull whose merge is over.

        `carried_steps` is the number of local steps that remain unmerged.
        """
        self.carried_steps, self.needs_weights = carried_steps, False
        self.sent = self.update = None
        if self.pull is not None and self.pull.step <= self.update_step:
            self.pull = None
