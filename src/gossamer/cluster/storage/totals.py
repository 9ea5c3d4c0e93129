"""Sums of the reports that workers make at their boundaries, for progress and the summary."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import reduce
from typing import Any


@dataclass(frozen=True)
class Totals:
    """Sums over processes and sessions. Times in seconds, summed over workers."""

    samples: int = 0
    time_s: float = 0.0
    train_time_s: float = 0.0
    failed_transfers: int = 0
    bytes_by_kind: dict[str, int] = field(default_factory=dict)
    records: dict[str, dict[str, float]] = field(default_factory=dict)  # name: count, mean

    @classmethod
    def of(cls, fields: Mapping[str, Any]) -> Totals:
        """Return the totals that a process reports; its other fields are left out."""
        known = {name: fields[name] for name in cls.__dataclass_fields__ if name in fields}
        if "bytes_by_kind" not in known and fields.get("bytes_sent"):  # as a coordinator knows it
            known["bytes_by_kind"] = {"unknown": fields["bytes_sent"]}
        return cls(**known)

    @property
    def utilization(self) -> float:
        """Return the share of the workers' time that they spent training."""
        return min(1.0, self.train_time_s / self.time_s) if self.time_s > 0 else 0.0

    def count(self, name: str) -> int:
        """Return how often something was recorded."""
        return int(self.records.get(name, {"count": 0})["count"])

    @property
    def bytes_sent(self) -> int:
        return sum(self.bytes_by_kind.values())

    def plus(self, other: Totals) -> Totals:
        """Return the sum of these totals and `other`."""
        kinds = dict(self.bytes_by_kind)
        for kind, num_bytes in other.bytes_by_kind.items():
            kinds[kind] = kinds.get(kind, 0) + num_bytes
        records = dict(self.records)
        for name, cell in other.records.items():
            mine = records.get(name, {"count": 0.0, "mean": 0.0})
            count = mine["count"] + cell["count"]
            total = mine["count"] * mine["mean"] + cell["count"] * cell["mean"]
            records[name] = {"count": count, "mean": total / count}
        return Totals(
            samples=self.samples + other.samples,
            time_s=self.time_s + other.time_s,
            train_time_s=self.train_time_s + other.train_time_s,
            failed_transfers=self.failed_transfers + other.failed_transfers,
            bytes_by_kind=dict(sorted(kinds.items())),
            records=dict(sorted(records.items())),
        )


class RunTotals:
    """The totals of a run, from reports that each count from the start of their process.

    Args:
        earlier: the totals of earlier sessions.
    """

    def __init__(self, earlier: Mapping[str, Any]) -> None:
        self._earlier = Totals.of(earlier)
        self._former: dict[int, Totals] = {}  # by peer id, of its processes that have ended
        self._present: dict[int, Mapping[str, Any]] = {}  # the newest reports
        self.samples = self._earlier.samples
        self.bytes_sent = self._earlier.bytes_sent

    def restart(self, peer_id: int) -> None:
        """Note that a peer has a new process; the totals of its previous one are kept."""
        self._former[peer_id] = self._of(peer_id)
        self._present.pop(peer_id, None)

    def report(self, peer_id: int, fields: Mapping[str, Any]) -> float | None:
        """Take the totals in an event, if any; return the samples a second since the last ones."""
        if "bytes_sent" not in fields and "samples" not in fields:
            return None
        before = self._present.get(peer_id, {})
        samples = fields.get("samples", 0) - before.get("samples", 0)
        num_bytes = fields.get("bytes_sent", 0) - before.get("bytes_sent", 0)
        seconds = fields.get("time_s", 0.0) - before.get("time_s", 0.0)
        if before and (samples < 0 or num_bytes < 0):  # only a launcher sees processes start
            self.restart(peer_id)
            return self.report(peer_id, fields)
        self._present[peer_id] = fields
        self.samples += samples
        self.bytes_sent += num_bytes
        return samples / seconds if samples and seconds > 0 else None

    def _of(self, peer_id: int) -> Totals:
        return self._former.get(peer_id, Totals()).plus(Totals.of(self._present.get(peer_id, {})))

    def _of_each(self) -> list[Totals]:
        return [self._of(peer_id) for peer_id in sorted({*self._former, *self._present})]

    def sum(self) -> Totals:
        """Return the totals of all processes and sessions."""
        return reduce(Totals.plus, self._of_each(), self._earlier)

    def summary(self, num_workers: int) -> dict[str, Any]:
        """Return the totals' entries of a run's summary; `retries` are the most of one worker."""
        totals = self.sum()
        return {
            "samples": totals.samples,
            "train_time_s": totals.train_time_s / num_workers,
            "blocked_time_s": max(0.0, totals.time_s - totals.train_time_s) / num_workers,
            "utilization": totals.utilization,
            "bytes_sent": round(totals.bytes_sent / num_workers),
            "bytes_sent_total": totals.bytes_sent,
            "bytes_by_kind": totals.bytes_by_kind,
            "failed_transfers": totals.failed_transfers,
            "retries": max((own.count("retries") for own in self._of_each()), default=0),
            "failed_exchanges": totals.count("failed_exchanges"),
            "records": totals.records,
        }


