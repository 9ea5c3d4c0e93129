"""Warns the user, once each, of two ways in which a worker adds less than it could.

If all workers do the same number of rounds, a fast one idles at the end until the slowest ends.
That wait is predicted from the workers' speeds so far. And of two workers that train on the same
batches, one adds nothing.
"""

import asyncio
import time
from collections.abc import Mapping

from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.process.trainer import ProcessProgress
from gossamer.comm.all_reduce.segments import EQUAL_WORK
from gossamer.errors import GossamerError
from gossamer.notices import notify
from gossamer.runtime.progress import Progress

LOOK_EVERY_S = 5.0
IDLE_SHARE = 0.2  # of the run's time
IDLE_S = 10.0


def idle_warning(
    rounds_done: int, others: Mapping[int, int], num_rounds: int, round_s: float
) -> str | None:
    """Return a warning if this worker would wait long for the slowest one at the end of the run.

    Args:
        rounds_done: the rounds that this worker has completed.
        others: the rounds that each running worker has completed, by index.
        round_s: the duration of one of this worker's rounds.
    """
    if not others:
        return None
    slowest = min(others, key=others.__getitem__)
    speed = (others[slowest] + 1) / rounds_done  # an upper bound: its round may be nearly over
    if speed > 1 - IDLE_SHARE or num_rounds * round_s * (1 / speed - 1) < IDLE_S:
        return None
    return (
        f"this worker has done {rounds_done} of {num_rounds} rounds and worker {slowest} has done "
        f"{others[slowest]}, so it would idle for {1 - speed:.0%} of the run or more. Start runs "
        f"of unequal sites with `--set train.tokens=N`, the sum of `num_samples` over all workers: "
        f"all then train until the end"
    )


async def warn_of_idling(client: Client, progress: Progress, first_round: int) -> None:
    """Poll the other workers' progress, and warn if this one would idle long at the run's end.

    Returns after the first warning.
    """
    began_s = time.monotonic()
    compared = first_round
    round_s = 0.0
    is_idle = False  # this worker has finished; keep polling, as a straggler may still be starting
    while True:
        await asyncio.sleep(LOOK_EVERY_S)
        if progress.rounds_completed > compared:
            compared = progress.rounds_completed
            round_s = (time.monotonic() - began_s) / (compared - first_round)
        elif not is_idle:
            continue
        try:
            status = await client.status()
        except GossamerError:  # the worker's reports meet the same error, and act on it
            continue
        is_idle = compared >= status.num_rounds
        others = {
            row.worker: row.rounds_completed
            for row in status.workers
            if row.role == "worker" and row.phase == "running" and row.alive
        }
        if warning := idle_warning(compared, others, status.num_rounds, round_s):
            notify("worker_idles", warning)
            return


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
