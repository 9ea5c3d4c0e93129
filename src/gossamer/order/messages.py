"""The messages between a site's account and the coordinator's ledger."""

from __future__ import annotations

from dataclasses import dataclass, replace

from gossamer.migrations.modules import former_names
from gossamer.order.division import Batching, Division
from gossamer.order.ranges import Ranges, Spans
from gossamer.order.stream_places import StreamGrant, StreamRequest


@dataclass(frozen=True)
class DataRequest:
    """A site's request for places that are due by the step `until`.

    Args:
        size: examples in one of the site's steps.
        steps: how many it wants; None: an even share, beside the sites that have yet to ask.
        steps_max: up to which `steps` may be raised, if they would last too short a time.
    """

    until: int
    size: int
    steps: int | None = None
    steps_max: int = 0


@dataclass(frozen=True)
class Grant:
    """Places for a site to train, which are due by the step `due`."""

    places: Spans = ()
    due: int = 0


@dataclass(frozen=True, kw_only=True)
class Claim:
    """A site's whole account, so that a coordinator can lose its ledger at any time.

    Args:
        division: the one that the site's state was trained with.
        batching, skipped_steps, rescales: what a run that begins again is divided for.
        round, step: of the site's last boundary. Its own share is reserved for it from there on.
        inner_steps, last_step: the steps of a round and of the run; 0 until the site has entered.
        done: the places that it knows to be trained, by any site, up to that round.
        merged: those that it knows to be merged in the round after, which a rollback undoes.
        ahead: a later round, and the places that faster sites have merged up to it. It only keeps
            them for the next coordinator, as those sites may be gone by then.
        versions: of the fragments of a learner's weights. It is only told of the merges in them.
        stops: the whole run stops, and the syncers save all merges, so it is told of all.
        held: the places that it was granted, and that are neither.
        unmerged: those of them that it has trained.
        epoch: the newest of which it was granted places.
        is_behind: its method has skipped steps in that round, so it wants no others' places.
        reading: the slots of a stream that its readers have open.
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
    stops: bool = False
    held: Spans = ()
    unmerged: Spans = ()
    epoch: int = -1
    is_behind: bool = False
    wish: DataRequest | None = None
    reading: tuple[int, ...] = ()
    stream_wish: StreamRequest | None = None

    @property
    def has_ended(self) -> bool:
        """Return whether the site has passed a boundary after its last step."""
        return 0 < self.last_step <= self.step

    def holding(self, grant: Grant) -> Claim:
        """Return the claim of a site that has received a grant."""
        if not grant.places:
            return self
        epoch = max(self.epoch, self.division.epoch_at(grant.due - 1))
        return replace(self, held=Ranges.of(self.held + grant.places).spans, epoch=epoch)

    def holding_stream(self, grant: StreamGrant | None) -> Claim:
        """Return the claim of a site that has received places of a stream."""
        if grant is None:
            return self
        return replace(
            self, held=(Ranges.of(self.held) | grant.places).spans, reading=grant.reading
        )


@dataclass(frozen=True, kw_only=True)
class Answer:
    """The ledger's answer to a claim.

    Args:
        division: the run's; None until it is decided.
        done, merged: as in `Claim`, for the claim's round.
        ahead: as in `Claim`.
        taken: the places that are done in any round, or that a site is known to hold.
        overdue: the number of places that were due by the claim's step, and that nobody has.
        step: the run's, from the examples that all asynchronous sites have trained.
        sites: those that train.
        has_all: every site that trains has sent a claim; nothing is granted before.
        is_settled: they have all completed the claim's round.
    """

    division: Division | None = None
    done: Spans = ()
    merged: Spans = ()
    ahead: tuple[int, Spans] = (0, ())
    taken: Spans = ()
    grant: Grant = Grant()
    stream_grant: StreamGrant | None = None
    overdue: int = 0
    step: int = 0
    sites: tuple[int, ...] = ()
    has_all: bool = False
    is_settled: bool = False


__getattr__ = former_names(__name__)
