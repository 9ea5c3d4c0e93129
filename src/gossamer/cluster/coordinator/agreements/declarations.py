"""The agreement on what a run's programs train: each site's batch, and one length.

A site repeats its `Declaration` until all have come as far, or `min_workers` are enough. The
agreement holds while any worker takes part: a site that comes later gets it at once. Once all
have left, the next declarations replace it, so an edited program can continue a stopped run.

Copies of one dataset, with another split or order, are told from data that each site has alone.
Sites whose data differ send *marks* of randomly drawn examples (`program.loaders.comparison`). If
each of two sites draws n of N examples, and they have all in common, about n² / N marks are equal.
"""

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from itertools import combinations
from typing import Any, NamedTuple

from gossamer.cluster.settings import CoordinatorSettings
from gossamer.errors import ConfigError
from gossamer.runtime.membership.fingerprints import count_apart, count_coarse_apart
from gossamer.runtime.membership.lineage import is_abandoned, last_generation
from gossamer.runtime.membership.protocol import (
    MARK_DIGITS,
    SAMPLED,
    Agreement,
    DataMarks,
    DataSample,
    Declaration,
    Length,
    Reached,
    SiteData,
    Stage,
)
from gossamer.runtime.membership.records import workers_of
from gossamer.runtime.membership.spec import STOPPING, UNDECIDED, EventRefused, rounds_for
from gossamer.runtime.membership.state_machine import RETURN_S, Membership

_SHARE_OF_COPIES = 1 / 3  # two random splits have as much in common as each keeps for training
_MATCHES_LEAST = 16  # that equal datasets must be expected to have, for a measurement by samples
_DEVIATIONS = 3  # of the matches by chance, that the share of copies must exceed
_DISTINCT_LEAST = 0.25  # of the examples; fewer are told apart if only their labels have marks
FRESH_S = 10.0  # a site that has not repeated its declaration for so long may have ended


class Drawn(NamedTuple):
    """The counts of the marks in a sample from a dataset of `size` examples."""

    counts: Counter[str]
    size: int

    @classmethod
    def of(cls, marks: DataMarks, partner: str) -> Drawn:
        """Return the marks for a partner. A stream counts as if it ended with them."""
        text = marks.by_partner[partner]
        counts = Counter(text[at : at + MARK_DIGITS] for at in range(0, len(text), MARK_DIGITS))
        return cls(counts, max(marks.size or 0, counts.total(), 1))

    @property
    def share(self) -> float:
        """The share of the dataset that was drawn."""
        return self.counts.total() / self.size

    def drawn(self, times: int) -> set[str]:
        """Return the marks that were drawn just so often."""
        return {mark for mark, count in self.counts.items() if count == times}


def common_share(ours: Drawn, theirs: Drawn) -> float | None:
    """Return about what share of the larger dataset the other has too; None if that is unknown."""
    pair = ours, theirs
    if all(len(own.drawn(1)) <= _DISTINCT_LEAST * own.counts.total() for own in pair):
        common = ours.counts.keys() & theirs.counts.keys()
        return 0.0 if 2 * len(common) < max(len(own.counts) for own in pair) else None
    expected = ours.share * theirs.share * max(ours.size, theirs.size)
    # Frequent examples, such as "Thanks!", meet between two samples as readily as within one.
    within = len(ours.drawn(2) - theirs.counts.keys()) * len(theirs.drawn(2) - ours.counts.keys())
    by_chance = 2 * math.sqrt(within)
    least = max(_MATCHES_LEAST, _DEVIATIONS * math.sqrt(2 * by_chance) / _SHARE_OF_COPIES)
    if ours.share * theirs.share < 1 and expected < least:
        return None
    return (len(ours.drawn(1) & theirs.drawn(1)) - by_chance) / expected


def check_overlap(sites: Sequence[Declaration]) -> None:
    """Raise `EventRefused` if two sites' data are copies that would give a wrong result."""
    for one, other in combinations(sites, 2):
        if found := _sign_of_copies(one, other):
            text = (
                f"the training data of workers {one.worker} and {other.worker} differ, but "
                f"{found}. Copies of one dataset would be trained once at each site, and on each "
                f"other's test rows: sort lists of files and sets, and give each shuffle and split "
                f"one seed at all sites. If each site has data of its own, add "
                f"`--set train.data_weights=size`, or give the callback `shard=False`"
            )
            raise EventRefused("length", text, permanent=True)


