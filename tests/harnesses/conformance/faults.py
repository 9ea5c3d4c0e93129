"""The conformance checks with faults: slow or cut links, and killed workers.

See `harnesses.conformance.checks`.
"""

import asyncio
from collections.abc import Callable

import torch

from gossamer.comm.traffic import Tag
from gossamer.errors import LinkFailed, PeerLost, TimedOut
from harnesses.conformance.harness import (
    PATIENCE_S,
    Endpoints,
    Harness,
    expect,
    expect_error,
    fate,
    numbers,
    rule,
    same_bits,
)

TAG = Tag("mix1", 0)

FAULT_CHECKS: list[Callable[[Harness], None]] = []

# --------------------------------------------------------------------------------- slow and stalled


@rule(FAULT_CHECKS, 2, rate=50_000)
async def progress_is_not_timed_out(ends: Endpoints) -> None:
    """A transfer that moves all the time may take longer than any timeout."""
    payload = numbers(25_000)
    begun = ends.now()
    transfer = ends[0].send(1, TAG, payload)
    await ends.under_way(0, 1, TAG)
    received = await ends[1].recv(0, TAG, ends.keepalive_s / 4)
    await transfer.delivered()
    took = ends.now() - begun
    expect(took > 1.5 * ends.keepalive_s, f"slow enough to prove something: {took:.2f} s")
    expect(same_bits(received, payload), "whole and undamaged")


@rule(FAULT_CHECKS, 3, rate=100_000)
async def a_stalled_transfer_fails_at_both_ends(ends: Endpoints) -> None:
    """A link that lets nothing through for the keepalive fails what is on it, and nothing more."""
    transfer = ends[0].send(1, TAG, numbers(50_000))
    waiting = asyncio.create_task(fate(ends[1].recv(0, TAG, PATIENCE_S)))
    await ends.under_way(0, 1, TAG)
    begun = ends.now()
    ends.cut(0, 1)
    bystander = ends[2].send(1, TAG, torch.ones(3))
    await ends[1].recv(2, TAG, PATIENCE_S)
    await bystander.delivered()
    await expect_error(transfer.delivered(), LinkFailed, "the sender's end")
    expect(isinstance(await waiting, LinkFailed), "the receiver's end")
    took = ends.now() - begun
    expect(took > 0.5 * ends.keepalive_s, f"not before the keepalive: {took:.2f} s")
    expect(took < 3 * ends.keepalive_s + ends.slack_s, f"by keepalive: {took:.2f} s")
    ends.restore(0, 1)
    tag = await _deliver(ends, TAG._replace(attempt=1))
    await ends[1].recv(0, tag, PATIENCE_S)


@rule(FAULT_CHECKS, 3, rate=100_000)
async def what_is_sent_into_a_cut_link_fails_at_both_ends(ends: Endpoints) -> None:
    """Check that sender and receiver both fail, long before the receiver's timeout."""
    for src, dst in ((0, 1), (1, 0)):  # they know each other
        await ends[src].send(dst, TAG, torch.ones(3)).delivered()
        await ends[dst].recv(src, TAG, PATIENCE_S)
    begun = ends.now()
    ends.cut(0, 1)
    tag = TAG._replace(attempt=1)
    transfer = ends[0].send(1, tag, numbers(25_000))
    waiting = asyncio.create_task(fate(ends[1].recv(0, tag, 1000 * ends.keepalive_s)))
    bystander = asyncio.create_task(ends[1].recv(2, tag, PATIENCE_S))
    await expect_error(transfer.delivered(), LinkFailed, "the sender's end")
    expect(isinstance(await waiting, LinkFailed), "the receiver's end")
    took = ends.now() - begun
    expect(took < 3 * ends.keepalive_s + ends.slack_s, f"by keepalive: {took:.2f} s")
    await ends[2].send(1, tag, torch.ones(3)).delivered()
    await bystander
    ends.restore(0, 1)
    tag = await _deliver(ends, tag._replace(attempt=2))
    await ends[1].recv(0, tag, PATIENCE_S)


