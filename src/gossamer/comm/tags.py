"""The identity of a message, and the members of a round.

This module needs no PyTorch, so that commands which only ask a coordinator start at once.
"""

from dataclasses import dataclass
from typing import NamedTuple

STATE_KINDS = ("join", "start")
"""The kinds of the messages of a state transfer, which does not depend on a round's members."""

QUERY = "query"
"""The kind of the messages that ask a peer whether it makes progress, and of its answers."""

RENEWAL = 1 << 30
"""The phase of an empty message: its sender is still receiving the payload of an average."""

PRESENCE = RENEWAL + 1
"""The phase of an empty message: its sender has come to an average, and waits for the receiver."""

GROUP = -1
"""The phase of the decision on an average's group, which precedes all its messages."""

DECISION = PRESENCE + 1 - GROUP
"""Added to a decision's phase in the message that announces it; see `gossamer.runtime.messaging.mailbox`."""


@dataclass(frozen=True, slots=True)
class Members:
    """The workers that take part in a round. A later epoch replaces an earlier one."""

    epoch: int
    workers: tuple[int, ...]  # sorted worker indices

    def __contains__(self, worker: int) -> bool:
        return worker in self.workers


class Tag(NamedTuple):
    """The identity of a message; sender and receiver must use equal tags.

    Args:
        kind: what the bytes are for ("mix1", "mix2", "outer", "gradient"); the ledger groups by it.
        round_index: the round that the message belongs to, 0-based.
        step: position inside the round where a method communicates more than once (0-based).
        phase: position inside a collective.
        part: chunk or slice inside a phase.
        attempt: 0 for the first try of a collective, counting up on retries.
        epoch: membership epoch, so that differing views can never mix wrongly.
        segment: piece of a vector that is sent in several; its pieces meet the same fate where a
            fault plan draws one for their transfer.
    """

    kind: str
    round_index: int
    step: int = 0
    phase: int = 0
    part: int = 0
    attempt: int = 0
    epoch: int = 0
    segment: int = 0