def _sign_of_copies(one: Declaration, other: Declaration) -> str | None:
    if one.marks is None or other.marks is None:
        return None
    if other.key not in one.marks.by_partner or one.key not in other.marks.by_partner:
        return None
    ours = Drawn.of(one.marks, other.key)
    theirs = Drawn.of(other.marks, one.key)
    is_reordered = ours == theirs and ours.share == 1
    if is_reordered and not (one.marks.counts_epochs or other.marks.counts_epochs):
        return None  # no site trains on what another holds out, and steps count as they should
    share = common_share(ours, theirs)
    if share is None:
        is_alike = one.marks.size is not None and one.marks.size == other.marks.size
        return "have the same size, and their overlap cannot be measured" if is_alike else None
    if share < _SHARE_OF_COPIES:
        return None
    return f"have about {min(share, 1):.0%} of their examples in common"


class Declarations:
    """The sites' declarations, and their agreement.

    Args:
        stored: the result of `dump`, or empty.
        now: returns the time in seconds.

    Attributes:
        reached: the newest boundary that a site has told of, for sites with new disks.
        absent: the planned sites that were waited for in vain.
    """

    def __init__(self, stored: Mapping[str, Any], now: Callable[[], float]) -> None:
        agreed = stored.get("agreed")
        reached = stored.get("reached")
        self.agreed = Agreement.model_validate(agreed, strict=False) if agreed else None
        self.reached = Reached.model_validate(reached, strict=False) if reached else None
        first = stored.get("first")  # the declaration with whose sample all others are compared
        self._first = Declaration.model_validate(first, strict=False) if first else None
        self.absent: set[int] = set()
        self._now = now
        self._heard: dict[int, tuple[float, Declaration]] = {}
        self._answers: dict[int, Agreement] = {}  # for the sites that have agreed, until they join
        self._since_s: float | None = None  # of the present wait
        self._note = ""

    def dump(self) -> dict[str, Any]:
        """Return what the store keeps, as JSON."""
        kept = {"agreed": self.agreed, "reached": self.reached, "first": self._first}
        elsewhere = {"program", "former_program", "num_values", "key", "marks"}
        return {n: own.model_dump(mode="json", exclude=elsewhere) for n, own in kept.items() if own}

    @property
    def present(self) -> dict[int, Declaration]:
        """The declarations of the sites that are about to join."""
        oldest_s = self._now() - FRESH_S
        return {site: own for site, (at_s, own) in self._heard.items() if at_s > oldest_s}

    @property
    def note(self) -> str:
        """The reason for which sites wait here; empty if none does."""
        return self._note if self.present else ""

    def forget(self, worker: int) -> None:
        """Drop a site's declaration, as it has joined, or a new process has its index."""
        self._heard.pop(worker, None)
        self._answers.pop(worker, None)

    def answer(
        self, own: Declaration, membership: Membership, settings: CoordinatorSettings
    ) -> Agreement:
        """Return the agreement as far as the site has asked. Raises `EventRefused`."""
        if own.stage == Stage.PROGRAM:
            return Agreement()
        if membership.is_stopping:
            raise EventRefused(STOPPING, "the run was stopped", permanent=True)
        # The others may have joined, and even ended, before this site asks again.
        if own.worker in self._answers and self.present.get(own.worker) == own:
            self._heard[own.worker] = self._now(), own
            return self._answers[own.worker]
        self._answers.pop(own.worker, None)
        members = [r.worker for r in workers_of(membership.seats) if r.alive and not r.settling]
        if members and self.agreed is not None:
            self.absent = set()
            self._check_fits(own, self.agreed, members[0], settings)
            sites = self.agreed.sites or _sites({own.worker: own}, settings)
            return self.agreed.model_copy(update={"sites": sites})
        for site, other in self.present.items():
            if site != own.worker:
                _check_same(own, other, has_rounds=settings.has_given_rounds)
        if not self.present:
            self._since_s = None
        self._heard[own.worker] = self._now(), own
        self.absent.discard(own.worker)
        ready = {site: other for site, other in self.present.items() if other.stage >= own.stage}
        if not members or membership.phase == "gathering":
            self._wait_for_sites({*ready, *members}, membership)
        agreement = Agreement(sites=_sites(ready, settings, self.agreed))
        first = ready[min(ready)]
        if own.stage == Stage.DATASET and len(ready) > 1:
            is_one = not any(difference(first.sample, other.sample) for other in ready.values())
            found = {"has_one_dataset": is_one, "partners": _partners(own, ready)}
            return agreement.model_copy(update=found)
        if own.stage == Stage.OVERLAP:
            check_overlap(list(ready.values()))
        if own.stage < Stage.START:
            return agreement
        if length := _common_length([other.length for other in ready.values()]):
            agreement = agreement.model_copy(update={"length": length})
            rounds = self._rounds(agreement, membership, settings)
            agreement = agreement.model_copy(update={"rounds": rounds})
        self._answers = dict.fromkeys(ready, agreement)
        self._first = first.model_copy(update={"saved": ()}) if first.sample else None
        return agreement

    def data_warning(self, site: Declaration) -> str | None:
        """Return a warning if a site that starts reads other data than the run began with."""
        first = self._first if site.stage == Stage.START else None
        if first is None:
            return None
        found = difference(site.sample, first.sample)
        if not found:
            return None
        return (
            f"the data of worker {site.worker} differs from what worker {first.worker} began with, "
            f"so dividing it would skip some examples and repeat others: {found}. If each site has "
            f"data of its own, pass `shard=False`"
        )

    def resumed_from(self, membership: Membership) -> Reached | None:
        """Return the boundary at which the run is going to continue; None for a new run."""
        saved = [reached for own in self.present.values() for reached in own.saved]
        valid = [
            own
            for own in saved or filter(None, [self.reached])
            if not is_abandoned(membership.rollbacks, own.generation, own.round)
        ]
        return max(valid, key=lambda own: (own.generation, own.round), default=None)

    def _rounds(self, new: Agreement, membership: Membership, settings: CoordinatorSettings) -> int:
        assert new.length is not None
        is_same = self.agreed == new.model_copy(update={"rounds": settings.rounds})
        if is_same and membership.generation >= last_generation(membership.rollbacks):
            return settings.rounds or 0
        is_by_tokens = settings.configuration.get("train", {}).get("tokens")
        try:
            return rounds_for(new.length, None if is_by_tokens else self.resumed_from(membership))
        except ConfigError as error:
            if settings.has_given_rounds:
                return 0
            raise EventRefused("length", str(error), permanent=True) from None

    def _wait_for_sites(self, here: set[int], membership: Membership) -> None:
        """Raise a temporary `EventRefused` until the run could begin with these sites."""
        founding = membership.plan.founding
        awaited = {record.worker for record in workers_of(membership.awaited)}
        missing = awaited - here
        if self._since_s is None:
            self._since_s = self._now()
        timeout_s = max(founding.start_timeout, RETURN_S if membership.base else 0.0)
        is_due = missing <= self.absent or self._now() >= self._since_s + timeout_s
        least = founding.min_workers
        if len(here) >= len(awaited):  # newcomers stand in, but the shards are the planned sites'
            least = len(here)
        has_enough = least is not None and len(here) >= least
        if not missing or (is_due and has_enough):
            self.absent = set(range(membership.plan.num_workers)) - here
            self._since_s = None
            self._note = ""
            return
        names = ", ".join(map(str, sorted(missing)[:8]))
        if len(missing) > 8:
            names += " and more"
        limit = "to begin with fewer, set cluster.min_workers"
        if least:
            limit = f"after {timeout_s:g} s the run begins with {least} or more"
        self._note = (
            f"{len(here)} of {len(here | missing)} workers are ready to train; waiting for "
            f"worker {names} ({limit})"
        )
        raise EventRefused(UNDECIDED, self._note, permanent=False)

    @staticmethod
    def _check_fits(
        own: Declaration, agreed: Agreement, member: int, settings: CoordinatorSettings
    ) -> None:
        data = None
        if agreed.sites:
            data = agreed.sites[member % len(agreed.sites)]
        running = Declaration(worker=member, stage=Stage.START, data=data, length=agreed.length)
        _check_same(own, running, has_rounds=settings.has_given_rounds)


