"""The members of each round.

A change applies from a later round on, never to one that has started, so that all workers of a
round see the same members. Reports reach the coordinator late, so a change takes effect only `lead`
rounds (two in a run) after the newest reported one.

The version of the member list (its *epoch*) is part of every message tag, so workers with different
lists never mix wrong values.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from gossamer.comm.traffic import STATE_KINDS, Members, Tag

EPOCH_BITS = 16  # the low bits of a tag's epoch count the members that have left the round


class MemberLog:
    """The members by round. Those of a round are fixed when the first worker starts it.

    Args:
        workers: members from round 0 on.
        lead: rounds from the newest one known to have started to the first that a change applies
            to.
    """

    def __init__(self, workers: tuple[int, ...], *, lead: int = 1) -> None:
        self._versions: list[tuple[int, Members]] = [(0, Members(0, workers))]
        self.lead = lead
        self.newest_started = -1
        self._gone: set[int] = set()  # membership tests only, never iterated
        self._done: set[int] = set()  # left after the last round planned with them; likewise
        self._since: dict[int, int] = {}  # first round of a worker that came back

    @property
    def next_change(self) -> int:
        """Return the first round that a change made now would apply to."""
        return self.newest_started + self.lead

    def of_round(self, round_index: int) -> Members:
        """Return the planned members of a round."""
        for start, membership in reversed(self._versions):
            if start <= round_index:
                return membership
        raise AssertionError("the first version starts at round 0")

    def expected(self) -> list[int]:
        """Return the members of all rounds that a change made now would apply to."""
        later = [m.workers for start, m in self._versions if start > self.next_change]
        return sorted({*self.of_round(self.next_change).workers}.union(*later))

    def start(self, round_index: int) -> None:
        """Note that a worker has started this round."""
        self.newest_started = max(self.newest_started, round_index)

    def planned(self, round_index: int) -> Members:
        """Return the members of a round as all workers see them at its start."""
        membership = self.of_round(round_index)
        return Members(membership.epoch << EPOCH_BITS, membership.workers)

    def present(self, round_index: int) -> Members:
        """Return the members of a round that are still in it; the epoch counts those that left."""
        planned = self.of_round(round_index)
        workers = tuple(
            w for w in planned.workers if w not in self._done and self.takes_part(w, round_index)
        )
        epoch = (planned.epoch << EPOCH_BITS) + len(planned.workers) - len(workers)
        return Members(epoch, workers)

    def evict(self, worker: int) -> None:
        """Mark a worker as gone. It stays in the plan of later rounds until `remove`."""
        self._gone.add(worker)

    def end(self, worker: int) -> None:
        """Mark a worker as drained: it has left after the last round planned with it.

        What it sent in that round is still taken, and an average that is repeated leaves it out.
        """
        self._done.add(worker)

    def remove(self, worker: int) -> None:
        """Mark a worker as gone, and remove it from the rounds that nobody has started."""
        self.evict(worker)
        self._change(lambda workers: [w for w in workers if w != worker], self.next_change)

    def drain(self, worker: int, round_index: int) -> None:
        """Plan rounds from this one on without a worker, which takes part until then."""
        self._change(lambda workers: [w for w in workers if w != worker], round_index)

    def first_without(self, worker: int) -> int:
        """Return the first round that is planned without a drained worker."""
        first = self.next_change
        for start, membership in reversed(self._versions):
            if worker in membership.workers:
                break
            first = start
        return first

    def add(self, worker: int, round_index: int) -> None:
        """Plan rounds from this one on with a worker that joins or returns."""
        self._gone.discard(worker)
        self._done.discard(worker)
        self._since[worker] = round_index
        self._change(lambda workers: sorted({*workers, worker}), round_index)

    def restart(self, round_index: int, workers: tuple[int, ...]) -> None:
        """Plan the rounds from `round_index` on with `workers`, after all members were lost."""
        epoch = max(m.epoch for _, m in self._versions) + 1
        kept = [v for v in self._versions if v[0] < round_index]
        self._gone |= {w for _, membership in self._versions for w in membership.workers}
        self._gone -= {*workers}
        self._done -= {*workers}
        self._versions = [*kept, (round_index, Members(epoch, workers))]
        self._since = {**self._since, **dict.fromkeys(workers, round_index)}
        self.newest_started = round_index - 1

    def forget(self, round_index: int) -> None:
        """Discard the rounds before this one, as no worker needs their members any more."""
        later = [v for v in self._versions if v[0] > round_index]
        self._versions = [(0, self.of_round(round_index)), *later]

    def _change(self, change: Callable[[tuple[int, ...]], Iterable[int]], start: int) -> None:
        later = [v for v in self._versions if v[0] > start]
        base = self.of_round(start)
        epoch = max(m.epoch for _, m in self._versions) + 1
        kept = [v for v in self._versions if v[0] < start]
        changed = [(start, Members(epoch, tuple(change(base.workers))))]
        for begin, membership in later:
            epoch += 1
            changed.append((begin, Members(epoch, tuple(change(membership.workers)))))
        self._versions = kept + changed

    def is_gone(self, worker: int) -> bool:
        """Return whether a worker has left or was evicted."""
        return worker in self._gone

    def takes_part(self, worker: int, round_index: int) -> bool:
        """Return whether a planned member of a round is in it: not gone since, nor back later."""
        return worker not in self._gone and self._since.get(worker, 0) <= round_index

    def is_forsaken(self, src: int, tag: Tag) -> bool:
        """Return whether a message is no longer worth waiting for.

        That is so if its sender has left the round, or the round has other members than the tag
        says. The latter happens if rounds are shorter than the coordinator's messages take: some
        workers begin a round before they learn of a change that applies to it.
        """
        if not self.takes_part(src, tag.round_index):
            return True
        planned = self.of_round(tag.round_index).epoch
        return tag.kind not in STATE_KINDS and tag.epoch >> EPOCH_BITS != planned

    def dump(self) -> dict[str, Any]:
        """Return the log as JSON."""
        return {
            "versions": [[s, m.epoch, list(m.workers)] for s, m in self._versions],
            "newest_started": self.newest_started,
            "gone": sorted(self._gone),
            "done": sorted(self._done),
            "since": sorted(self._since.items()),
        }

    @classmethod
    def load(cls, saved: Mapping[str, Any], *, lead: int = 1) -> MemberLog:
        """Return the log from the JSON that `dump` returned."""
        log = cls((), lead=lead)
        log._versions = [(s, Members(e, tuple(w))) for s, e, w in saved["versions"]]
        log.newest_started = saved["newest_started"]
        log._since = dict(saved["since"])
        log._gone = set(saved["gone"])
        log._done = set(saved["done"])
        return log
