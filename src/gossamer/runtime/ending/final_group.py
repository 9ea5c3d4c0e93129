"""The members that end a run together, and their exchanges of numbers and payloads."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

import torch
from torch import Tensor

from gossamer.comm.all_reduce.segments import TABLE
from gossamer.comm.collectives import all_reduce_until_complete
from gossamer.comm.context import Round
from gossamer.comm.tasks import in_background
from gossamer.decoupled.letters import LetterContext
from gossamer.errors import CollectiveFailed, PeerLost, TimedOut
from gossamer.runtime.transfer.fetch import REPEAT_S, Fetcher, serve_payloads
from gossamer.training.sharding import gathered

_ATTEMPTS = 5
_FIRST_PAUSE_S = 0.01
_FETCHING = 0  # this and the next are served as versions, and tell how far a member is
_DONE = 1


class MemberLost(Exception):
    """Raised at all members if one has left, as the sources may have to be chosen again."""


class Place(NamedTuple):
    """A payload's place in an exchange: the member that offers it, and its number there."""

    member: int
    number: int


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

    async def exchange(
        self,
        offered: Mapping[int, Tensor],
        wanted: Sequence[Place],
        *,
        meanwhile: Sequence[Callable[[], None]],
    ) -> dict[Place, Tensor]:
        """Offer payloads by number, and return the `wanted` ones when all members have theirs.

        Args:
            meanwhile: arithmetic to do while the payloads travel.
        """
        worker = self.ctx.worker
        fetched = {place: offered[place.number] for place in wanted if place.member == worker}
        for _ in range(_ATTEMPTS):
            missing = [place for place in wanted if place not in fetched]
            if await self._attempt(offered, missing, meanwhile, into=fetched):
                return fetched
            meanwhile = ()
        raise CollectiveFailed(f"the sites could not fetch the final model in {_ATTEMPTS} attempts")

    async def _attempt(
        self,
        offered: Mapping[int, Tensor],
        missing: Sequence[Place],
        meanwhile: Sequence[Callable[[], None]],
        *,
        into: dict[Place, Tensor],
    ) -> bool:
        """Do `exchange` once; return whether it has succeeded at all members."""
        ctx = self.ctx
        version = _FETCHING

        async def fetch(place: Place) -> None:
            with suppress(PeerLost, TimedOut):
                weights = await self._fetcher().fetch(place.member, place.number)
                into[place] = await ctx.compute(lambda: gathered(weights.payload).cpu())

        with in_background(serve_payloads(ctx, offered, lambda: version)):
            await self.gather([0])  # so that nobody is served the payloads of the exchange before
            async with ctx.task_group() as tasks:
                for place in missing:
                    tasks.start(fetch(place))
                for work in meanwhile:
                    await ctx.compute(work)
            version = _DONE
            # In the vote, a member on a slow link would look as if it withheld its messages.
            async with ctx.task_group() as tasks:
                for peer in sorted(set(self.members) - {ctx.worker}):
                    tasks.start(self._await_done(peer))
            votes = await self.gather([all(place in into for place in missing)])
        return all(has_all for (has_all,) in votes.values())

    def _fetcher(self) -> Fetcher:
        ctx = self.ctx
        timeout_s = 2 * ctx.deadline  # a lost answer is asked for again after one deadline
        return Fetcher(ctx, lambda: ctx.refresh_members(self.round_).members.workers, timeout_s)

    async def _await_done(self, peer: int) -> None:
        ctx = self.ctx
        seen = 0
        pause_s = _FIRST_PAUSE_S
        with suppress(PeerLost, TimedOut):
            while await self._fetcher().version(peer, 0) != _DONE:
                again_s = ctx.now() + pause_s
                while ctx.now() < again_s:
                    seen = await ctx.mail(seen, pause_s)
                pause_s = min(2 * pause_s, REPEAT_S)
