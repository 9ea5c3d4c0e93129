"""Ordinary messages expire with their round, but learners and syncers share no rounds.

So they use *letters*: best-effort messages that nobody waits for, and of which only the newest
counts. Both runtimes keep these rules (`tests/harnesses/conformance` has the checks):

- A letter has a key, (sender, kind, part), and a step number. For each key the receiver keeps the
  newest unread letter. A letter is read once, and none with an equal or lower step follows it.
- A newer letter replaces an older one that is not completely sent, so that a slow link does not
  carry outdated letters. A completely sent letter is never replaced in transit. So letters arrive
  even if the interval between them is shorter than the latency.
- Letters belong to no round: none is refused as late, none shows that its sender is in a later
  round, and nobody waits for one to be delivered.
- The loss of a letter is not reported, nor that of `PAYLOAD` traffic with NaN or infinity. A
  sender that relies on letters sends again.
- A process that returns has an empty mailbox, and its letters count from the beginning.

For messages that are waited for, see `gossamer.comm.context`.
"""

from abc import abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

import torch
from torch import Tensor

from gossamer.comm.context import Context, Outgoing
from gossamer.comm.traffic import PAYLOAD, Tag, Traffic
from gossamer.decoupled.costs import MergeWork
from gossamer.decoupled.storage.pending_weights import PendingWeights
from gossamer.decoupled.storage.update_log import UNKNOWN_VERSION, UpdateLog
from gossamer.errors import ConfigError, PayloadCorrupt
from gossamer.training.turn import Turn

NOTHING = torch.zeros(1, dtype=torch.uint8, device="cpu")
"""The payload of messages that have only a header."""

LOST = UNKNOWN_VERSION  # of values that a syncer has lost with its disk; older than all others
_DOUBLINGS_MAX = 10


def next_doublings(doublings: int, answered_s: float | None, deadline_s: float) -> int:
    """Return the backoff exponent: how often to double the timeout in the next wait for a peer.

    Args:
        doublings: the number of doublings in the wait that has ended.
        answered_s: how long the answer took; None where there was none.
    """
    if answered_s is None:
        return min(doublings + 1, _DOUBLINGS_MAX)
    # Shrink the timeout towards twice this answer's time: the link may have been down before.
    while doublings and 2 * answered_s <= deadline_s * 2 ** (doublings - 1):
        doublings -= 1
    return doublings


@dataclass(frozen=True, slots=True)
class Letter:
    """A received best-effort message, which a newer one of the same sender and kind supersedes.

    Args:
        src: the sender's peer id.
        step: larger ones are newer.
        note: the header, whose numbers `gossamer.decoupled.messages` names.
        payload: a tensor that the receiver owns.
        process_id: the id of its sender's process; empty in the simulator.
    """

    src: int
    step: int
    note: tuple[int, ...]
    payload: Tensor
    process_id: bytes = b""


class Mail(Protocol):
    """The interface for letters: best-effort messages, of which a newer replaces an older."""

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
    ) -> None:
        """Start sending a best-effort message to peer `dst`, with the header `note`.

        It replaces an unsent one of the same `kind` and `part`. See `Letter` and `Outgoing`.
        """
        tag = Tag(kind, 0, step=step, part=part)
        note = tuple(note)  # without the names of its numbers, as it is received and traced
        self.dispatch_letter(Outgoing(dst, tag, payload, traffic, note))

    @abstractmethod
    def dispatch_letter(self, letter: Outgoing) -> None:
        """Hand a best-effort message to the transport; runtimes implement this for `post`."""

    def poll(self, src: int, kind: str, part: int = 0) -> Letter | None:
        """Remove and return the newest message of this sender, kind and part; None if none came.

        Older unread ones have been dropped. This does not wait.
        """

    def arrived(self) -> tuple[tuple[int, str, int], ...]:
        """Return (sender, kind, part) of each message that has been received but not yet read."""

    def arriving(self) -> tuple[tuple[int, str, int], ...]:
        """Return (sender, kind, part) of each incoming message that is still in transit; sorted."""
        return ()

    def newest_step(self, key: tuple[int, str, int]) -> int:
        """Return the step of the newest received message for (sender, kind, part), or -1."""
        return -1

    async def mail(self, seen: int, timeout: float | None = None) -> int:
        """Wait until the count of mailbox events exceeds `seen`, or for `timeout` seconds.

        Return the count. Events are received messages, and workers that join or leave. The first
        call passes 0.
        """


