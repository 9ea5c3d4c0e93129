"""A program's worker in the run's data order: at its start, its boundaries and its end."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.process.data.claims import DataClaims
from gossamer.cluster.process.data.position import Position
from gossamer.cluster.process.member import finished_workers
from gossamer.comm.context import MethodState
from gossamer.comm.tasks import in_background
from gossamer.methods.base import Method
from gossamer.notices import notify
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.membership.protocol import (
    Entry,
    View,
)
from gossamer.runtime.membership.records import Offer
from gossamer.runtime.membership.resuming import REOPENS, Reopening
from gossamer.training.replica import Replica


class DataOrder:
    """Keeps a program's data position in step with its worker's rounds.

    Args:
        method, view: return the run's method, and the coordinator's latest view.
    """

    def __init__(
        self, position: Position, method: Callable[[], Method], view: Callable[[], View]
    ) -> None:
        self.position = position
        self._method = method
        self._view = view
        self._may_go_back = True  # from the run's end, to train missing examples

    async def enter(
        self,
        replica: Replica,
        state: MethodState,
        entry: Entry,
        client: Client,
        on_wait: Callable[[], None],
    ) -> None:
        """Find the position from which a worker with this state continues."""
        connect = partial(
            DataClaims,
            client=client,
            view=self._view,
            members=lambda index: self._view().log.member_log.of_round(index).workers,
            on_wait=on_wait,
        )
        num_sites = len(self.position.data_plan.batching.sizes)
        is_own = entry.start == "checkpoint" and entry.donor is None
        # Only the default rule tells the data order whether it has merged or discarded steps.
        keeps = is_own and self._method().starts_from_syncers(num_sites)
        await self.position.enter(replica, state.rounds_completed, connect, keeps_unmerged=keeps)

    @contextmanager
    def claiming(self) -> Iterator[None]:
        """Keep the coordinator informed of this site's examples, and claim none afterwards."""
        try:
            with in_background(self.position.claims.repeat()):
                yield
        finally:
            self.position.claims.is_closed = True

    async def pass_boundary(self, ctx: WorkerContext, state: MethodState, *, leaves: bool) -> None:
        """Record a completed round in the position, before the checkpoint."""
        method = self._method()
        is_end = state.rounds_completed >= ctx.num_rounds
        # Unmerged steps count as trained if the replicas are about to be averaged, or if the site
        # has its own data, which resumes only from this checkpoint.
        is_averaged = is_end and not method.starts_from_syncers(ctx.num_workers)
        is_last = leaves or is_end
        keeps = is_averaged or (is_last and not self.position.data_plan.shares_data)
        view = self._view()
        await self.position.pass_boundary(
            ctx.replica,
            state.rounds_completed,
            is_last=is_last,
            unmerged=0 if keeps else method.unmerged_steps(state),
            reaches_all=method.reaches_all,
            all_leave={*view.running_workers()} <= {*view.leaving},
        )

    async def check_end(self, reopening_offer: Callable[[], Offer | None]) -> str | None:
        """Return the run's failure if the final model lacks any example.

        If they can still be trained, raises `OutOfSync` instead, so that the sites join again and
        reopen the last round. That is tried once.
        """
        view = self._view()
        can_join_again = view.phase == "running" and not finished_workers(view)
        can_go_back = self._may_go_back and can_join_again and reopening_offer() is not None
        if can_go_back and await self.position.lacks_examples():
            self._may_go_back = False
            notify("last_round_reopened", REOPENS)
            raise Reopening(REOPENS)
        return await self.position.check_coverage()
