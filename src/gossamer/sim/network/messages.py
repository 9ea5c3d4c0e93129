"""Messages between simulated workers: transfer, delivery and acknowledgement.

Delivery copies the payload and compares a digest taken at `send`. A sender that writes to a payload
during the transfer would cause a data race between real machines, and raises `DataRace` here.
"""

import asyncio
import weakref
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from gossamer.comm.checks import checksum
from gossamer.comm.context import Outgoing
from gossamer.comm.traffic import CONTROL, PAYLOAD, Tag, Traffic
from gossamer.core.tensors.values import is_finite
from gossamer.errors import CommError, DataRace, LinkFailed, PayloadNotFinite, PeerLost
from gossamer.runtime.messaging.mailbox import Incoming, Mailbox
from gossamer.sim.clock import VirtualLoop, to_ns
from gossamer.sim.network.links import Flow, SimNetwork


def of_earlier_round(tag: Tag, round_index: int) -> bool:
    """Return whether a message left its sender before the boundary before `round_index`."""
    if tag.kind == "join":  # a donor hands its state over just after it has passed
        return tag.round_index <= round_index
    return tag.round_index < round_index


def flow_to_json(flow: Flow) -> dict[str, Any]:
    """Return a flow as JSON, without its progress."""
    return {
        "src": flow.src,
        "dst": flow.dst,
        "num_bytes": flow.num_bytes,
        "tag": flow.tag._asdict(),
        "control": flow.traffic is CONTROL,
    }


def flow_from_json(saved: dict[str, Any]) -> Flow:
    """A new flow whose payload nobody waits for."""
    fields = dict(saved)
    tag = Tag(**fields.pop("tag"))
    traffic = CONTROL if fields.pop("control") else PAYLOAD
    return Flow(tag=tag, traffic=traffic, on_done=lambda flow, error: None, **fields)


def digest(payload: Tensor, traffic: Traffic) -> int:
    """Return a number that changes when the payload does; 0 where nobody looks at its values."""
    return checksum(payload) if traffic.is_checked else 0


@dataclass(eq=False, slots=True, kw_only=True)
class SimMessage(Incoming):
    """One payload on its way, waiting in a mailbox, or taken; implements `Transfer`."""

    digest: int
    messages: SimMessages
    flow: Flow
    ack: asyncio.Future[None] | None = None

    @property
    def bytes_so_far(self) -> int:
        return self.flow.bytes_moved(self.messages.loop.time_ns())

    async def delivered(self) -> None:
        if self.error is not None:
            raise self.error
        if self.ack is None:
            self.ack = self.messages.loop.create_future()
            if not self.is_coming:
                self.ack.set_result(None)
        await self.ack

    def cancel(self) -> None:
        self.messages.withdraw(self)

    def acknowledge(self) -> None:
        """Report the outcome of the transfer to its sender."""
        if self.ack is None or self.ack.done():
            return
        if self.error is None:
            self.ack.set_result(None)
        else:
            self.ack.set_exception(self.error)
            self.ack.exception()  # awaited or not, it is not a lost error


