"""Every rank of a site reads from a sharded stream, but only rank 0 talks to the coordinator.

So rank 0 gathers the ranks' requests for examples, asks the coordinator, and broadcasts the grants.
"""

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from itertools import starmap
from typing import Any

from gossamer.cluster.process.data_claims import DataClaims
from gossamer.runtime.order.ranges import NONE, Ranges
from gossamer.runtime.order.stream_places import (
    SLOT,
    RankReport,
    ReaderRequest,
    StreamRequest,
    rest_of_slot,
)

Broadcast = Callable[[Callable[[], dict[str, Any]]], dict[str, Any]]
Gather = Callable[[Any], list[Any]]


@dataclass(eq=False)
class StreamClaims:
    """Gets stream positions for all ranks of a site from the coordinator, through rank 0.

    Implements `StreamSupply`, until the worker next rejoins. `claims` is None on the other ranks.
    """

    claims: DataClaims | None
    gather: Gather
    broadcast: Broadcast
    request: StreamRequest
    _drawn: Ranges = NONE
    _longest: int = 0  # examples in the longest shard found so far

    def exchange(self, report: RankReport, examples_left: int) -> tuple[list[Ranges], bool]:
        """Gather all ranks' reports on rank 0, and broadcast more stream positions to read.

        Returns the new positions for each of this rank's readers, and whether all ranks have a
        batch.
        """
        reply = self.broadcast(partial(self._answer, self.gather(report), examples_left))
        granted = reply["ranks"][report.rank] if reply["ranks"] else ()
        return [Ranges.of(spans) for spans in granted], reply["all_have_batches"]

    def take_drawn(self) -> Ranges:
        """Return the stream positions in all ranks' batches since the last call; on rank 0 only."""
        drawn, self._drawn = self._drawn, NONE
        return drawn

    def _answer(self, gathered: list[Any], examples_left: int) -> dict[str, Any]:
        """Build rank 0's reply to the ranks' reports, asking the coordinator for more if needed."""
        assert self.claims is not None
        # Tensor-parallel ranks read the same batches, and so give the same report.
        by_rank = {fields[0]: RankReport(*fields) for fields in gathered}
        reports = [by_rank[rank] for rank in sorted(by_rank)]
        self._drawn |= Ranges.of(span for report in reports for span in report.batch)
        ends = [end for report in reports for end in report.ends]
        self._longest = max([self._longest, *(end % SLOT for end in ends)])
        reply = {"ranks": (), "all_have_batches": all(report.batch for report in reports)}
        if not ends and not any(report.is_short for report in reports):
            return reply
        request = replace(
            self.request,
            ranks=tuple(tuple(starmap(ReaderRequest, report.wishes)) for report in reports),
            shards_left=self._longest and examples_left // self._longest,
        )
        beyond_ends = Ranges.union(map(rest_of_slot, ends))
        return reply | {"ranks": self.claims.ask_for_stream(request, beyond_ends).ranks}