@runtime_checkable
class LetterContext(Context, Mail, Protocol):
    """A method's interface to the runtime in runs with syncers, with best-effort messaging."""

    @property
    def syncers(self) -> tuple[int, ...]:
        """Peer ids of the syncers, after those of the workers that the run was planned with."""

    @property
    def continues(self) -> bool:
        """True if the run resumes exactly where its state was saved, with no message lost.

        The saved state about messages is then still valid. Otherwise this is the first process with
        its peer id, or an earlier one has died, whose sent and received messages may be lost.
        """

    @property
    def update_log(self) -> UpdateLog | None:
        """This process's log of updates. A replay has none, so no decision may depend on it."""

    @property
    def pending_weights(self) -> PendingWeights:
        """The fragments whose weights this syncer still fetches; none in a taped process."""

    def recorded(self, name: str, outcome: bool) -> bool:
        """Return an outcome that depends on a disk; in a replay, that of the recorded run."""

    def fetching(self) -> tuple[int, ...]:
        """Return those of `joining` that fetch the updates which they lack from the syncers."""

    def ends_at(self, boundary: int) -> bool:
        """Return whether this worker exits after `boundary` rounds: at the run's end, or a stop."""

    async def take_turn(self, turn: Turn) -> None:
        """Apply the parameter writes of `turn`, copy its slices, and train up to its step limit.

        Training is as in `train(..., in_parts=True)`. Check each copy with `is_suspect` before
        sending it.
        """

    def stall_s(self, peer: int) -> float:
        """Return how long the queue of a busy link may hold up an exchange with a peer.

        It is 0 on a quiet link, and in simulations.
        """

    def link_rate(self, peer: int) -> int:
        """Return the bytes per second of a peer's recent payloads to this process; 0: unknown."""

    def stopwatch_s(self) -> float:
        """Return a time in seconds that, unlike `now`, also passes during `compute`."""

    def overhead_s(self, handling_s: float = 0.0) -> float:
        """Return the total time that merges have taken from training; 0 if it is not measured.

        Args:
            handling_s: their CPU time on this host since the last call, besides the worker's
                arithmetic. It counts as far as the training has to share its cores.
        """

    async def spend(self, work: MergeWork, num_values: int) -> None:
        """Let the time of a merge's work pass in a simulation; real work takes its own time."""

    async def copy_parameters(self, slices: Sequence[slice], out: Tensor | None) -> Tensor:
        """Copy slices of the parameters while no step runs; check the copy with `is_suspect`."""

    async def is_suspect(
        self,
        slices: Sequence[slice],
        values: Tensor,
        measure: Callable[[], float | None] | None = None,
    ) -> bool:
        """Return whether copied parameters are not finite or may be an outlier, so unfit to send.

        Training may continue during the check. After True, `refresh_parameters` decides whether the
        parameters are restored.

        Args:
            measure: returns their distance from the state's `update_base`, or None if it cannot.
                It saves a pass over memory if it has other work with them. It may not be called.
        """

    def warn_once(self, topic: str, message: str) -> None:
        """Warn the user of a problem that does not end the run; once for each topic."""

    def spoil(self, cause: str) -> None:
        """Mark this worker's result as failed: it is written, and the run ends with this error."""

    def warn_of(self, src: int, error: PayloadCorrupt) -> None:
        """Warn the user that peer `src` has sent an invalid message; once for each sender."""

    def connected(self) -> tuple[int, ...]:
        """Return the sorted ids of the workers that are currently known to be connected."""

    def present_syncers(self) -> tuple[int, ...]:
        """Return the sorted ids of the syncers that are currently known to be connected."""

    def owners(self) -> tuple[int, ...]:
        """Return the syncers that merge now: fragment p belongs to `owners[p % len(owners)]`."""

    def local_peers(self) -> tuple[int, ...]:
        """Return the processes that are known to share this one's machine."""

    def joining(self) -> tuple[int, ...]:
        """Return the joining workers that are still receiving their initial state from a peer.

        They keep the messages that arrive in the meantime.
        """


def with_letters(ctx: Context) -> LetterContext:
    """Return `ctx` as a `LetterContext`; raises `ConfigError` if it cannot message syncers."""
    if not isinstance(ctx, LetterContext):
        raise ConfigError(
            "methods with a syncer need a runtime with best-effort messages (a `LetterContext`)"
        )
    return ctx
