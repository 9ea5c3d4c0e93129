"""The exchange by which all ranks of a site get places of a stream, through rank 0."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from functools import partial
from itertools import starmap
from typing import Any

from gossamer.cluster.process.data_claims import DataClaims
from gossamer.order.ranges import NONE, Ranges
from gossamer.order.stream_places import (
    SLOT,
    RankReport,
    ReaderRequest,
    StreamRequest,
    rest_of_slot,
)

Broadcast = Callable[[Callable[[], dict[str, Any]]], dict[str, Any]]
Gather = Callable[[Any], list[Any]]


class StreamClaims:
    """The `StreamSupply` of one entry into the run. Only rank 0 has `claims`."""

    def __init__(
        self,
        claims: DataClaims | None,
        gather: Gather,
        broadcast: Broadcast,
        request: StreamRequest,
    ) -> None:
        self._claims, self._gather, self._broadcast, self._request = (
            claims,
            gather,
            broadcast,
            request,
        )
        self._drawn = NONE
        self._longest = 0  # examples of a shard

    def exchange(self, report: RankReport, examples_left: int) -> tuple[list[Ranges], bool]:
        """See `StreamSupply.exchange`."""
        told = self._broadcast(partial(self._answer, self._gather(report), examples_left))
        granted = told["ranks"][report.rank] if told["ranks"] else ()
        return [Ranges.of(spans) for spans in granted], told["all_have_batches"]

    def take_drawn(self) -> Ranges:
        """See `StreamSupply.take_drawn`."""
        drawn, self._drawn = self._drawn, NONE
        return drawn

    def _answer(self, gathered: list[Any], examples_left: int) -> dict[str, Any]:
        assert self._claims is not None
        # Tensor-parallel ranks read the same batches, and so give the same report.
        by_rank = {fields[0]: RankReport(*fields) for fields in gathered}
        reports = [by_rank[rank] for rank in sorted(by_rank)]
        self._drawn |= Ranges.of(span for report in reports for span in report.batch)
        ends = [end for report in reports for end in report.ends]
        self._longest = max([self._longest, *(end % SLOT for end in ends)])
        told = {"ranks": (), "all_have_batches": all(report.batch for report in reports)}
        if not ends and not any(report.is_short for report in reports):
            return told
        request = replace(
            self._request,
            ranks=tuple(tuple(starmap(ReaderRequest, report.wishes)) for report in reports),
            shards_left=self._longest and examples_left // self._longest,
        )
        beyond_ends = Ranges.union(map(rest_of_slot, ends))
        return told | {"ranks": self._claims.ask_for_stream(request, beyond_ends).ranks}
