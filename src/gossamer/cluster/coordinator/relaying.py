"""The coordinator's part for sites that accept no connection: their relay, and its pings."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Literal

from gossamer.cluster.coordinator.gate import Gate
from gossamer.cluster.net.addresses import Answer, dial
from gossamer.cluster.net.certs import peer_id_of, peer_name
from gossamer.cluster.net.keepalive import CONNECT_KEEPALIVES, grown
from gossamer.cluster.relay.protocol import RELAYS_MAX, MemberPort, Server
from gossamer.cluster.relay.server import RelayService
from gossamer.notices import notify
from gossamer.runtime.membership.protocol import Roster
from gossamer.runtime.membership.records import MemberRecord
from gossamer.runtime.membership.spec import EventRefused, Ping, RunSpec


class Relaying:
    """The coordinator's own relay, the other relays, and which processes can be dialled.

    Args:
        records: returns the current records of the run's processes.
    """

    def __init__(
        self,
        plan: RunSpec,
        records: Callable[[], Sequence[MemberRecord]],
        gate: Gate,
    ) -> None:
        self._plan = plan
        self._records = records
        self._gate = gate
        self._can_be_dialled: dict[int, bool] = {}  # by peer id, as it was when it joined
        self._heard_at: dict[Server, float] = {}  # of the other relays
        self.relay = RelayService(
            self._is_member, lambda name: gate.editions.get(name, 0), plan.keepalive_s
        )

    def note_join(self, peer_id: int, *, can_be_dialled: bool) -> None:
        """Record whether the address of a process that has joined accepts connections."""
        self._can_be_dialled[peer_id] = can_be_dialled

    async def ping(self, ping: Ping, keepalive_s: float) -> Answer | Literal["absent"]:
        """Return whether a process that has lost its connection is still there.

        One that cannot be dialled shows that at the relay, which it connects to again at once.
        """
        can_be_dialled = self._can_be_dialled.get(ping.worker)  # None: it joined an earlier process
        answer: Answer | Literal["absent"] = "absent"
        if can_be_dialled is not False:
            answer = await dial(ping.address, keepalive_s)
        if can_be_dialled or answer == "accepted":
            return answer
        port = MemberPort(owner=self._name_of(ping.worker), address=ping.address)
        for _ in range(8 * CONNECT_KEEPALIVES):
            await asyncio.sleep(keepalive_s / 8)
            if self.relay.is_listening(port):
                return "accepted"
        return "absent" if answer == "refused" else answer

    def announce(self, relay: Server, *, has_ended: bool) -> Roster:
        """Note that another relay is alive, and return whom it serves. Raises `EventRefused`."""
        if relay not in self._heard_at:
            if len(self._heard_at) == RELAYS_MAX:
                raise EventRefused(
                    "relays", f"a run has at most {RELAYS_MAX} relays", permanent=True
                )
            notify(
                "relay_changed",
                f"the relay at {relay.address} has come, and is used in place of this one",
            )
        self._heard_at[relay] = asyncio.get_running_loop().time()
        self.tick()
        joined = [self._name_of(record.worker) for record in self._records() if record.address]
        return Roster(members=tuple(joined), editions=self._gate.editions, has_ended=has_ended)

    def tick(self) -> None:
        """Forget silent relays, and end the tunnels of revoked certificates."""
        silence_max_s = CONNECT_KEEPALIVES * grown(self._plan.keepalive_s)
        until_s = asyncio.get_running_loop().time() - silence_max_s
        for relay in [relay for relay, at_s in self._heard_at.items() if at_s < until_s]:
            del self._heard_at[relay]
            self._gate.forget(relay.holder)
            notify(
                "relay_gone",
                f"the relay at {relay.address} is gone; this coordinator relays meanwhile",
            )
        self.relay.name_others(tuple(self._heard_at))
        self.relay.shut_out_revoked()

    def _name_of(self, peer_id: int) -> str:
        return peer_name(peer_id, self._plan.num_workers, self._plan.num_syncers)

    def _is_member(self, name: str) -> bool:
        peer_id = peer_id_of(name, self._plan.num_workers, self._plan.num_syncers)
        records = self._records()
        if peer_id is None or peer_id >= len(records) or self._name_of(peer_id) != name:
            return False
        return bool(records[peer_id].address)