def difference(ours: DataSample | None, theirs: DataSample | None) -> str | None:
    """Return how two samples differ, with the likely cause and the mend; None if they do not."""
    if ours is None or theirs is None:
        return None
    if ours.order != theirs.order:
        return (
            "its sampler gives another order. Build it with the same seed and arguments everywhere"
        )
    count_of = count_coarse_apart if ours.is_coarse else count_apart
    for path in sorted(ours.parts.keys() & theirs.parts.keys()):
        places = min(len(ours.parts[path]), len(theirs.parts[path]))
        count = count_of(ours.parts[path], theirs.parts[path])
        if count > places // SAMPLED:  # a rare augmentation may hit one item in both readings
            return (
                f"item{path} is another at {count} of {places} compared places. Sort lists of "
                f"files and sets, and give each shuffle and split one seed at all sites (an "
                f"unseeded split also trains on other sites' test rows)"
            )
    return None


def _partners(own: Declaration, ready: Mapping[int, Declaration]) -> tuple[str, ...]:
    """Return the keys of a site's two neighbours by index, if their data differ from its own."""
    ring = sorted(ready)
    place = ring.index(own.worker)
    neighbours = (ready[ring[(place + step) % len(ring)]] for step in (-1, 1))
    keys = {other.key for other in neighbours if other.key and difference(own.sample, other.sample)}
    return tuple(sorted(keys))


