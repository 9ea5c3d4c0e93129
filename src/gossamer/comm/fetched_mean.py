"""The mean of some members' vectors, which all members fetch from each other (`comm.fetch`).

The vector is cut into chunks. A chunk's *owner* fetches it from the *sources*, and the others fetch
the mean from the owner. So no link carries the vector more than twice, or once if there is one
source, however many members there are. All decode the same payloads, and get the same bits.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from itertools import accumulate, pairwise

import torch
from torch import Tensor

from gossamer.comm.coding import EncodedVector
from gossamer.comm.collectives import all_reduce_until_complete
from gossamer.comm.context import Round
from gossamer.comm.fetch import REPEAT_S, Fetcher, serve
from gossamer.comm.segments import TABLE
from gossamer.comm.syncers.letters import LetterContext
from gossamer.comm.tasks import in_background
from gossamer.errors import CollectiveFailed, PeerLost, TimedOut
from gossamer.sharding import gathered

_ATTEMPTS = 5
_FIRST_PAUSE_S = 0.01
_FETCHING = 0  # this and the next are served as versions, and tell how far a member is
_DONE = 1


class MemberLost(Exception):
    """Raised at all members if one has left, as the sources may have to be chosen again."""


@dataclass
class FinalGroup:
    """The members that end a run together. All make the same calls, which may raise `MemberLost`.

    Args:
        steps: for tags, which have to rise.
    """

    ctx: LetterContext
    round_: Round
    steps: Iterator[int]

    @property
    def members(self) -> tuple[int, ...]:
        """The workers that were in the last exchange."""
        return self.round_.members.workers

    async def meet(self) -> None:
        """Agree on the members; this comes first, and raises no `MemberLost`."""
        await self._average(torch.zeros(1, dtype=torch.float64, device="cpu"))

    async def gather(self, row: Sequence[float]) -> dict[int, list[float]]:
        """Return each member's finite numbers, to 15 digits."""
        members = self.members
        table = torch.zeros(len(members), len(row), dtype=torch.float64, device="cpu")
        table[members.index(self.ctx.worker)] = table.new_tensor(row) * len(members)
        table = await self._average(table)
        if self.members != members:
            raise MemberLost
        return dict(zip(members, table.tolist(), strict=True))

    async def _average(self, table: Tensor) -> Tensor:
        table = table.to(self.ctx.replica.parameters.device)
        self.round_ = await all_reduce_until_complete(
            self.ctx, self.round_, TABLE, table.view(-1), step=next(self.steps)
        )
        return table

    async def average(self, values: Tensor, shares: Mapping[int, float], codec: str) -> None:
        """Overwrite a vector in host memory with the mean of the sources' vectors.

        Args:
            shares: the weight of each source; their sum is 1.
        """
        ctx = self.ctx
        sole_source = min(shares) if len(shares) == 1 else None
        owners = [worker for worker in self.members if worker != sole_source][: len(values)]
        chunks = dict(zip(owners, values.tensor_split(len(owners)), strict=True))

        payloads: list[Tensor] = []
        if ctx.worker in shares:
            payloads = [await ctx.compute(_encode, codec, chunk) for chunk in chunks.values()]
        is_owner = ctx.worker in owners
        wanted = dict.fromkeys(shares, owners.index(ctx.worker)) if is_owner else {}
        owned = await self._exchange(payloads, wanted)

        if len(owned) > 1:
            owned = [await ctx.compute(_mean_payload, codec, chunks[ctx.worker], owned, shares)]
        if ctx.worker == sole_source:  # the owners pass its payloads on as they are
            await self._exchange([], {})
        else:
            payloads = await self._exchange(owned, dict.fromkeys(owners, 0))
        for chunk, payload in zip(chunks.values(), payloads, strict=True):
            await ctx.compute(_decode, codec, chunk, payload)

    async def _exchange(self, offered: Sequence[Tensor], wanted: Mapping[int, int]) -> list[Tensor]:
        """Offer payloads, and return those that are `wanted`: an index for each of some members."""
        for _ in range(_ATTEMPTS):
            payloads = await self._attempt(offered, wanted)
            if payloads is not None:
                return payloads
        raise CollectiveFailed(f"the sites could not fetch the final model in {_ATTEMPTS} attempts")

    async def _attempt(
        self, offered: Sequence[Tensor], wanted: Mapping[int, int]
    ) -> list[Tensor] | None:
        """Do `_exchange` once; return None unless it has succeeded at all members."""
        ctx = self.ctx
        version = _FETCHING
        offered = offered or [
            torch.empty(0, dtype=torch.uint8, device="cpu")
        ]  # only a fragment has a version
        vector = await ctx.compute(torch.cat, list(offered))
        ends = accumulate(map(len, offered), initial=0)
        fragments = [[slice(*span)] for span in pairwise(ends)]

        async def fetch(peer: int, index: int) -> Tensor | None:
            if peer == ctx.worker:
                return offered[index]
            with suppress(PeerLost, TimedOut):
                weights = await self._fetcher().fetch(peer, index)
                return await ctx.compute(lambda: gathered(weights.payload).cpu())
            return None

        with in_background(serve(ctx, lambda: vector, fragments, version=lambda _: version)):
            await self.gather([0])  # so that nobody is served the payloads of the exchange before
            async with ctx.task_group() as tasks:
                fetches = [tasks.start(fetch(peer, index)) for peer, index in wanted.items()]
            results = (task.result() for task in fetches)
            payloads = [payload for payload in results if payload is not None]
            version = _DONE
            # In the vote, a member on a slow link would look as if it withheld its messages.
            for peer in sorted(set(self.members) - {ctx.worker}):
                with suppress(PeerLost, TimedOut):
                    await self._await_done(peer)
            votes = await self.gather([len(payloads) == len(wanted)])
        return payloads if all(has_all for (has_all,) in votes.values()) else None

    def _fetcher(self) -> Fetcher:
        ctx = self.ctx
        timeout_s = 2 * ctx.deadline  # a lost answer is asked for again after one deadline
        return Fetcher(ctx, lambda: ctx.refresh_members(self.round_).members.workers, timeout_s)

    async def _await_done(self, peer: int) -> None:
        ctx = self.ctx
        seen = 0
        pause_s = _FIRST_PAUSE_S
        while await self._fetcher().version(peer, 0) != _DONE:
            again_s = ctx.now() + pause_s
            while ctx.now() < again_s:
                seen = await ctx.mail(seen, pause_s)
            pause_s = min(2 * pause_s, REPEAT_S)


def _coded(codec: str, chunk: Tensor) -> EncodedVector:
    """Return a chunk with its codec. Exact values go as bytes too, as masks may be infinite."""
    return EncodedVector(chunk, chunk, None, ((len(chunk), codec),))


def _encode(codec: str, chunk: Tensor) -> Tensor:
    return _coded(codec, chunk).encode(chunk)


def _decode(codec: str, into: Tensor, payload: Tensor) -> Tensor:
    """Write the values of a peer's payload, and return them. Raises `PayloadCorrupt`."""
    return _coded(codec, into).decode(payload, into)


def _mean_payload(
    codec: str, scratch: Tensor, payloads: Sequence[Tensor], shares: Mapping[int, float]
) -> Tensor:
    mean = torch.zeros_like(scratch, dtype=torch.float64)  # so that equal values stay as they are
    for payload, share in zip(payloads, shares.values(), strict=True):
        mean.add_(_decode(codec, scratch, payload), alpha=share)
    return _encode(codec, scratch.copy_(mean))
