"""Letters: messages that no receiver waits for, and of which only the newest counts.

Ordinary messages expire with their round, so syncers and learners use letters. Rules that both
runtimes keep (`gossamer.testing` has the checks):

- A letter is known by (sender, kind, part) and has a step number. Of each the receiver keeps the
  newest that has come and not been taken. It is taken once; what is as old or older never comes
  after it.
- A newer one replaces an older one whose bytes have not all left, so that a slow link does not
  carry outdated letters. One that has left arrives. So letters arrive even where they are sent more
  often than the latency is long.
- Letters belong to no round: none is refused as late, none shows that its sender is in a later
  round, and nobody waits for one to be delivered.
- The loss of a letter is not reported, nor that of `PAYLOAD` traffic with NaN or infinity. A
  sender that relies on letters sends again.
- A process that returns has an empty mailbox, and its letters count from the beginning.

For messages that are waited for, see `gossamer.comm.context`.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

import torch
from torch import Tensor

from gossamer.comm.context import Context, Outgoing
from gossamer.comm.tags import Tag
from gossamer.comm.traffic import PAYLOAD, Traffic, traffic_of
from gossamer.errors import ConfigError, PayloadCorrupt
from gossamer.training.turn import Turn

NOTHING = torch.zeros(1, dtype=torch.uint8, device="cpu")
"""The payload of letters that have only a header."""

LOST = -1  # the version of values that a syncer has lost with its disk; older than all others
_DOUBLINGS_MAX = 10


def next_doublings(doublings: int, answered_s: float | None, deadline_s: float) -> int:
    """Return how often the deadline is doubled in the next wait for a connected peer.

    Args:
        doublings: the number of doublings in the wait that has ended.
        answered_s: how long the answer took; None where there was none.
    """
    if answered_s is None:
        return min(doublings + 1, _DOUBLINGS_MAX)
    # As few as leave twice the time of this answer: the link may have been down before.
    while doublings and 2 * answered_s <= deadline_s * 2 ** (doublings - 1):
        doublings -= 1
    return doublings


@dataclass(frozen=True, slots=True)
class Letter:
    """A received letter.

    Args:
        src: the sender's peer id.
        step: larger ones are newer.
        note: the header, whose numbers `gossamer.comm.syncers.messages` names.
        payload: the receiver's own.
        process_id: the id of its sender's process; empty in the simulator.
    """

    src: int
    step: int
    note: tuple[int, ...]
    payload: Tensor
    process_id: bytes = b""

    @property
    def life(self) -> bytes:
        """Return `process_id`, under its name in earlier releases."""
        return self.process_id


class Mail(Protocol):
    """The interface through which a worker or syncer sends and receives letters."""

    def post(
        self,
        dst: int,
        kind: str,
        payload: Tensor,
        *,
        step: int,
        part: int = 0,
        note: tuple[int, ...] = (),
        traffic: Traffic = PAYLOAD,
        exact: bool = False,
    ) -> None:
        """Send a letter; see `Letter`, `Outgoing` and `traffic_of`."""
        tag = Tag(kind, 0, step=step, part=part)
        note = tuple(note)  # without the names of its numbers, as it is received and traced
        self.dispatch_letter(Outgoing(dst, tag, payload, traffic_of(traffic, exact=exact), note))

    @abstractmethod
    def dispatch_letter(self, letter: Outgoing) -> None:
        """Start sending a letter; callers use `post`."""

    def poll(self, src: int, kind: str, part: int = 0) -> Letter | None:
        """Take the newest letter, if one has come; does not wait."""

    def arrived(self) -> tuple[tuple[int, str, int], ...]:
        """Return sender, kind and part of each letter that has come and was not taken."""

    def arriving(self) -> tuple[tuple[int, str, int], ...]:
        """Return sender, kind and part of each letter whose bytes are on their way; sorted."""
        return ()

    def newest_step(self, key: tuple[int, str, int]) -> int:
        """Return the step of the newest letter of a sender, kind and part that has come, or -1."""
        return -1

    async def mail(self, seen: int, timeout: float | None = None) -> int:
        """Wait at most `timeout` seconds until the count of news exceeds `seen`; return the count.

        News are letters, and workers that come or go. The first call passes 0.
        """


@runtime_checkable
class LetterContext(Context, Mail, Protocol):
    """A context with letters, for runs that have syncers in addition to workers."""

    @property
    def syncers(self) -> tuple[int, ...]:
        """Peer ids of the syncers, after those of the workers that the run was planned with."""

    @property
    def continues(self) -> bool:
        """Return whether the run resumes at the very moment at which the state was saved.

        Then what the state says of letters still holds. Else this is the first process with its
        peer id, or another one has died, and what that one had sent or received may be lost.
        """

    def ends_at(self, boundary: int) -> bool:
        """Return whether this worker ends after so many rounds: with the run, or gracefully."""

    async def take_turn(self, turn: Turn) -> None:
        """Train as `train(..., in_parts=True)` does; ask `is_suspect` of the turn's copies."""

    def overhead_s(self) -> float:
        """Return a running total of the time that communication takes from training, or 0."""

    async def copy_parameters(self, slices: Sequence[slice], out: Tensor | None) -> Tensor:
        """Return a copy of slices of the parameters, between trainings; ask `is_suspect` of it."""

    async def is_suspect(self, slices: Sequence[slice], values: Tensor) -> bool:
        """Return whether such a copy must not be sent; training may go on meanwhile.

        It is not finite, or may be an outlier. `refresh_parameters` then decides.
        """

    def warn_once(self, topic: str, message: str) -> None:
        """Warn the user of a problem that does not end the run; once for each topic."""

    def spoil(self, cause: str) -> None:
        """Mark this worker's result as failed: it is written, and the run ends with this error."""

    def warn_of(self, src: int, error: PayloadCorrupt) -> None:
        """Warn the user that a letter was invalid; once for each sender."""

    def connected(self) -> tuple[int, ...]:
        """Workers that are there now, as far as is known; sorted."""

    def present_syncers(self) -> tuple[int, ...]:
        """Syncers that are there now, as far as is known; sorted."""

    def joining(self) -> tuple[int, ...]:
        """Workers that a donor's state is on its way to; they keep the letters that come."""


def with_letters(ctx: Context) -> LetterContext:
    """Return `ctx` as a `LetterContext`. Raises `ConfigError` if its runtime has no letters."""
    if not isinstance(ctx, LetterContext):
        raise ConfigError("methods with a syncer need a runtime that has letters")
    return ctx