def _common_length(lengths: list[Length | None]) -> Length | None:
    """Return the sites' length, as the one that divides its batch least has it; None without."""
    given = [length for length in lengths if length is not None]
    if len(given) < len(lengths) or not all(map(given[0].differs_only_in_divisor, given)):
        return None
    return min(given, key=lambda length: length.batch_divisor)


def _check_same(own: Declaration, other: Declaration, *, has_rounds: bool) -> None:
    """Raise `EventRefused` if two sites have different datasets or lengths."""
    ours = own.data
    theirs = other.data
    if ours and theirs and ours.is_shared != theirs.is_shared:
        text = (
            f"run.prepare: worker {own.worker} has shard={ours.is_shared}, and worker "
            f"{other.worker} has shard={theirs.is_shared}; give all sites the same"
        )
    elif ours and theirs and ours.is_shared and ours.examples != theirs.examples:
        text = (
            f"run.prepare: worker {own.worker} has {ours.examples or 'a stream of'} examples, and "
            f"worker {other.worker} has {theirs.examples or 'a stream'}; give all sites the whole "
            f"dataset, or pass `shard=False` if each has its own"
        )
        if ours.ranks != theirs.ranks:
            text += (
                f". They have {ours.ranks} and {theirs.ranks} ranks: a program that divides its "
                f"data over the ranks needs equally many at all sites, or a DistributedSampler"
            )
    elif own.length and other.length and str(own.length) != str(other.length):
        if has_rounds and own.yields_to_rounds:
            return
        text = (
            f"worker {own.worker} asks for {own.length}, and worker {other.worker} for "
            f"{other.length}; give all sites the same length (to change it, stop the run first)"
        )
    else:
        return
    raise EventRefused("length", text, permanent=True)


def _sites(
    ready: Mapping[int, Declaration],
    settings: CoordinatorSettings,
    earlier: Agreement | None = None,
) -> tuple[SiteData, ...]:
    """Return each planned site's data.

    An absent site stays as it was, so that the run keeps its length. In a new or edited program it
    is like the first site, by train.batch_sizes.
    """
    known = {site: own.data for site, own in ready.items() if own.data is not None}
    if not known:
        return ()
    first = min(known)
    if earlier is not None and len(earlier.sites) == settings.workers:
        own = known[first]
        old = earlier.sites[first % settings.workers]
        ignored = {"ranks", "processes"}
        if ready[first].stage == Stage.BATCH:  # these are not known yet
            ignored |= {"accumulate", "program_step"}
        if not own.is_shared:
            ignored.add("examples")
        if own.model_dump(exclude=ignored) == old.model_dump(exclude=ignored):
            return tuple(known.get(site, data) for site, data in enumerate(earlier.sites))
    given_sizes = settings.configuration.get("train", {}).get("batch_sizes")
    sizes = given_sizes or [1] * settings.workers
    first_size = sizes[first % len(sizes)]
    return tuple(
        known.get(site) or _scaled(known[first], size / first_size)
        for site, size in enumerate(sizes)
    )


def _scaled(data: SiteData, scale: float) -> SiteData:
    """Return the data of a site whose batches are `scale` times as large."""
    batch = max(1, round(scale * data.batch))
    program_step = data.program_step and round(data.program_step * batch / data.batch)
    return data.model_copy(update={"batch": batch, "program_step": program_step})
