"""The update norms of a worker's peers, which they add to their reports to the coordinator."""

from typing import NamedTuple, Protocol

from gossamer.runtime.membership.protocol import UpdateNorms


class PeerNorms(NamedTuple):
    """Another worker's newest norms, whether it takes part, and whether it is training."""

    norms: UpdateNorms
    is_running: bool
    trains: bool


class NormBoard(Protocol):
    """A runtime's exchange of update norms. It is in no ledger, trace or tape.

    Attributes:
        is_timed: the run's times are a result, so only strong suspicion is worth a wait.
    """

    is_timed: bool

    def publish(self, norms: UpdateNorms, *, is_urgent: bool) -> None:
        """Show this worker's norms to the others; at once if that `is_urgent`."""

    async def read(self) -> list[PeerNorms] | None:
        """Return those of the workers that run or have finished; None without a coordinator."""

    async def changed(self) -> None:
        """Wait until it is worth reading again, for a small part of the deadline at most."""
