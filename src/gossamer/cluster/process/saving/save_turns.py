"""A disk with room for one checkpoint has none while that is replaced.

If all sites did so at once, an outage or a second Ctrl-C would lose the run. So the site with the
run's newest checkpoint keeps it, until another site has a newer one. Outdated news of the others
only makes a site wait longer. Where the final model needs the checkpoint's room, that site likewise
waits until another has written its model.
"""

import asyncio
import time
from contextlib import suppress

from gossamer.cluster.net.keepalive import grown
from gossamer.cluster.process.member import Member, finished_workers
from gossamer.runtime.membership.protocol import WorkerStatus

_INTERVALS_KEPT = 4  # then the other sites' disks, or the coordinator, have failed
_ASK_S = 3.0
_MODEL_PATIENCE_S = 600.0  # as long as a write may stall
_WRITE_LEAST_S = 10.0


async def may_replace(member: Member, saved_round: int, index: int, every: int) -> bool:
    """Return whether a site may give its only checkpoint up for that of round `index`.

    If others are stopping too, this waits until one of them has saved.
    """
    while others := {*member.view().running_workers()} - {member.worker}:
        rows = await _rows_of(member, others)
        if rows is not None:
            newest = _newest(rows)
            if not newest[0] or newest > (saved_round, member.worker):
                return True
        leaving = {*member.view().leaving}
        if rows is None or member.worker not in leaving or leaving.isdisjoint(others):
            place = sum(other < member.worker for other in others)
            return index - saved_round > (_INTERVALS_KEPT + 2 * place) * max(1, every)
        member.progress.count()  # waiting for others must not look like a hang
        await asyncio.sleep(member.report_every_s)
    return True


async def await_turn_for_model(member: Member, saved_round: int, write_s: float) -> None:
    """Return when a site may give its only checkpoint up for the final model.

    Without the coordinator the first site goes at once, and the others some writes later.
    """
    began_s = time.monotonic()
    while others := {*member.view().running_workers()} - {member.worker}:
        rows = await _rows_of(member, others)
        if rows is None:
            is_first = member.worker < min(others)
            patience_s = 0.0 if is_first else max(_WRITE_LEAST_S, 3 * write_s)
        elif any(row.has_model for row in rows) or _newest(rows) > (saved_round, member.worker):
            return
        else:
            patience_s = _MODEL_PATIENCE_S
        if finished_workers(member.view()) or time.monotonic() >= began_s + patience_s:
            return
        member.progress.count()
        await asyncio.sleep(member.report_every_s)


def _newest(rows: list[WorkerStatus]) -> tuple[int, int]:
    """Return the newest saved round, and the last worker that has it."""
    return max(((row.saved_round, row.worker) for row in rows), default=(0, 0))


async def _rows_of(member: Member, workers: set[int]) -> list[WorkerStatus] | None:
    """Return the status of some workers; None if the coordinator does not answer."""
    if member.client.connected:
        with suppress(TimeoutError):
            async with asyncio.timeout(grown(_ASK_S)):
                status = await member.client.status()
            return [row for row in status.workers if row.worker in workers]
    return None
