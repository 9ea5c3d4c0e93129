"""Sites and the coordinator must agree on who trains which data, even if the coordinator restarts.

So each site sends its whole record of the data as a `Claim`, optionally with a `DataRequest` for
more. The coordinator's ledger replies with an `Answer`, which may contain a `Grant`.
"""

from dataclasses import dataclass, replace

from gossamer.runtime.order.division import Batching, Division
from gossamer.runtime.order.ranges import Ranges, Spans
from gossamer.runtime.order.stream_places import StreamGrant, StreamRequest


@dataclass(frozen=True)
class DataRequest:
    """A site's request for more data: positions due to be trained by the global step `until`.

    Args:
        size: examples in one of the site's steps.
        steps: how many steps' worth of data the site wants. None: an even share of the free data,
            counting the sites that have yet to ask.
        steps_max: the limit to which `steps` may be raised if a grant would be used up too quickly.
    """

    until: int
    size: int
    steps: int | None = None
    steps_max: int = 0


@dataclass(frozen=True)
class Grant:
    """Data positions assigned to a site, which are due to be trained by the global step `due`."""

    places: Spans = ()
    due: int = 0


@dataclass(frozen=True, kw_only=True)
class Claim:
    """A site's report to the coordinator of the data positions that it holds or knows as trained.

    Each report is complete, so a restarted coordinator can rebuild its ledger from the next ones.

    Args:
        division: the division of the data with which the site's state was trained.
        batching, skipped_steps, rescales: the inputs for a new division, if the run restarts.
        round, step: the completed rounds and the global step at the end of the site's last round.
            From there on, its own share of the data is reserved for it.
        inner_steps, last_step: the steps of a round and of the run; 0 until the site has joined.
        done: the positions known to be trained, by any site, up to `round`.
        merged: the positions known to be merged in the following round, which a rollback undoes.
        ahead: a later round, and the positions that faster sites have merged up to it. The site
            only stores them for a restarted coordinator, as those sites may be gone by then.
        versions: the version of each fragment (part) of a learner's weights. The site is told only
            of merges that these versions include.
        held: the positions granted to the site that are neither done nor merged.
        unmerged: the held positions that the site has already trained on.
        dropped: the positions whose steps this site's update guard has dropped.
        rejected: those of any site that were dropped for good. They are done, but not trained.
        epoch: the latest epoch of which the site was granted positions.
        speed: the share of its last round's data that the site has trained; a straggler skips some.
        wish, stream_wish: a request for more data, from a dataset or from a stream.
        reading: the slots (shards, numbered over all passes) that its stream readers have open.
    """

    division: Division
    batching: Batching
    skipped_steps: int = 0
    rescales: bool = False
    is_asynchronous: bool = False
    round: int
    step: int
    inner_steps: int = 0
    last_step: int = 0
    done: Spans
    merged: Spans = ()
    ahead: tuple[int, Spans] = (0, ())
    versions: tuple[int, ...] = ()
    held: Spans = ()
    unmerged: Spans = ()
    dropped: Spans = ()
    rejected: Spans = ()
    epoch: int = -1
    speed: float = 1.0
    wish: DataRequest | None = None
    reading: tuple[int, ...] = ()
    stream_wish: StreamRequest | None = None

    @property
    def has_ended(self) -> bool:
        """Return whether the site has completed the round that contains the run's last step."""
        return 0 < self.last_step <= self.step

    def holding(self, grant: Grant) -> Claim:
        """Return a copy of this claim with the granted data positions added to those it holds."""
        if not grant.places:
            return self
        epoch = max(self.epoch, self.division.epoch_at(grant.due - 1))
        return replace(self, held=Ranges.of(self.held + grant.places).spans, epoch=epoch)

    def holding_stream(self, grant: StreamGrant | None) -> Claim:
        """Return a copy of this claim with the granted stream positions added to those it holds."""
        if grant is None:
            return self
        return replace(
            self, held=(Ranges.of(self.held) | grant.places).spans, reading=grant.reading
        )


@dataclass(frozen=True, kw_only=True)
class Answer:
    """The coordinator's reply to a site's data `Claim`: the run's data progress, and new grants.

    Args:
        division: the run's division of the data among the sites; None until it is decided.
        done, merged: as in `Claim`, for the claim's round.
        ahead: as in `Claim`.
        dropped, rejected: as in `Claim`, of all sites.
        taken: the positions that were trained in any round, or that a site is known to hold.
        overdue: the number of positions due by the claim's step that no site holds or has trained.
        step: the global step, derived from the examples that all asynchronous sites have trained.
        sites: the sites that are training.
        has_all: every training site has sent a claim; nothing is granted before that.
        is_settled: all of those sites have completed the claim's round.
        has_stragglers: some site has skipped data in its last round.
    """

    division: Division | None = None
    done: Spans = ()
    merged: Spans = ()
    ahead: tuple[int, Spans] = (0, ())
    dropped: Spans = ()
    rejected: Spans = ()
    taken: Spans = ()
    grant: Grant = Grant()
    stream_grant: StreamGrant | None = None
    overdue: int = 0
    step: int = 0
    sites: tuple[int, ...] = ()
    has_all: bool = False
    is_settled: bool = False
    has_stragglers: bool = False
