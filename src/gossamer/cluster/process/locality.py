"""The peers on a process's own machine, and the messages to them that pass no bandwidth limit.

A limit describes a machine's link to other machines. But in a run on a single machine, or with
`run.play`, it imitates a link between each two processes. Then only a syncer's copy of a learner's
weights is free, as a real run has a learner beside its syncer.
"""

from __future__ import annotations

from gossamer.comm.context import Outgoing
from gossamer.comm.syncers.messages import LoggedUpdates, RestoredWeights, Weights
from gossamer.membership.protocol import View

_COPIES = Weights.kind, RestoredWeights.kind, LoggedUpdates.kind


def is_unlimited(view: View, sender: int, message: Outgoing, *, is_played: bool) -> bool:
    """Return whether a message passes neither its sender's limit nor its receiver's."""
    local = view.on_machine_of(sender)
    if message.dst not in local:
        return False
    has_other_machines = any(peer.network and peer.worker not in local for peer in view.peers)
    if has_other_machines and not is_played:
        return True
    return message.tag.kind in _COPIES and message.dst in view.running_syncers()
