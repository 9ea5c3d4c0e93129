"""All sites must agree on who trains which examples and when, without communicating.

A `Division` splits the positions of each epoch into one shard per planned site, and gives each
position the global step by which it is due to be trained. It is computed from the dataset's size
and the sites' batch sizes (`Batching`).

Sites that join beyond the planned number have no shard, so each round's data is split again. A
site's *share* of a round is computed from the division and the round's members, so shares need no
coordinator and are in no checkpoint. A planned site keeps the beginning of its shard, which its
loader may have prefetched. The ends of the shards, and the shards of absent sites, are
redistributed.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from itertools import groupby, pairwise

from gossamer.runtime.order.ranges import NONE, Ranges, Spans


@dataclass(frozen=True)
class Batching:
    """The dataset's size and each site's batch size, as the training programs declared them.

    Args:
        sizes: examples in one step of each planned site, over all its ranks and accumulated
            batches.
        least: the fewest examples in a step that leave no batch of any rank empty.
        drops_last: an epoch leaves out the examples that do not fill a step of all sites.
        is_interleaved: each step's consecutive examples are split among the sites, so all sites
            move through the data in order. Otherwise each site has one contiguous shard per epoch.
        readers: a site's numbers of ranks and loader processes, if a stream's order depends on
            them.
    """

    examples: int
    sizes: tuple[int, ...]
    least: int = 1
    drops_last: bool = False
    is_interleaved: bool = False
    readers: tuple[int, ...] = ()

    def __post_init__(self) -> None:
        if min(self.examples, self.least, len(self.sizes), *self.sizes) < 1 or not self.epoch_steps:
            raise ValueError(f"{self} has no step")

    def size_of(self, site: int) -> int:
        """Return a site's examples per step; added sites cycle through the planned sites' sizes."""
        return self.sizes[site % len(self.sizes)]

    def steps_for(self, examples: int) -> int:
        """Return the number of steps that all sites together need for this many examples."""
        steps, rest = divmod(examples, sum(self.sizes))
        return steps + (rest > 0 and not self.drops_last)

    @cached_property
    def epoch_steps(self) -> int:
        """The number of steps in a whole epoch."""
        return self.steps_for(self.examples)


@dataclass(frozen=True)
class Division:
    """The assignment of each epoch's data positions to sites and global steps, from `first_step`.

    Args:
        stride, block: the number of sites, and the first site's examples per step, when the run
            began. They fix how an unshuffled dataset is interleaved (`permutation.strided`).
        rest: the positions up to the end of `first_epoch` that were untrained at `first_step`.
        skipped_steps: the number of steps whose data rollbacks had skipped by `first_step`.
        version: of the rules by which loaders map positions to examples.
    """

    batching: Batching
    stride: int
    rest: Spans
    first_step: int = 0
    first_epoch: int = 0
    skipped_steps: int = 0
    block: int = 1
    version: int = 1

    @classmethod
    def of(cls, batching: Batching) -> Division:
        """Return the division of the data among the sites for a new run, starting at step 0."""
        sizes = batching.sizes
        return cls(batching, len(sizes), ((0, batching.examples),), block=sizes[0])

    def end_of(self, epoch: int) -> int:
        """Return the global step at which an epoch is over."""
        if epoch < self.first_epoch:
            return self.first_step
        return self._first_end + (epoch - self.first_epoch) * self.batching.epoch_steps

    @cached_property
    def _first_end(self) -> int:
        return self.first_step + self.batching.steps_for(len(Ranges(self.rest)))

    def epoch_at(self, step: int) -> int:
        """Return the epoch that a global step belongs to."""
        beyond = step - self.end_of(self.first_epoch)
        return self.first_epoch + max(0, 1 + beyond // self.batching.epoch_steps)

    def step_after(self, count: int) -> int:
        """Return the global step that corresponds to `count` trained examples, over all sites."""
        epoch = max(self.first_epoch, count // self.batching.examples)
        before = (epoch + 1) * self.batching.examples - len(self._places(epoch))
        return self.end_of(epoch - 1) + max(0, count - before) // sum(self.batching.sizes)

    def by_epoch(self, places: Ranges) -> Iterator[tuple[int, Ranges]]:
        """Split the data positions `places` by epoch, and yield (epoch, its positions)."""
        examples = self.batching.examples

        def cut() -> Iterator[tuple[int, int, int]]:
            for start, stop in places.spans:
                for epoch in range(start // examples, (stop - 1) // examples + 1):
                    first, end = epoch * examples, (epoch + 1) * examples
                    yield max(epoch, self.first_epoch), max(start, first), min(stop, end)

        for epoch, spans in groupby(cut(), key=lambda span: span[0]):
            yield epoch, Ranges.of(span[1:] for span in spans)

    def dropped(self, epoch: int) -> Ranges:
        """Return the data positions that `drops_last` leaves out of an epoch."""
        if not self.batching.drops_last:
            return NONE
        places = self._places(epoch)
        used = self.batching.steps_for(len(places)) * sum(self.batching.sizes)
        return places.part(used, len(places))

    def shard(self, site: int, start: int, stop: int) -> Ranges:
        """Return the data positions assigned to a site for global steps `range(start, stop)`."""
        epochs = range(self.epoch_at(start), self.epoch_at(stop - 1) + 1)
        return Ranges.union(self._shard_in(epoch, site, start, stop) for epoch in epochs)

    @lru_cache(256)  # noqa: B019 (the ledger searches the same steps for each grant)
    def due_by(self, step: int) -> Ranges:
        """Return the data positions that all sites together should have trained before `step`."""
        epoch = self.epoch_at(max(self.first_step, step - 1))
        earlier = Ranges.between(0, (epoch + 1) * self.batching.examples) - self._places(epoch)
        sites = range(len(self.batching.sizes))
        if self.batching.is_interleaved:
            return earlier | self._places(epoch).part(0, sum(self._passed(epoch, step)))
        return Ranges.union([earlier, *(self._shard_in(epoch, site, 0, step) for site in sites)])

    def again(self, batching: Batching, done: Ranges, step: int, *, rescales: bool) -> Division:
        """Return a new division of the data that is not `done`, for changed sites or batch sizes.

        Args:
            step: the current global step, at which the new division starts.
            rescales: replace `step` with the step that the run would have reached with these batch
                sizes from the start, as the program derives its schedule from `len(loader)`.
        """
        newest = max(0, done.spans[-1][1] - 1) if done.spans else 0
        epoch = newest // batching.examples
        rest = Ranges.between(0, (epoch + 1) * batching.examples) - done
        if rescales:
            step = max(0, (epoch + 1) * batching.epoch_steps - batching.steps_for(len(rest)))
        return replace(self, batching=batching, rest=rest.spans, first_step=step, first_epoch=epoch)

    def _places(self, epoch: int) -> Ranges:
        """Return the data positions that this division distributes in an epoch."""
        if epoch <= self.first_epoch:
            return Ranges(self.rest) if epoch == self.first_epoch else NONE
        return Ranges.between(epoch * self.batching.examples, (epoch + 1) * self.batching.examples)

    def _shard_in(self, epoch: int, site: int, start: int, stop: int) -> Ranges:
        places, end = self._places(epoch), self.end_of(epoch)
        if not self.batching.is_interleaved:
            first = sum(self._passed(epoch, end)[:site])
            return places.part(*(first + self._passed(epoch, at)[site] for at in (start, stop)))
        steps = range(max(start, self.end_of(epoch - 1)), min(stop, end) + 1)
        return Ranges.union(
            places.part(*(sum(after[:turn] + before[turn:]) for turn in (site, site + 1)))
            for before, after in pairwise(self._passed(epoch, step) for step in steps)
        )

    @lru_cache(256)  # noqa: B019 (each site's shard needs the same ones)
    def _passed(self, epoch: int, step: int) -> tuple[int, ...]:
        """Return, for each site, how many examples of an epoch it trains on before `step`."""
        count, sizes = len(self._places(epoch)), self.batching.sizes
        steps, total = self.batching.steps_for(count), sum(sizes)
        count = min(count, steps * total)
        lengths = [count * size // total for size in sizes]
        spare = count - sum(lengths)  # one more for each of the first sites
        number = min(steps, max(0, step - self.end_of(epoch - 1)))

        def passed(site: int) -> int:
            # Reserve `least` examples for each remaining step, if the shard is long enough.
            length = lengths[site] + (site < spare)
            reserved = (steps - number) * min(self.batching.least, length // max(1, steps))
            return min(number * sizes[site], length - reserved)

        return tuple(map(passed, range(len(sizes))))


def sharers(batching: Batching, members: Sequence[int]) -> tuple[int, ...]:
    """Return the sites among which a round's data must be split again; empty if it need not be.

    These are all `members`, if any of them joined beyond the planned sites and so has no shard.
    """
    return tuple(sorted(members)) if max(members, default=0) >= len(batching.sizes) else ()


def share(division: Division, site: int, among: tuple[int, ...], start: int, stop: int) -> Ranges:
    """Return the data positions that a site trains on in the global steps `range(start, stop)`.

    The data is split among the sites `among` (see `sharers`). If that is empty, the site gets its
    planned shard.
    """
    if not among:
        return division.shard(site, start, stop) if site < len(division.batching.sizes) else NONE
    places = NONE
    while start < stop:
        end = min(stop, division.end_of(division.epoch_at(start)))
        places |= _shares_by_site(division, among, start, end).get(site, NONE)
        start = end
    return places


@lru_cache(32)  # the ledger needs the same ones for each site and claim
def _shares_by_site(
    division: Division, among: tuple[int, ...], start: int, stop: int
) -> Mapping[int, Ranges]:
    """Split the data of steps `range(start, stop)` of one epoch among the sites `among`."""
    batching = division.batching
    shards = {site: division.shard(site, start, stop) for site in range(len(batching.sizes))}
    whole = Ranges.union(shards.values())
    counts = dict(zip(among, _counts(len(whole), [*map(batching.size_of, among)]), strict=True))
    shares = {site: shards.get(site, NONE).part(0, count) for site, count in counts.items()}
    rest, first = whole - Ranges.union(shares.values()), 0
    for site, count in counts.items():
        end = first + count - len(shares[site])
        shares[site] |= rest.part(first, end)
        first = end
    return shares


def _counts(examples: int, sizes: Sequence[int]) -> list[int]:
    """Split a number of examples among sites with these batch sizes, and return each site's count.

    The counts are whole batches as far as possible, unless there are too few examples for one batch
    at each site.
    """
    steps = examples // sum(sizes)
    counts = [steps * size or examples * size // sum(sizes) for size in sizes]
    left = examples - sum(counts)
    for index, size in enumerate(sizes):
        more = min(left, size if steps else 1)
        counts[index] += more
        left -= more
    return counts
