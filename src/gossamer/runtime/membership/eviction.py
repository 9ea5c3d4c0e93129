"""Finds the worker to evict when a round cannot be completed with it.

Two workers may be unable to reach each other while the coordinator reaches both. An all-reduce then
fails each time it is repeated, until one of the two has left, with the cause `link`. It joins again
when the link is back. Methods that mix with only some of the others continue, and lose nobody.

A worker has to leave if it has spoilt three attempts at an average, or alone has voted against
thirty. It ends itself if it notices that. A faulty worker may not notice, so its peers blame it
(`ctx.blame`), and the coordinator evicts a worker that half of all blame.

A worker whose messages are mislabelled, as with an earlier round number or a wrong phase, looks
like a slow one to its peers. Only the coordinator knows that it is waiting too, and evicts a worker
that all wait for in vain. A broken link looks the same at first, so this takes at least 3.5
keepalives (`RunSpec.link_check_s`), in which the transports would report it. A worker that was
evicted as faulty joins again once, and ends if it is soon evicted a second time.
"""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from gossamer.errors import WorkerFaulty
from gossamer.runtime.membership.protocol import View
from gossamer.runtime.membership.records import MemberRecord, workers_of
from gossamer.runtime.membership.spec import RunSpec

Link = tuple[int, int]  # lower index first
FAULTY = "faulty"  # cause of a loss: its links work, and its peers cannot use its messages
_IN_VAIN_MAX = 2.5  # deadlines; the first timeout may date from when the peer was only late
_SOON = 100  # rounds; if they are short, this many may pass until a worker is back


class Eviction(NamedTuple):
    """The worker to evict; `cause` and `reason` as in the `Loss` message."""

    worker: int
    cause: str
    reason: str


def choose_eviction(
    records: Sequence[MemberRecord], now_s: float, plan: RunSpec
) -> Eviction | None:
    """Return the worker to evict; None while the round can be completed."""
    if plan.num_syncers:  # workers depend on each other only in the final average of `gm.join`
        done = [r for r in records if r.rounds_completed >= plan.num_rounds and r.role == "worker"]
        return (
            _blamed(done)
            or _cut_off(records, now_s, plan.deadline_s, among=done)
            or _awaited_in_vain(records, now_s, plan)
        )
    return (
        _blamed(records)
        or _cut_off(records, now_s, plan.deadline_s)
        or _awaited_in_vain(records, now_s, plan)
        or _last_in_deadlock(records, now_s, plan)
    )


def note_waits(
    records: Sequence[MemberRecord],
    record: MemberRecord,
    in_vain_s: Sequence[tuple[int, float]],
    now_s: float,
) -> None:
    """Count a worker's timeouts, but only while all wait: a slow worker delays the others too."""
    before = record.in_vain_s
    record.in_vain_s = {}
    if not in_vain_s or not _all_repeat(records):
        return
    running = _running_workers(records)
    for peer, total_s in (wait for wait in in_vain_s if wait[0] in running):  # joiners have leases
        first_s, last_s, since_s = before.get(peer, (total_s, total_s, now_s))
        if total_s < last_s:  # a message has come meanwhile
            first_s, since_s = total_s, now_s
        record.in_vain_s[peer] = first_s, total_s, since_s


def check_sound(view: View, worker: int) -> None:
    """Raise `WorkerFaulty` if a worker was evicted as faulty, and again soon after its return.

    It would stop the others after each return. A new process with its index may try again.
    """
    own = [loss for loss in view.losses if loss.worker == worker][-2:]
    if [loss.cause for loss in own] == [FAULTY] * 2 and own[1].round - own[0].round <= _SOON:
        raise WorkerFaulty(f"worker {worker} was evicted twice: {own[1].reason}", (worker,))


def is_missed(records: Iterable[MemberRecord], worker: int) -> bool:
    """Return whether an average is repeated because this worker cannot be reached."""
    return any(s.phase == "running" and s.repeats and worker in s.unreached for s in records)


def is_irreplaceable(records: Iterable[MemberRecord], record: MemberRecord) -> bool:
    """Return whether a running worker is the only one with a state of the run."""
    if record.phase != "running" or record.role != "worker":
        return False
    others = [s for s in records if s.role == "worker" and s is not record]
    return not any(
        s.phase in ("running", "finished") or (s.alive and s.checkpoint_rounds) for s in others
    )


def cut_from(records: Sequence[MemberRecord], joiner: MemberRecord) -> list[int]:
    """Return the running workers that a joiner cannot reach, if it was evicted for that before.

    If it joined before the links are back, it would stop the others again.
    """
    if joiner.cause != "link":
        return []
    ends = _ends(_broken_links(records), joiner.worker)
    return [r.worker for r in records if r.worker in ends and r.phase == "running"]


def link_advice(ends: Iterable[MemberRecord]) -> str:
    """Return what to do about broken links between these processes."""
    expiry = next((record.expiry for record in ends if record.expiry), None)
    return expiry or "look at firewalls, routes and --advertise"


def _broken_links(records: Iterable[MemberRecord]) -> dict[Link, float]:
    """Return the links that one end has reported as broken, with the time of the first report."""
    links: dict[Link, float] = {}
    for record in records:
        for peer, since_s in record.unreached.items():
            link = (min(record.worker, peer), max(record.worker, peer))
            links[link] = min(since_s, links.get(link, since_s))
    return links


def _ends(links: Iterable[Link], worker: int) -> list[int]:
    """Return the other ends of a worker's links, in order."""
    return sorted(a + b - worker for a, b in links if worker in (a, b))


