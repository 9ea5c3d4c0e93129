"""A site that waits for a lost site would wait for ever if the coordinator is lost too.

Only the coordinator can leave a site out. So a site that has nothing else to do, and reaches
neither, is *stranded*: it exits after a stated time, and a resume continues the run.
"""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

from gossamer.cluster.outcome import report_outcome, resuming_command
from gossamer.cluster.process.member import Member
from gossamer.cluster.process.saving.saver import Saver
from gossamer.comm.tasks import in_background
from gossamer.errors import RunFailed
from gossamer.notices import notify

STRANDED_DEADLINES = 5
STRANDED_LEAST_S = 60.0  # a supervisor needs so long to restart a coordinator


@asynccontextmanager
async def unless_stranded(
    member: Member, saver: Saver | None, needs_all: Callable[[], bool] = lambda: True
) -> AsyncIterator[None]:
    """Cancel the block, save, and raise `RunFailed`, if this site stays stranded.

    Args:
        needs_all: returns whether the block cannot go on at present without every site.
    """
    try:
        async with asyncio.timeout(None) as timeout:
            with in_background(_expire_if_stranded(timeout, member, needs_all)):
                yield
    except TimeoutError:
        if not timeout.expired():
            raise
        failure = _failure(await _save(saver))
        report_outcome("stranded", failure)
        raise RunFailed(failure) from None


async def _expire_if_stranded(
    timeout: asyncio.Timeout, member: Member, needs_all: Callable[[], bool]
) -> None:
    patience_s = max(STRANDED_LEAST_S, STRANDED_DEADLINES * member.job.settings.deadline_s)
    while not timeout.expired():
        if not (needs_all() and _is_cut_off(member)):
            timeout.reschedule(None)
        elif timeout.when() is None:
            timeout.reschedule(asyncio.get_running_loop().time() + patience_s)
            notify(
                "stranded",
                f"this site can do nothing more alone, and reaches neither the coordinator nor all "
                f"other sites; it waits for {patience_s:g} s, and then exits",
            )
        await asyncio.sleep(member.report_every_s)


def _is_cut_off(member: Member) -> bool:
    if member.client.connected:
        return False
    others = {*member.view().running_workers()} - {member.worker}
    return not all(
        route.is_connected() for route in member.transport.routes if route.worker in others
    )


async def _save(saver: Saver | None) -> int:
    """Write a round that is only in memory; return the newest saved round, or 0."""
    if saver is None:
        return 0
    saver.write_held()
    await saver.finish()
    await saver.write_last()
    return saver.saved_round


def _failure(saved_round: int) -> str:
    remedy = "This site has no checkpoint, so its work is lost"
    if saved_round:
        remedy = f"Round {saved_round} is saved; with a coordinator, {resuming_command()} goes on"
    return f"the run is not finished: the coordinator and another site are out of reach. {remedy}"
