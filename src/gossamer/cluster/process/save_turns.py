"""A disk with room for one checkpoint has none while that is replaced.

If all sites did so at once, an outage or a second Ctrl-C would lose the run. So the site with the
run's newest checkpoint keeps it, until another site has a newer one. Outdated news of the others
only makes a site wait longer.
"""

import asyncio
from contextlib import suppress

from gossamer.cluster.net.keepalive import grown
from gossamer.cluster.process.member import Member

_INTERVALS_KEPT = 4  # then the other sites' disks, or the coordinator, have failed
_ASK_S = 3.0


async def may_replace(member: Member, saved_round: int, index: int, every: int) -> bool:
    """Return whether a site may give its only checkpoint up for that of round `index`.

    If others are stopping too, this waits until one of them has saved.
    """
    while others := {*member.view().running_workers()} - {member.worker}:
        rounds = await _saved_rounds(member)
        if rounds is not None:
            newest = max((rounds.get(other, 0), other) for other in others)
            if not newest[0] or newest > (saved_round, member.worker):
                return True
        leaving = {*member.view().leaving}
        if rounds is None or member.worker not in leaving or leaving.isdisjoint(others):
            place = sum(other < member.worker for other in others)
            return index - saved_round > (_INTERVALS_KEPT + 2 * place) * max(1, every)
        member.progress.count()  # waiting for others must not look like a hang
        await asyncio.sleep(member.report_every_s)
    return True


async def _saved_rounds(member: Member) -> dict[int, int] | None:
    """Return each worker's newest saved round; None if the coordinator does not answer."""
    if member.client.connected:
        with suppress(TimeoutError):
            async with asyncio.timeout(grown(_ASK_S)):
                status = await member.client.status()
            return {row.worker: row.saved_round for row in status.workers}
    return None
