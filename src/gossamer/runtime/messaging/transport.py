"""The message service between workers in every runtime: the semantics that methods rely on.

Rules that every transport keeps (`tests/harnesses/conformance` checks them):

- A message is known by (sender, tag). It is delivered once, whole and undamaged, or it fails at
  both ends. Its payload is never interpreted.
- `send` returns at once. From then until delivery the payload belongs to the transfer.
- Delivered means accepted: the receiver's process has the whole payload and still wants it. A
  receiver that timed out on a tag, or has begun a later round than the tag's, refuses the message,
  and the sender is told (`LinkFailed`).
- `cancel` withdraws what the receiver has not yet taken: it will never take it afterwards.
- A transfer that makes progress is not timed out; one whose link lets nothing through fails after
  one to three keepalives, and both ends are told, even if nothing of it got through.
- A peer known to be gone fails everything to and from it at once (`PeerLost`); what had been
  delivered before can still be taken.
- A sender's message of a later round or step never overtakes one of an earlier that it has already
  started. A wait for a message that the sender has left behind (it has sent something later of the
  same kind, or has ended) fails at once (`OutOfSync`). So does a wait for an earlier epoch
  (`PeerLost`).
- Floating-point values of `PAYLOAD` traffic that are NaN or infinity are refused
  (`PayloadCorrupt`). For what else differs between classes of traffic see `gossamer.comm.traffic`.
"""

from typing import Protocol

from torch import Tensor

from gossamer.comm.context import Outlet
from gossamer.comm.traffic import Tag


class Transport(Outlet, Protocol):
    """One worker's end of the message service."""

    async def recv(self, src: int, tag: Tag, timeout_s: float) -> Tensor:
        """Receive one message, in a tensor of the receiver's own; see `Context.recv`."""

    def begin_round(self, round_index: int) -> None:
        """Forget the messages of earlier rounds, and refuse those that still arrive."""

    def peer_lost(self, worker: int) -> None:
        """Fail all transfers and waits that involve a worker whose process is gone."""

    def peer_back(self, worker: int) -> None:
        """Note that a worker is back with an empty mailbox, perhaps at another address."""
