"""The peers on a process's own machine, which share its bandwidth limit and pass it freely.

A limit describes a machine's link to other machines. But in a run on a single machine, or with
`run.play`, it imitates a link between each two processes. Then only a syncer's copy of a learner's
weights is free, as a real run has a learner beside its syncer.
"""

from gossamer.comm.context import Outgoing
from gossamer.decoupled.messages import LoggedUpdates, RestoredWeights, Weights
from gossamer.runtime.membership.protocol import View

_COPIES = Weights.kind, RestoredWeights.kind, LoggedUpdates.kind


def neighbours_of(view: View, peer_id: int) -> tuple[int, ...]:
    """Return the peers on a process's machine; none unless the run has other machines."""
    local = view.on_machine_of(peer_id)
    has_other_machines = any(peer.network and peer.worker not in local for peer in view.peers)
    return local if has_other_machines else ()


def is_unlimited(view: View, sender: int, message: Outgoing, *, is_played: bool) -> bool:
    """Return whether a message passes neither its sender's limit nor its receiver's."""
    local = view.on_machine_of(sender)
    if message.dst not in local:
        return False
    if neighbours_of(view, sender) and not is_played:
        return True
    return message.tag.kind in _COPIES and message.dst in view.running_syncers()


def link_share(view: View, peer_id: int) -> float:
    """Return a process's part of its machine's limit, by the bytes that it sends in a merge.

    It is 1 where fragments do not move, and for a process that sends no merge over the link.
    """
    local = view.on_machine_of(peer_id)
    workers = view.running_workers()
    remote_workers = sum(worker not in local for worker in workers)
    remote_fragments = sum(owner not in local for owner in view.owners)
    sent = {peer: view.owners.count(peer) * remote_workers for peer in local}
    sent |= {worker: remote_fragments for worker in workers if worker in local}
    own = sent.get(peer_id)
    return own / sum(sent.values()) if own else 1.0
