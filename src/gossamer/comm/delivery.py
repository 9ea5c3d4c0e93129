"""Messages that are sent again while the link loses them."""

from torch import Tensor

from gossamer.comm.context import Context
from gossamer.comm.traffic import PAYLOAD, Tag, Traffic
from gossamer.errors import CommError, LinkFailed

RESENDS_MAX = 20  # of one payload


async def send_until_delivered(
    ctx: Context, dst: int, tag: Tag, payload: Tensor, traffic: Traffic = PAYLOAD
) -> bool:
    """Send a payload, again if the link fails, and return whether it arrived.

    It is not sent again if the peer is gone.
    """
    for attempt in range(RESENDS_MAX):
        transfer = ctx.send(dst, tag._replace(attempt=tag.attempt + attempt), payload, traffic)
        try:
            await transfer.delivered()
        except LinkFailed:
            continue
        except CommError:
            return False
        return True
    ctx.record("results_lost", 1.0)
    return False


async def recv_until_delivered(
    ctx: Context, src: int, tag: Tag, *, timeout: float | None = None
) -> Tensor | None:
    """Receive what `send_until_delivered` sends; return None if it did not arrive."""
    for attempt in range(RESENDS_MAX):
        try:
            resent = tag._replace(attempt=tag.attempt + attempt)
            return await ctx.recv(src, resent, timeout=timeout)
        except LinkFailed:
            continue
        except CommError:
            break
    ctx.record("results_lost", 1.0)
    return None