def _cut_off(
    records: Sequence[MemberRecord],
    now_s: float,
    timeout_s: float,
    among: Sequence[MemberRecord] | None = None,
) -> Eviction | None:
    """Return the worker with the most broken links, then the one with the highest index.

    Only links between workers that repeat an average of the same round count, and with `among`
    only those between these. Workers whose certificates have expired go first.
    """
    candidates = records if among is None else among
    stuck = {r.worker: r for r in candidates if r.phase == "running" and r.repeats}
    links = {
        (a, b): since_s
        for (a, b), since_s in _broken_links(stuck.values()).items()
        if a in stuck and b in stuck and stuck[a].round_started == stuck[b].round_started
    }
    if all(now_s - since_s < timeout_s for since_s in links.values()):
        return None
    expired = [worker for worker in stuck if stuck[worker].expiry and _ends(links, worker)]
    worst = max(expired or stuck, key=lambda worker: (len(_ends(links, worker)), worker))
    return _of_links(records, worst, _ends(links, worst))


def of_overdue(
    records: Sequence[MemberRecord], record: MemberRecord, reason: str, now_s: float, plan: RunSpec
) -> Eviction:
    """Return the eviction of an overdue process: for a broken link, unless it hangs by itself.

    The other ends of such links get a new lease, as the same links may have held them up.
    """
    reporting = {
        s.worker for s in records if s.alive and now_s - s.last_report_s <= plan.deadline_s
    }
    ends = [end for end in _ends(_broken_links(records), record.worker) if end in reporting]
    if not ends or record.trains or record.worker not in reporting or record.busy is not None:
        return Eviction(record.worker, "hang", reason)
    for end in ends:
        records[end].last_progress_s = now_s
    return _of_links(records, record.worker, ends)


def _of_links(records: Sequence[MemberRecord], worst: int, ends: list[int]) -> Eviction:
    """Return the eviction of a worker whose links to `ends` are broken."""
    syncers = [record.worker for record in records if record.role == "syncer"]
    names = {p: f"syncer {syncers.index(p)}" if p in syncers else f"worker {p}" for p in ends}
    peers = " and ".join(f"{names[p]} ({records[p].address})" for p in ends[:8])
    peers += " and others" if len(ends) > 8 else ""
    return Eviction(
        worst,
        "link",
        f"it ({records[worst].address}) and {peers} cannot reach each other: "
        f"{link_advice(records[end] for end in (worst, *ends))}",
    )


def _blamed(records: Sequence[MemberRecord]) -> Eviction | None:
    """Return the worker with the highest index among those that half of all blame, or more."""
    running = {record.worker: record.blame for record in records if record.phase == "running"}
    # A blame no longer counts when one of its workers has left: that one may have been the cause.
    blames = {w: b for w, b in running.items() if b is not None and running.keys() >= {*b.workers}}
    for worker in sorted(running, reverse=True) if blames else ():
        reasons = [b.reason for b in blames.values() if worker in b.workers]
        if 2 * len(reasons) >= len(running):
            return Eviction(worker, FAULTY, reasons[0])
    return None


def _running_workers(records: Sequence[MemberRecord]) -> dict[int, MemberRecord]:
    """Return the members of averages by index; syncers take part in none."""
    return {record.worker: record for record in workers_of(records) if record.phase == "running"}


def _all_repeat(records: Sequence[MemberRecord]) -> bool:
    """Return whether all workers are in a repeated average of one round, on working links.

    They need not all wait at this moment: the arithmetic on a large model takes time as well.
    """
    running = _running_workers(records)
    return len({record.round_started for record in running.values()}) == 1 and all(
        s.repeats
        and not s.trains
        and (s.busy is None or s.busy.at_most_s is None)
        and running.keys().isdisjoint(s.unreached)
        for s in running.values()
    )


def _awaited_in_vain(
    records: Sequence[MemberRecord], now_s: float, plan: RunSpec
) -> Eviction | None:
    """Return the worker that the others have waited for longest, if one did for too long.

    A broken link looks the same until it is reported, so the transports get the time to find one.
    """
    running = _running_workers(records)
    counted = [
        (peer, total_s - first_s, since_s)
        for record in running.values()
        for peer, (first_s, total_s, since_s) in record.in_vain_s.items()
        if peer in running
    ]
    is_due = any(
        wait_s >= _IN_VAIN_MAX * plan.deadline_s and now_s - since_s >= plan.link_check_s
        for _, wait_s, since_s in counted
    )
    if not is_due or not _all_repeat(records):
        return None
    waits = [(peer, wait_s) for peer, wait_s, _ in counted]
    worst = max(sorted(dict(waits)), key=lambda peer: sum(s for p, s in waits if p == peer))
    reason = (
        "the other workers have waited in vain for this worker's messages, although it is in the "
        "same round and can be reached: check that all workers run the same code"
    )
    return Eviction(worst, FAULTY, reason)


def _last_in_deadlock(
    records: Sequence[MemberRecord], now_s: float, plan: RunSpec
) -> Eviction | None:
    """Return the worker that is furthest behind, if all wait for each other."""
    present = [record for record in records if record.phase in ("running", "joining")]
    stuck = [record for record in present if record.phase == "running" and record.waiting_for_peer]
    deadline_s = plan.deadline_s
    if any(
        record.in_vain_s for record in stuck
    ):  # `_awaited_in_vain` chooses better, and gets the time for it
        more_s = deadline_s + max(2 * _IN_VAIN_MAX * deadline_s, deadline_s + plan.link_check_s)
    else:
        more_s = max(deadline_s, plan.link_check_s - deadline_s)
    if not stuck or any(now_s <= record.due_s(plan) + more_s for record in present):
        return None
    last = min(stuck, key=lambda record: (record.round_started, -record.worker))
    reason = f"all have waited for each other for {deadline_s + more_s:g} s"
    return _cut_off(records, now_s, 0.0) or Eviction(last.worker, "hang", reason)
