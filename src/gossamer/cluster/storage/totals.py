"""Sums of the reports that workers make at their boundaries, for progress and the summary."""

import time
from collections.abc import Mapping
from dataclasses import dataclass, field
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


class RunClock:
    """The seconds since the first worker began, continued from an event of an earlier session."""

    def __init__(self, earlier: Mapping[str, Any] | None = None) -> None:
        self._earlier_s = 0.0 if earlier is None else float(earlier["time_s"])
        self._began_s: float | None = None

    def start(self, ago_s: float = 0.0) -> None:
        """Start the clock, unless it runs."""
        if self._began_s is None:
            self._began_s = time.monotonic() - ago_s

    def time_s(self, ago_s: float = 0.0) -> float:
        """Return the run's time, now or so many seconds ago."""
        if self._began_s is None:
            return self._earlier_s
        return self._earlier_s + time.monotonic() - ago_s - self._began_s
