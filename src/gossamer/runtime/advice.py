"""Warnings of the mistakes in a user's own method with which a run still ends normally.

Gossip tolerates failed exchanges, so workers that disagree about their partners only lose time and
mix less. A simulation knows that it has no faults. A process knows only that it has seen none, and
says so. Gossamer's own methods get no advice.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from gossamer.comm.common import ORIGIN
from gossamer.comm.context import Outgoing
from gossamer.comm.traffic import STATE_KINDS
from gossamer.errors import CommError, OutOfSync, PayloadCorrupt, PeerLost, TimedOut
from gossamer.methods.base import Method
from gossamer.notices import Notify

_SENT_EXACTLY = (*STATE_KINDS, ORIGIN, "mix1")  # by Gossamer itself; see `comm.common`

AGREED_PARTNERS = (
    "`ctx.rng` differs between workers; choose partners with `gm.random_partner` or "
    "`ctx.shared_rng`"
)


@dataclass(eq=False)
class MethodAdvice:
    """Gives each warning once: in a simulation for all workers, else for one process.

    Args:
        notify: tells the user.
        seems_sound: returns whether no fault is known that concerns this peer.
        knows_faults: `seems_sound` knows of every fault.
    """

    method: Method
    notify: Notify
    seems_sound: Callable[[int], bool]
    knows_faults: bool
    _given: set[str] = field(default_factory=set)

    def explains_failure(self, failure: str, peer: int, error: CommError) -> bool:
        """Return whether the method seems to be why an exchange has failed, and warn if it does.

        Args:
            failure: the exchange and its error, in words.
        """
        if self.method.is_built_in or isinstance(error, PayloadCorrupt | PeerLost):
            return False
        is_unanswered = isinstance(error, TimedOut | OutOfSync)
        if not (self.knows_faults or is_unanswered) or not self.seems_sound(peer):
            return False
        premise = (
            "This run has no faults, so probably"
            if self.knows_faults
            else "Unless a machine or link has failed, probably"
        )
        self._warn_once(
            "partners",
            f"{failure}. {premise} the workers of {self.method.name} disagree on who exchanges "
            f"what with whom, and the results are wrong. {AGREED_PARTNERS}. If they do agree, a "
            f"timeout or the deadline is too short",
        )
        return True

    def check_encoded(self, message: Outgoing) -> None:
        """Warn if a payload is sent as it is, although the method has a codec."""
        is_plain = message.traffic.is_encoded and message.payload.dtype.is_floating_point
        if is_plain and not self.method.is_built_in and message.tag.kind not in _SENT_EXACTLY:
            self._warn_once(
                "codec",
                f"{self.method.name} sends {message.tag.kind!r} without its codec "
                f"{self.method.codec!r}: `ctx.send` encodes nothing. Use an average or mix, such "
                f"as `gm.average_pair`; or, for a few exact values, `ctx.send(..., "
                f"traffic=gossamer.comm.traffic.CONTROL)`",
            )

    def _warn_once(self, topic: str, message: str) -> None:
        if topic not in self._given:
            self._given.add(topic)
            self.notify(f"method_{topic}", message)
