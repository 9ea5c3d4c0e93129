"""Finds what is wrong with a run now, and since when, for progress lines, `status` and the page.

A process is in trouble long before the deadline evicts it. Nothing is decided by these findings.
"""

import math
from collections.abc import Mapping
from typing import NamedTuple

from gossamer.runtime.membership.protocol import Trouble, TroubleKind
from gossamer.runtime.membership.records import LEFT_IN_ORDER, MemberRecord
from gossamer.runtime.membership.state_machine import Membership

SILENT_S = 5.0  # processes report every second
STALLED_S, STALLED_STEPS = 10.0, 5  # without progress; whichever takes longer


class _Finding(NamedTuple):
    kind: TroubleKind
    text: str
    since_s: float


class TroubleWatch:
    """The troubles of a run. One that turns into another, as silence into a loss, keeps its time.

    Args:
        lost_at_s: by peer id, the times of losses before this watch began.
    """

    def __init__(self, lost_at_s: Mapping[int, float]) -> None:
        self._found: dict[int | None, _Finding] = {
            peer_id: _Finding("lost", "", at_s) for peer_id, at_s in lost_at_s.items()
        }
        self._looked_s, self._woke_s = math.inf, -math.inf
        self._met: set[int] = set()  # the processes that have reached this coordinator

    def look(self, membership: Membership, note: str, now_s: float) -> None:
        """Renew the findings; `note` says what the run waits for."""
        if now_s - self._looked_s > SILENT_S / 2:
            self._woke_s = now_s
        self._looked_s = now_s
        has_slept = now_s - self._woke_s < SILENT_S  # then the silence may be the coordinator's
        found: dict[int | None, _Finding] = {}
        self._met.update(record.worker for record in membership.seats if record.attached)
        is_running = any(r.phase == "running" and r.worker in self._met for r in membership.seats)
        # Syncers first: a line has room for few troubles, and theirs concern all sites.
        for record in sorted(membership.seats, key=lambda record: record.role != "syncer"):
            if has_slept and record.alive and record.worker not in self._found:
                continue
            if finding := _finding(record, membership, now_s):
                text = f"{record.label(membership.plan)} {finding.text}"
                # At a resume it is only starting, and `note` says that the run waits for it.
                is_told = is_running or record.worker in self._met
                found[record.worker] = finding._replace(text=text if is_told else "")
        if note:
            found[None] = _Finding("waiting", note, now_s)
        self._found = {
            key: new._replace(since_s=self._found.get(key, new).since_s)
            for key, new in found.items()
        }

    def troubles(self, now_s: float) -> tuple[Trouble, ...]:
        """Return the findings of the last look."""
        return tuple(
            Trouble(kind=kind, text=text, age_s=max(0.0, now_s - since_s), worker=peer_id)
            for peer_id, (kind, text, since_s) in self._found.items()
            if text
        )


def _finding(record: MemberRecord, membership: Membership, now_s: float) -> _Finding | None:
    """Return what is wrong with a process, in words that follow its name."""
    if not record.alive:
        text = "has left" if record.cause in LEFT_IN_ORDER else "is lost"
        if record.role == "worker" and _has_training_sites(membership):
            text += ", and the others train on"
        is_missed = _is_missed(record, membership)
        return _Finding("lost", text, record.last_report_s) if is_missed else None
    if _is_silent(record, now_s):
        return _Finding("silent", "is silent", record.last_report_s)
    for peer_id, since_s in record.unreached.items():
        if peer_id < len(membership.seats) and now_s - since_s > SILENT_S:
            peer = membership.seats[peer_id]
            if peer.alive and not _is_silent(peer, now_s):  # else the trouble is the peer's
                return _Finding("cut off", f"cannot reach {peer.label(membership.plan)}", since_s)
    if record.phase != "running" or record.waiting_for_peer or record.busy:
        return None
    speed = record.steps_per_s
    allowed_s = max(STALLED_S, STALLED_STEPS / speed if speed else membership.plan.deadline_s / 2)
    since_s = max(record.last_progress_s, record.busy_until_s)
    text = "is in its first step" if record.starting else "makes no progress"
    return _Finding("stalled", text, since_s) if now_s - since_s > allowed_s else None


def _has_training_sites(membership: Membership) -> bool:
    workers = [record for record in membership.seats if record.role == "worker"]
    return membership.phase == "running" and any(record.phase == "running" for record in workers)


def _is_silent(record: MemberRecord, now_s: float) -> bool:
    return now_s - record.last_report_s > SILENT_S


def _is_missed(record: MemberRecord, membership: Membership) -> bool:
    """Return whether the run still counts on a process that has ended, or on its own data."""
    if record.phase != "lost" or not record.incarnation:
        return False
    if membership.phase == "ended" or membership.is_stopping:
        return False
    if membership.phase == "gathering" and record.cause in LEFT_IN_ORDER:  # an ordinary resume
        return False
    return not record.retired or record.worker in membership.attendance.away(membership.seats)
