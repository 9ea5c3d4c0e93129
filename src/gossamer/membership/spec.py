"""The plan of a run, and the small types of its membership."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

from gossamer.errors import ConfigError
from gossamer.membership.protocol import Role

FIRST_STEP_S = 600.0  # unless `cluster.first_step` says otherwise
KEEPALIVE_S = 3.5  # unless `network.keepalive` says otherwise
NEWCOMERS_MAX = 1000  # places beyond those that a run was planned with


@dataclass(frozen=True)
class RunSpec:
    """The plan of a run: its size and its time limits.

    Workers have the indices 0 .. num_workers - 1, syncers the next ones, and workers that were not
    planned the ones after these.

    Raises `ConfigError` for a keepalive that would have no effect because of the deadline.
    """

    num_workers: int
    num_rounds: int
    deadline_s: float
    num_syncers: int = 0
    min_workers: int | None = None  # enough to begin with after `start_timeout_s`; None: all
    start_timeout_s: float = 0.0
    joiners_per_donor: int = 2
    first_step_s: float = FIRST_STEP_S  # for the first step on a state; the deadline if longer
    keepalive_s: float = KEEPALIVE_S  # a connection without an answer for as long is lost
    takes_newcomers: bool = False  # workers join that were not planned for

    def __post_init__(self) -> None:
        if self.keepalive_s > max(self.deadline_s, KEEPALIVE_S):
            raise ConfigError(
                f"network.keepalive: a link may be down for {self.keepalive_s:g} s, but a worker "
                f"is given up after a deadline of {self.deadline_s:g} s; set network.deadline to "
                f"more than the keepalive, or shorten the keepalive"
            )

    @property
    def num_planned(self) -> int:
        """Return the number of processes that the run begins with."""
        return self.num_workers + self.num_syncers

    @property
    def report_every_s(self) -> float:
        """Return the time from one report of a process to the next."""
        return min(1.0, self.deadline_s / 8)

    @property
    def link_check_s(self) -> float:
        """Return the time within which a worker reports a broken link to a peer that it waits for.

        An attempt to connect takes three keepalives to fail, the transport adds half a one for
        its looks at the connections, and the next report may be late.
        """
        return 3.5 * self.keepalive_s + 2 * self.report_every_s

    @property
    def num_peers(self) -> int:
        """Return the largest possible number of places."""
        return self.num_planned + (NEWCOMERS_MAX if self.takes_newcomers else 0)

    def role_of(self, index: int) -> Role:
        """Return the role of the process with this index."""
        return "syncer" if self.num_workers <= index < self.num_planned else "worker"


SUPERSEDED, UNDECIDED = "superseded", "undecided"  # refusals of a result, see `check_result`


class EventRefused(Exception):
    """An event that is not accepted; `code` as in the `Refusal` message."""

    def __init__(self, code: str, message: str, *, permanent: bool) -> None:
        super().__init__(message)
        self.code = code
        self.permanent = permanent


class Ping(NamedTuple):
    """Dial this worker, and report with `pinged`."""

    worker: int
    incarnation: int
    address: str