async def _deliver(ends: Endpoints, tag: Tag) -> Tag:
    """Send until it arrives: a connection that has broken takes a moment to come back."""
    for _ in range(5):
        if await fate(ends[0].send(1, tag, torch.ones(3)).delivered()) is None:
            break
        tag = tag._replace(attempt=tag.attempt + 1)
    return tag


@rule(FAULT_CHECKS, 2, rate=100_000)
async def a_short_cut_is_survived(ends: Endpoints) -> None:
    """A link that comes back within the keepalive has failed nothing."""
    payload = numbers(25_000)
    transfer = ends[0].send(1, TAG, payload)
    await ends.under_way(0, 1, TAG)
    ends.cut(0, 1)
    await asyncio.sleep(ends.keepalive_s / 4)
    ends.restore(0, 1)
    received = await ends[1].recv(0, TAG, PATIENCE_S)
    await transfer.delivered()
    expect(same_bits(received, payload), "whole and undamaged")


# ------------------------------------------------------------------------------------ gone and back


@rule(FAULT_CHECKS, 3, rate=400_000)
async def a_lost_peer_fails_everything_at_once(ends: Endpoints) -> None:
    """Check that waits for a lost peer, and transfers to and from it, fail with `PeerLost`."""
    slow = numbers(100_000)
    to_it = ends[0].send(1, TAG, slow)
    from_it = Tag("mix2", 0)
    ends[1].send(0, from_it, slow)
    waiting = [
        asyncio.create_task(fate(ends[0].recv(1, tag, PATIENCE_S))) for tag in (TAG, from_it)
    ]
    bystander = ends[0].send(2, TAG, slow)
    await ends.under_way(0, 1, TAG)
    await ends.under_way(1, 0, from_it)
    begun = ends.now()
    await ends.kill(1)
    await expect_error(to_it.delivered(), PeerLost, "on its way to it")
    expect(isinstance(await waiting[0], PeerLost), "waited for, nothing on its way")
    expect(isinstance(await waiting[1], PeerLost), "waited for, and on its way")
    later = TAG._replace(part=1)
    await expect_error(ends[0].recv(1, later, PATIENCE_S), PeerLost, "waited for afterwards")
    await expect_error(ends[0].send(1, later, slow).delivered(), PeerLost, "sent afterwards")
    expect(ends.now() - begun < ends.keepalive_s / 2 + ends.slack_s, "at once")
    await ends[2].recv(0, TAG, PATIENCE_S)
    await bystander.delivered()


@rule(FAULT_CHECKS, 2)
async def what_was_delivered_outlives_its_sender(ends: Endpoints) -> None:
    """A message that had been delivered can still be taken when its sender is gone."""
    await ends[1].send(0, TAG, torch.ones(3)).delivered()
    await ends.kill(1)
    received = await ends[0].recv(1, TAG, PATIENCE_S)
    expect(received.tolist() == [1, 1, 1], "what had been delivered")


@rule(FAULT_CHECKS, 2)
async def a_peer_comes_back(ends: Endpoints) -> None:
    """A worker that returns has an empty mailbox, and exchanges messages as before."""
    await ends[0].send(1, TAG, torch.ones(3)).delivered()
    await ends.kill(1)
    await ends.revive(1)
    await expect_error(ends[1].recv(0, TAG, 0.05), TimedOut, "an empty mailbox")
    for attempt in (1, 2):
        tag = TAG._replace(attempt=attempt)
        transfers = [ends[i].send(1 - i, tag, torch.tensor([i])) for i in range(2)]
        for i in range(2):
            received = await ends[i].recv(1 - i, tag, PATIENCE_S)
            expect(received.item() == 1 - i, "there and back")
            await transfers[i].delivered()
