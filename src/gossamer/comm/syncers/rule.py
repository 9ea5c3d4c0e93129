"""The settings of Decoupled DiLoCo that its learners and syncers exchange fragments by."""

from __future__ import annotations

from dataclasses import dataclass

from gossamer.mixing.schedule import Schedule


@dataclass(frozen=True, kw_only=True)
class MergeRule:
    """The timing of pulls, merges and updates; see `gossamer.methods.decoupled_diloco`.

    Args:
        due_steps: tau; None: as long as the transfers take (`gossamer.comm.syncers.overlap`).
        in_step: learners wait for an update that is late.
        beside: each syncer is at the site of its own learners.
        is_frequent: merges come by `merge_interval`, and not once in the period of `schedule`.
        tells_speedup: a pull's note ends with `Replica.speedup`, in percent.
    """

    schedule: Schedule
    due_steps: int | None
    quorum: int
    grace: float
    blend: float
    in_step: bool
    beside: bool
    is_frequent: bool = False
    tells_speedup: bool = False

    def answer_part(self, fragment: int, learner: int = 0) -> int:
        """Return the `part` of an answer's letter, such that no awaited one replaces another.

        Args:
            learner: whose answer it is, where a syncer relays it.
        """
        if self.due_steps is not None:
            return learner
        return learner * self.schedule.num_fragments + fragment
