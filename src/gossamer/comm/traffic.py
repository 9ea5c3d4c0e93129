"""What both runtimes know of a message: its tag, the members of its round, its class of traffic.

This module needs no PyTorch, so that commands which only ask a coordinator start at once.
"""

from dataclasses import dataclass
from typing import NamedTuple

CONTROL_BYTES_MAX = 1 << 16  # between hosts, larger control messages go with the payload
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
"""Added to a decision's phase in the message that announces it; see `runtime.messaging.mailbox`."""


@dataclass(frozen=True, slots=True)
class Traffic:
    """The treatment of a message: `PAYLOAD` or `CONTROL`. These fields are all that differs.

    Args:
        is_encoded: encoded by the method's codec (`comm.coding`); else sent as it is.
        is_scaled: charged with the bytes of the model that the recipe's `timing` describes; else
            with its own.
        may_fail: links lose and damage it by chance, as the recipe's `network` says; else only
            where its worker loses everything (`failure_unit = "worker"`).
        is_checked: NaN and infinity are refused, and the simulator finds out who writes to a
            payload on its way; else it may hold any bits.
        goes_first: never waits behind payload. Between hosts it has a connection of its own, if
            it is small (`CONTROL_BYTES_MAX`).
    """

    is_encoded: bool
    is_scaled: bool
    may_fail: bool
    is_checked: bool
    goes_first: bool


PAYLOAD = Traffic(is_encoded=True, is_scaled=True, may_fail=True, is_checked=True, goes_first=False)
"""Parameters, gradients and the like: what grows with the model."""

CONTROL = Traffic(
    is_encoded=False, is_scaled=False, may_fail=False, is_checked=False, goes_first=True
)
"""Votes, counters, predictions and buffers."""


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
