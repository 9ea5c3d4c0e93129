"""The setting `merge_every` of the gossip methods, with which their presets fit slow links."""

from abc import abstractmethod
from typing import Annotated, ClassVar, Literal

from pydantic import Field

from gossamer.comm.context import Context
from gossamer.comm.slow_links.link_fit import LinkFit
from gossamer.comm.slow_links.slice_average import SliceState
from gossamer.comm.slow_links.slice_sizes import Exchanges
from gossamer.core.settings import Scope
from gossamer.decoupled.merging.outer_step import IntervalRule
from gossamer.methods.auto_outer import OuterMethod


class FittedGossip(OuterMethod):
    """A method whose exchanges can give way to those of `gossamer.comm.slow_links.link_fit`."""

    since_later: ClassVar[tuple[str, ...]] = (*OuterMethod.since_later, "merge_every")

    merge_every: Annotated[Literal["round", "auto"], Scope.CHANGEABLE] = Field(
        "round",
        description='"round": the method\'s exchanges in every round; "auto": if the first rounds '
        "find the links too slow for them, all workers instead average as large a slice of the "
        "model as fits into a round's training, with a codec and an outer step that suit it",
    )

    @abstractmethod
    def sent_vectors(self, num_members: int) -> float:
        """Return about how many vectors [P] a worker sends in one of the method's own rounds."""

    def _blocking_vectors(self, num_members: int) -> float:
        return self.sent_vectors(num_members)

    def own_exchanges(self, num_members: int) -> Exchanges:
        """Return what decides whether the method's own rounds suit the links."""
        return Exchanges(self.sent_vectors(num_members), self._blocking_vectors(num_members))

    def _link_fit(self, ctx: Context, state: SliceState) -> LinkFit:
        def rule() -> IntervalRule:
            run_steps = ctx.num_rounds * self.inner_steps
            return IntervalRule.of_run(
                ctx.num_workers, run_steps, share_of_long_run=0, is_divided=self.scales_steps
            )

        exchanges = self.own_exchanges if self.merge_every == "auto" else None
        return LinkFit(ctx, state, self.inner_steps, exchanges, rule=rule)