class SimMessages:
    """The message service of a simulated run.

    Attributes:
        boxes: the mailbox of each peer id, which also learns of lost and returned peers.
    """

    def __init__(self, loop: VirtualLoop, network: SimNetwork, num_peers: int) -> None:
        self.loop = loop
        self.network = network
        self.boxes = [Mailbox[SimMessage](peer_id) for peer_id in range(num_peers)]
        self._in_flight: dict[Flow, SimMessage] = {}
        self._alive = [True] * num_peers  # there is a process
        self._cut_off: set[tuple[int, int]] = set()  # (peer, peer that it could not reach)
        self._logs: dict[
            int, dict[str, list[dict[str, Any]]]
        ] = {}  # by round of an open checkpoint
        # The newest digest: in which event, of what, in which version.
        self._digest = 0
        self._digested: tuple[int, weakref.ref[Tensor], int] | None = None

    def start_log(self, round_index: int) -> None:
        """Note the transfers of earlier rounds that start or are cancelled from now on."""
        self._logs[round_index] = {"started": [], "cancelled": []}

    def take_log(self, round_index: int) -> dict[str, list[dict[str, Any]]]:
        """Return what was noted since `start_log`, and stop."""
        return self._logs.pop(round_index)

    def _note(self, what: str, flow: Flow) -> None:
        for round_index, log in self._logs.items():
            if of_earlier_round(flow.tag, round_index):
                log[what].append({"time_ns": self.loop.time_ns(), "flow": flow_to_json(flow)})

    # --------------------------------------------------------------------------------- transfers

    def send(self, src: int, sent: Outgoing, num_bytes: int) -> SimMessage:
        """Start a transfer of `num_bytes` on the network."""
        dst, tag = sent.dst, sent.tag
        flow = Flow(src, dst, num_bytes, tag, self._arrive, sent.traffic)
        message = SimMessage(
            (src, tag),
            payload=sent.payload,
            messages=self,
            flow=flow,
            digest=self._digest_of(sent.payload, sent.traffic),
        )
        self._in_flight[flow] = message
        if self.boxes[src].is_lost(dst):
            self._break_off(message, PeerLost(f"worker {dst} is gone"))
        elif self._alive[dst]:
            self.boxes[dst].announce(message)
            self.network.start(flow)
            self._note("started", flow)
        else:
            self._expire(message)
        return message

    def _digest_of(self, payload: Tensor, traffic: Traffic) -> int:
        """Return `digest`, computed once for a payload that goes or comes to many in one event."""
        if not traffic.is_checked or payload.is_meta:
            return 0
        event = self.loop.num_events
        version = payload._version
        known = self._digested
        if known is None or known[1]() is not payload or (known[0], known[2]) != (event, version):
            self._digest = checksum(payload)
            self._digested = event, weakref.ref(payload), version
        return self._digest

    def _expire(self, message: SimMessage) -> None:
        """Let a message fail after the keepalive: there is no process at one of its ends."""
        src = message.key[0]
        broken = LinkFailed(f"the connection of worker {src} to worker {message.flow.dst} broke")
        when_ns = self.loop.time_ns() + to_ns(self.network.settings.keepalive)
        self.loop.call_at_ns(when_ns, self._break_off, message, broken)

    def _break_off(self, message: SimMessage, error: CommError) -> None:
        """End a transfer at both ends now; no effect once it has arrived or failed."""
        if self._in_flight.pop(message.flow, None) is not None:
            self.network.cancel(message.flow)
            self.boxes[message.flow.dst].fail(message, error)
            message.acknowledge()

    def _arrive(self, flow: Flow, error: CommError | None) -> None:
        """Deliver the payload of a finished flow, or report its error to both ends."""
        message = self._in_flight.pop(flow, None)
        if message is None:
            return
        src, box = flow.src, self.boxes[flow.dst]
        payload = message.payload  # None: it has failed on its way
        if payload is not None and self._digest_of(payload, flow.traffic) != message.digest:
            raise DataRace(
                f"worker {src} wrote to a payload on its way to worker {flow.dst} ({flow.tag}); "
                f"send a copy, or wait for `delivered()` first"
            )
        if error is None:
            error = box.refusal(src, flow.tag) or _damage(message)
        elif not self.network.is_up(src, flow.dst):
            self._cut_off |= {(src, flow.dst), (flow.dst, src)}
        if error is not None:
            box.fail(message, error)
        elif payload is not None:
            # Without storage there is nothing that the sender could still write to.
            message.payload = payload if payload.is_meta else payload.clone()
            box.arrive(message)
        if message.ack is not None:  # later calls of `delivered` return at once
            delay_ns = max(1, self.network.latency_ns(src, flow.dst))
            self.loop.call_at_ns(self.loop.time_ns() + delay_ns, message.acknowledge)

    def withdraw(self, message: SimMessage) -> None:
        """Cancel a transfer; a payload that was not yet received never will be."""
        src = message.key[0]
        if self._in_flight.pop(message.flow, None) is not None:
            self.network.cancel(message.flow)
            self._note("cancelled", message.flow)
        elif message.state != "arrived":
            return
        error = LinkFailed(f"worker {src} cancelled the transfer")
        self.boxes[message.flow.dst].fail(message, error)
        message.acknowledge()

    async def settled(self, peer_id: int) -> None:
        """Wait until all that a peer has sent has arrived or has failed."""
        for message in [m for m in self._in_flight.values() if m.key[0] == peer_id]:
            with suppress(CommError):
                await message.delivered()

    # --------------------------------------------------------------------------------- processes

    def kill(self, peer_id: int) -> None:
        """End a process: drop its mailbox, and break its transfers."""
        self._alive[peer_id] = False
        self.boxes[peer_id] = Mailbox(peer_id)
        for message in list(self._in_flight.values()):
            if peer_id in (message.key[0], message.flow.dst):
                self.network.cancel(message.flow)
                self._expire(message)

    def revive(self, peer_id: int) -> None:
        """Start a process anew, with an empty mailbox."""
        self._alive[peer_id] = True
        self.boxes[peer_id] = Mailbox(peer_id)

    def is_alive(self, peer_id: int) -> bool:
        return self._alive[peer_id]

    def peer_lost(self, peer_id: int, peer: int) -> None:
        """Fail all transfers between a process and a peer that it considers gone."""
        self.boxes[peer_id].peer_lost(peer)
        lost = PeerLost(f"worker {peer} is gone")
        for message in list(self._in_flight.values()):
            if {peer_id, peer} == {message.key[0], message.flow.dst}:
                self._break_off(message, lost)

    def unreached(self, peer_id: int) -> tuple[int, ...]:
        """Return the peers that a transfer of this one failed to reach, and still cannot."""
        self._cut_off = {ends for ends in self._cut_off if not self.network.is_up(*ends)}
        return tuple(sorted(peer for own, peer in self._cut_off if own == peer_id))


def _damage(message: SimMessage) -> CommError | None:
    """Return why the values of a message must not be used; None where they may."""
    if not message.flow.traffic.is_checked or message.payload is None or is_finite(message.payload):
        return None
    return PayloadNotFinite(f"worker {message.key[0]} sent values that are not finite")
