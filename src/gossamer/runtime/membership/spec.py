"""The plan of a run, and the small types of its membership.

A program gives a length, and `rounds_for` the number of rounds that it needs, from the run's
beginning or from a checkpoint.
"""

import math
from collections.abc import Container
from dataclasses import dataclass, field
from fractions import Fraction
from typing import Literal, NamedTuple

from gossamer.errors import ConfigError
from gossamer.runtime.membership.protocol import Length, Reached
from gossamer.runtime.membership.settings import FoundingSettings
from gossamer.runtime.message_base import Role

DEADLINE_S = 120.0  # of a cluster run, unless `network.deadline` says otherwise
KEEPALIVE_S = 3.5  # unless `network.keepalive` says otherwise
NEWCOMERS_MAX = 1000  # peer ids beyond those that a run was planned with

Moments = Literal["donor", "reset", "keep"]
"""The optimizer state with which a joiner continues: the donor's, none, or its own."""


@dataclass(frozen=True, kw_only=True)
class SharedSettings:
    """The settings that all processes of a run share, in either runtime and for any method.

    Args:
        seed: the root of all random streams.
        deadline_s: an awaited message, or a worker without progress, is lost after this time.
        keepalive_s: a stalled transfer fails, and a silent connection is lost, after this time.
        rejoin_moments: the optimizer state with which a joiner continues.
        needs_donor: the user has asked for a donor's, so no joiner starts from the syncers.
        founding: when the run begins, and how workers join it.
    """

    seed: int = 0
    deadline_s: float = DEADLINE_S
    keepalive_s: float = KEEPALIVE_S
    rejoin_moments: Moments = "donor"
    needs_donor: bool = False
    founding: FoundingSettings = field(default_factory=FoundingSettings)


