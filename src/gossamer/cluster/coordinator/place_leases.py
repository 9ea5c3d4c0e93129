"""The leases by which the machines that share one `site.json` each hold a place of their own.

A place is a worker index, with the syncers at its site. Leases are not stored: machines renew
theirs all the time, and a new coordinator gives none until they have had the time to.
"""

from dataclasses import dataclass

from gossamer.runtime.membership.protocol import Place, PlaceRequest
from gossamer.runtime.membership.spec import EventRefused
from gossamer.runtime.membership.state_machine import Membership

RENEW_S = 0.5
LEASE_S = 5.0
SPARES_MAX = 1000  # for whose connections a coordinator has room


@dataclass
class _PlaceLease:
    machine: str
    renewed_s: float


@dataclass
class _Applicant:
    since_s: float
    asked_s: float = 0.0
    former: tuple[int, ...] = ()
    is_spare: bool = False


class PlaceLeases:
    """The holder of each place, and the machines that wait for one."""

    def __init__(self, now_s: float) -> None:
        self._started_s = self._asked_s = now_s
        self._leases: dict[int, _PlaceLease] = {}
        self._applicants: dict[str, _Applicant] = {}

    def spares(self, now_s: float) -> int:
        """Return the number of machines that wait because all places are taken."""
        return sum(a.is_spare and now_s < a.asked_s + LEASE_S for a in self._applicants.values())

    def answer(self, request: PlaceRequest, membership: Membership, now_s: float) -> Place:
        """Give, renew or end a machine's lease. Raises `EventRefused`."""
        self._expire(now_s)
        if request.first_nodes is not None:
            return self._of_first_node(request.first_nodes)
        machine = request.machine
        own = next((p for p, lease in self._leases.items() if lease.machine == machine), None)
        if request.leaves:
            self._applicants.pop(machine, None)
            if own is not None:
                del self._leases[own]
            return Place()
        places = [place for place in membership.plan.places if place <= request.last]
        if own is not None:
            answer = Place(worker=own)
        elif request.held is None:
            answer = self._choose(request, places, membership, now_s)
        else:
            is_kept = request.held in places and request.held not in self._leases
            answer = Place(worker=request.held if is_kept else None)
        if answer.worker is not None:
            self._leases[answer.worker] = _PlaceLease(machine, now_s)
            self._applicants.pop(machine, None)
        return answer

    def _expire(self, now_s: float) -> None:
        # If no machine was heard, this coordinator may have been frozen or cut off.
        unheard_s, self._asked_s = max(0.0, now_s - self._asked_s - LEASE_S / 2), now_s
        for place, lease in list(self._leases.items()):
            lease.renewed_s += unheard_s
            if now_s >= lease.renewed_s + LEASE_S:
                del self._leases[place]
        waiting = self._applicants.items()
        self._applicants = {key: own for key, own in waiting if now_s < own.asked_s + LEASE_S}

    def _choose(
        self, request: PlaceRequest, places: list[int], membership: Membership, now_s: float
    ) -> Place:
        """Return the best free place, once the holders of all better ones have proved to live.

        A replacement often comes before the loss is noticed, and has to fill that very gap: the
        place has checkpoints, and perhaps a syncer.
        """
        own = self._applicants.setdefault(request.machine, _Applicant(now_s))
        own.asked_s, own.former = now_s, request.former
        if now_s < self._started_s + LEASE_S:
            return Place(note="the coordinator has just started")
        if membership.is_stopping:
            return Place(note="the run is stopping")
        former = [place for place in request.former if place in places]
        wanted = {other.former[0] for other in self._applicants.values() if other.former}
        records = {record.worker: record for record in membership.seats}
        for place in former + [place for place in places if place not in wanted]:
            lease, record = self._leases.get(place), records.get(place)
            if lease is not None:
                is_confirmed = lease.renewed_s >= own.since_s
            elif record is not None and record.alive:
                is_confirmed = record.last_report_s >= own.since_s and not record.settling
            elif record is not None and (record.phase, membership.phase) == ("finished", "running"):
                continue
            else:
                return Place(worker=place)
            if not is_confirmed:
                return Place(note=f"the machine of site {place} is silent, and may be gone")
        own.is_spare = True
        note = f"all {len(places)} places are taken"
        if len(places) < len(membership.plan.places):
            note += " (a newer site.json has more)"
        return Place(note=note, is_spare=True)

    def _of_first_node(self, machines: tuple[str, ...]) -> Place:
        places = sorted(p for p, lease in self._leases.items() if lease.machine in machines)
        if len(places) > 1:
            text = (
                f"--node-rank: sites {places[0]} and {places[1]} both run in this --out; give each "
                f"site an --out or a torchrun --rdzv-id of its own, which its nodes share"
            )
            raise EventRefused("identity", text, permanent=True)
        if places:
            return Place(worker=places[0])
        return Place(note="no node 0 with this --out has one yet")
