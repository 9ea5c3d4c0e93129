"""The warning about two workers that train on the same batches."""

from gossamer.cluster.process.trainer import ProcessProgress
from gossamer.comm.segments import EQUAL_WORK
from gossamer.notices import notify


class EqualWorkWatch:
    """Follows how often a worker's averages have had two equal contributions."""

    def __init__(self, progress: ProcessProgress) -> None:
        self._progress = progress
        self._counts = 0.0, 0.0  # at the last two boundaries
        self._has_warned = False

    def pass_boundary(self) -> None:
        """Warn once if two workers have trained on the same batches in two rounds in a row.

        One round proves little: before its first step, a joining worker may send the very values
        that it has copied from another.
        """
        before, last = self._counts
        count, _ = self._progress.records.get(EQUAL_WORK, (0, 0.0))
        self._counts = last, count
        if before < last < count and not self._has_warned:
            self._has_warned = True
            notify(
                "same_batches",
                "two workers have sent the same outer gradient: they train on the same batches, "
                "and one of them adds nothing. Give each its own part of the data, by its index "
                "(with `gm.join`: `run.worker` of `run.num_workers`, known before `with`)",
            )