@dataclass(frozen=True)
class RunSpec:
    """The plan of a run: its size and its time limits.

    Workers have the indices 0 .. num_workers - 1, syncers the next ones, and workers that were not
    planned the ones after these.

    Raises `ConfigError` for a keepalive that would have no effect because of the deadline, and for
    a maximum of workers that is out of range.
    """

    num_workers: int
    num_rounds: int
    settings: SharedSettings
    num_syncers: int = 0
    takes_newcomers: bool = False  # workers join that were not planned for
    beside: tuple[tuple[int, int], ...] = ()  # see `Method.places_beside`
    has_bucket: bool = False  # whose checkpoints the coordinator lists, see `resuming`
    moves_fragments: bool = False  # see `ownership`

    def __post_init__(self) -> None:
        most = self.founding.max_workers
        if most is not None and not 0 <= most - self.num_workers <= NEWCOMERS_MAX:
            raise ConfigError(
                f"cluster.max_workers: from {self.num_workers} (train.workers) to "
                f"{self.num_workers + NEWCOMERS_MAX} expected, got {most}"
            )
        if self.keepalive_s > max(self.deadline_s, KEEPALIVE_S):
            raise ConfigError(
                f"network.keepalive: a link may be down for {self.keepalive_s:g} s, but a worker "
                f"is evicted after a deadline of {self.deadline_s:g} s; set network.deadline to "
                f"more than the keepalive, or shorten the keepalive"
            )

    @property
    def deadline_s(self) -> float:
        """Return the time after which a worker without progress is lost."""
        return self.settings.deadline_s

    @property
    def keepalive_s(self) -> float:
        """Return the time after which a silent connection is lost."""
        return self.settings.keepalive_s

    @property
    def founding(self) -> FoundingSettings:
        """Return the settings for the start of the run and for joiners."""
        return self.settings.founding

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

        An attempt to connect takes three keepalives to fail, the transport adds half of one for its
        checks of the connections, and the next report may be late.
        """
        return 3.5 * self.keepalive_s + 2 * self.report_every_s

    @property
    def num_peers(self) -> int:
        """Return the largest possible number of peer ids."""
        return self.num_planned + (NEWCOMERS_MAX if self.takes_newcomers else 0)

    @property
    def num_admitted(self) -> int:
        """Return the number of peer ids within `max_workers`, which only the coordinator knows."""
        return min(self.num_peers, self.num_syncers + (self.founding.max_workers or self.num_peers))

    @property
    def places(self) -> tuple[int, ...]:
        """Return the indices that the run gives to workers that name none."""
        grows = self.num_syncers or self.founding.max_workers
        more = range(self.num_planned, self.num_admitted) if grows else ()
        return (*range(self.num_workers), *more)

    def syncers_for(self, workers: Container[int]) -> set[int]:
        """Return the syncers without which these workers do not begin."""
        syncers = range(self.num_workers, self.num_planned)
        pairs = self.beside
        if self.moves_fragments:
            pairs = tuple(enumerate(syncers[: self.num_workers]))
            syncers = syncers[:1]
        return {syncer for worker, syncer in pairs if worker in workers} or set(syncers)

    def role_of(self, index: int) -> Role:
        """Return the role of the process with this peer id."""
        return "syncer" if self.num_workers <= index < self.num_planned else "worker"

    def name_of(self, index: int) -> str:
        """Return the name for messages of the process with this peer id, such as "syncer 0"."""
        role = self.role_of(index)
        return f"{role} {index - self.num_workers if role == 'syncer' else index}"


SUPERSEDED, UNDECIDED = "superseded", "undecided"  # refusals of a result, see `check_result`
STOPPING = "stopping"  # the refusal of a site that has yet to join a run that is being stopped
RESTARTING = "restarting"  # the same, if the run is then started again
PROGRAM_CHANGED = "program_changed"  # the refusal of another program by a finished run


class EventRefused(Exception):
    """An event that is not accepted; `code` as in the `Refusal` message."""

    def __init__(self, code: str, message: str, *, permanent: bool) -> None:
        super().__init__(message)
        self.code = code
        self.permanent = permanent


class Ping(NamedTuple):
    """A request to dial a worker, and to pass the answer to `Membership.pinged`."""

    worker: int
    incarnation: int
    address: str


def ends_at_multiples(rounds: int, step: int, inner_steps: int) -> bool:
    """Return whether an asynchronous run's next rounds can end at multiples of H.

    After H was raised, the next multiple may lie so far ahead that nothing would be saved for long.
    """
    return (rounds - 1) * inner_steps <= step


def rounds_for(length: Length, reached: Reached | None = None) -> int:
    """Return the rounds that are done, plus those for the remaining steps.

    After a change of the batches the count may be one too low; the last round takes what is left.
    Raises `ConfigError` if more steps are done, or too few remain for the method.
    """
    done, step, margin = 0, Fraction(0), 0
    if reached is not None:
        done, step = reached.round, Fraction(reached.step)
        if length.epochs and reached.epoch_steps:
            epoch_steps = length.epoch_steps or length.steps / Fraction(length.epochs)
            step *= Fraction(epoch_steps, reached.epoch_steps)
            margin = int(step != reached.step and reached.step % reached.epoch_steps > 0)
    if step > length.steps:
        raise ConfigError(
            f"the program asks for {length}, and the run has done {math.ceil(step)} steps; ask for "
            f"as many or more, or begin a new run (`gossamer start coordinator.json --new-run`, or "
            f"another folder)"
        )
    if step == length.steps:
        return done
    left, inner_steps = length.steps - math.ceil(step), length.inner_steps
    if length.pace == "asynchronous" and ends_at_multiples(done, math.ceil(step), inner_steps):
        return max(done + 1, math.ceil(length.steps / inner_steps))
    if length.pace in ("asynchronous", "short_last_round"):
        return done + max(1, math.ceil(left / inner_steps))
    if left - margin < inner_steps:
        raise ConfigError(
            f"the program has {left} steps to do, and this method needs a whole round of "
            f"{inner_steps}; train for longer, or lower inner_steps"
        )
    return done + (left - margin) // inner_steps