class RoundTotals:
    """The totals of a run by round; a round is complete when all who take part have done it.

    Args:
        num_workers: that the run was planned for.
        earlier: the last "round" or "stopped" event of the session that this one resumes.
        num_syncers: with the peer ids after the workers'; what they send and record counts too.
    """

    def __init__(
        self,
        num_workers: int,
        earlier: Mapping[str, Any] | None = None,
        *,
        num_syncers: int = 0,
    ) -> None:
        self._num_workers = num_workers
        num_peers = num_workers + num_syncers
        self._former = [Totals() for _ in range(num_peers)]  # of processes that have ended
        self._present = [Totals() for _ in range(num_peers)]
        self._passed: dict[int, int] = {}  # worker: rounds completed
        self._losses: dict[int, dict[int, float]] = {}  # by round, worker
        self._began_s: float | None = None
        self._latest_s = 0.0
        self.rounds_reported = 0 if earlier is None else int(earlier["round"])
        self._earlier = Totals() if earlier is None else Totals.of(earlier["totals"])
        self._earlier_s = 0.0 if earlier is None else float(earlier["time_s"])

    def started(self, worker: int) -> None:
        """Note that a worker has a new process; the totals of its previous one are kept."""
        self._former[worker] = self._former[worker].plus(self._present[worker])
        self._present[worker] = Totals()
        self._passed.pop(worker, None)

    def boundary(self, worker: int, fields: Mapping[str, Any], now_s: float) -> None:
        """Record the report of a worker that has passed a boundary, or has ended."""
        if self._began_s is None:
            self._began_s = now_s
        self._latest_s = now_s
        self._present[worker] = Totals.of(fields)
        completed = int(fields["round"])
        self._passed[worker] = completed
        loss = fields.get("loss")
        if loss is not None and completed > self.rounds_reported:
            self._losses.setdefault(completed, {})[worker] = float(loss)

    def told(self, peer_id: int, fields: Mapping[str, Any]) -> None:
        """Record the totals that a syncer reports."""
        self._present[peer_id] = Totals.of(fields)

    def complete(self, taking_part: Sequence[int], now_s: float) -> list[dict[str, Any]]:
        """Return an event for each round that all of `taking_part` have newly completed."""
        if not taking_part:
            return []
        done = min(self._passed.get(worker, -1) for worker in taking_part)
        return [self._round(index, now_s) for index in range(self.rounds_reported + 1, done + 1)]

    def _round(self, index: int, now_s: float) -> dict[str, Any]:
        losses = self._losses.pop(index, {})
        self.rounds_reported = index
        totals = self.totals
        return {
            "round": index,
            "time_s": self.time_s(now_s),
            "train_loss": sum(losses.values()) / len(losses) if losses else None,
            "workers": len(losses),
            "utilization": self.utilization,
            "samples_total": totals.samples,
            "bytes_sent_total": totals.bytes_sent,
            "totals": asdict(totals),
        }

    def standing(self, now_s: float) -> dict[str, Any]:
        """Return the fields of a stop's event: the work so far, of incomplete rounds too."""
        totals = asdict(self.totals)
        return {"round": self.rounds_reported, "time_s": self.time_s(now_s), "totals": totals}

    def time_s(self, now_s: float) -> float:
        """Return the seconds since the first worker began, earlier sessions included."""
        return self._earlier_s + (0.0 if self._began_s is None else now_s - self._began_s)

    @property
    def totals(self) -> Totals:
        """Return the totals of all workers and sessions."""
        total = self._earlier
        for former, present in zip(self._former, self._present, strict=True):
            total = total.plus(former).plus(present)
        return total

    @property
    def utilization(self) -> float:
        """Return the share of the workers' time that they spent training."""
        totals = self.totals
        return min(1.0, totals.train_time_s / totals.time_s) if totals.time_s > 0 else 0.0

    @property
    def retries(self) -> int:
        """Return the most repetitions of collectives by one worker, in this session."""
        both = [f.plus(p).records for f, p in zip(self._former, self._present, strict=True)]
        return int(max(records.get("retries", {"count": 0})["count"] for records in both))

    def summary(self) -> dict[str, Any]:
        """Return the totals' entries of a run's summary; its time is that of the last event."""
        totals = self.totals
        workers = self._num_workers
        return {
            "samples": totals.samples,
            "time_s": self.time_s(self._latest_s),
            "train_time_s": totals.train_time_s / workers,
            "blocked_time_s": max(0.0, totals.time_s - totals.train_time_s) / workers,
            "utilization": self.utilization,
            "bytes_sent": round(totals.bytes_sent / workers),
            "bytes_sent_total": totals.bytes_sent,
            "bytes_by_kind": totals.bytes_by_kind,
            "failed_transfers": totals.failed_transfers,
            "retries": self.retries,
            "failed_exchanges": int(totals.records.get("failed_exchanges", {"count": 0})["count"]),
            "records": totals.records,
        }
