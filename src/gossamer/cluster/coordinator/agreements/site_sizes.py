"""The sizes of the sites' own data, and the shares that the run gives them.

Each worker names its size when it joins. The shares are fixed while any process takes part, as all
must weight alike. Sizes are stored, so a site keeps its share when the run resumes without it.
"""

from collections.abc import Mapping
from typing import Any

from gossamer.cluster.settings import CoordinatorSettings
from gossamer.notices import notify
from gossamer.runtime.membership.protocol import JoinRequest, OwnData
from gossamer.runtime.membership.spec import EventRefused
from gossamer.runtime.membership.state_machine import Membership
from gossamer.training.data_shares import NO_NEWCOMERS, Shares, shares_of


class SiteSizes:
    """The sizes that the planned sites have named, and their shares.

    Args:
        stored: the result of `dump`, or empty.
    """

    def __init__(self, settings: CoordinatorSettings, stored: Mapping[str, Any]) -> None:
        self._setting = settings.configuration.get("train", {}).get("data_weights")
        known = dict(enumerate(stored.get("examples", ())))
        self.examples: list[int | None] = [known.get(site) for site in range(settings.workers)]
        shares = stored.get("shares") or ()
        self.shares: Shares | None = tuple(shares) if len(shares) == settings.workers else None
        self._implies_size = bool(stored.get("implies_size"))

    def dump(self) -> dict[str, Any]:
        """Return what the store keeps, as JSON."""
        shares = self.shares and list(self.shares)
        return {"examples": self.examples, "shares": shares, "implies_size": self._implies_size}

    def check(self, request: JoinRequest, membership: Membership) -> None:
        """Raise `EventRefused` for a worker that can have no share."""
        has_weights = self._setting or self.shares or request.own_data.implies_size
        if has_weights and (request.worker or 0) >= membership.plan.num_planned:
            raise EventRefused("identity", NO_NEWCOMERS, permanent=True)

    def note_join(self, worker: int, own: OwnData, *, is_fixed: bool) -> None:
        """Take a worker's size; `is_fixed`: other processes use the shares already."""
        if worker >= len(self.examples):
            return
        former, self.examples[worker] = self.examples[worker], own.examples
        if not is_fixed:
            self._implies_size = own.implies_size
            self.shares = shares_of(self._rule, self.examples)
        elif self.shares and self._rule == "size" and former != own.examples:
            notify(
                "data_size_changed",
                f"worker {worker} has data of size {own.examples} now, and keeps its weight of "
                f"{self.shares[worker]:.3g} until the run is stopped and resumed",
            )

    def begin(self) -> None:
        """Settle the shares of a run that is under way, even if a site has never come."""
        known = [count for count in self.examples if count]
        if self.shares is not None or self._rule != "size":
            return
        if not known:  # each site has a stream, and has said so itself
            self.shares = shares_of("equal", self.examples) if self._implies_size else None
            return
        mean = sum(known) // len(known)
        self.shares = shares_of("size", [count or mean for count in self.examples])
        absent = ", ".join(str(site) for site, count in enumerate(self.examples) if not count)
        notify(
            "data_size_assumed",
            f"the size of the data of worker {absent} is unknown, so it counts as the others' "
            f"mean, {mean}, until the run is resumed; a list as train.data_weights avoids that",
        )

    @property
    def _rule(self) -> str | list[float] | None:
        return self._setting or ("size" if self._implies_size else None)


def are_shares_in_use(membership: Membership) -> bool:
    """Return whether the run has begun, or syncers are still merging while it waits for workers."""
    return membership.phase != "gathering" or any(r.phase == "running" for r in membership.seats)
