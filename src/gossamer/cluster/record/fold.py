"""The fold of the events of any set of processes into the record of their run.

It has no clock and no disk. Launchers and journals feed it as the run goes, and take each round
from `complete`. Readers feed it from gathered journals, in the order of time, and take `events`.

Rounds that the run does again, after a rollback or a resume from an earlier checkpoint, move to
`abandoned`. Their samples, bytes and time stay in the totals, as they were spent.

The totals are sums of the workers' reports at their boundaries, for progress and the summary.
"""

import math
import time
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, field
from functools import reduce
from operator import itemgetter
from typing import Any

from gossamer.core.metrics import over_sites, site_metrics
from gossamer.events import ENDINGS
from gossamer.runtime.measure.pooled import (
    by_step,
    measure_fields,
    place_of,
    pool_events,
    rounds_of,
)

Event = dict[str, Any]
Fields = Mapping[str, Any]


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


class RunFold:
    """The rounds, absences, totals and state of a run.

    Args:
        num_workers: the number that the run was planned for.
        earlier: the last event with totals of the session that this one resumes.
        num_syncers: syncers have the peer ids after the workers'.
        keeps: False forgets what `complete` has returned, so that memory does not grow.
    """

    def __init__(
        self,
        num_workers: int,
        earlier: Fields | None = None,
        *,
        num_syncers: int = 0,
        keeps: bool = True,
    ) -> None:
        self._num_workers = num_workers
        self._syncers = range(num_workers, num_workers + num_syncers)
        self._keeps = keeps
        self._totals = RunTotals({} if earlier is None else earlier["totals"])
        self._latest_s = 0.0 if earlier is None else float(earlier["time_s"])
        self.rounds_reported = 0 if earlier is None else int(earlier["round"])
        self._rows: dict[int, dict[int, Event]] = {}  # by round and worker
        self._evaluations: dict[int, list[Event]] = {}  # and disagreements, by round
        self._passed: dict[int, int] = {}  # worker: rounds completed
        self._joined_at: dict[int, int] = {}  # worker: the round whose result it was given
        self._generation = 0
        self._began_at: dict[int, int] = {}  # generation: the round that it resumed from
        self._absent: set[int] = set()
        self._endings: dict[int, Event] = {}
        self._others: list[Event] = []
        self.abandoned: list[Event] = []
        """The rows of `sites` that the run has gone back behind."""

    # -------------------------------------------------------------------------------------- feeding

    def add(
        self,
        kind: str,
        fields: Fields,
        *,
        time_s: float,
        worker: int | None = None,
        generation: int | None = None,
    ) -> None:
        """Take an event. A "boundary" needs only `round`; figures that it lacks stay unknown.

        Args:
            time_s: the run's time of the event.
            worker: the peer id of its process; None for the coordinator. `fields["worker"]` wins.
            generation: that of its process; None: the newest.
        """
        worker = fields.get("worker", worker)
        generation = self._generation if generation is None else generation
        if worker is not None and kind in ("boundary", "reported"):
            self._boundary(worker, fields, time_s, generation)
            return
        event = {**fields, "kind": kind, "time_s": time_s}
        if worker is not None:
            event["worker"] = worker
        if kind in ("held_out", "disagreement"):
            self._begin(generation, math.ceil(rounds_of(event)) - 1)
            if self._keeps and not self._is_outdated(generation, rounds_of(event)):
                self._evaluations.setdefault(fields["round"], []).append(event)
            return
        if kind == "rollback":
            self._begin(fields.get("generation", generation), fields["to_round"], for_all=True)
        is_news = worker is None or self._follow(worker, event, fields)
        if is_news and self._keeps:
            self._others.append(event)

    def _follow(self, worker: int, event: Event, fields: Fields) -> bool:
        """Follow a process's coming and going; return whether the event belongs in the record."""
        kind = event["kind"]
        was_absent = worker in self._absent
        if kind == "started":
            self._totals.restart(worker)
            self._passed.pop(worker, None)
        elif kind == "lost":
            self._absent.add(worker)
            return not was_absent or "cause" in event  # each of its peers reports it
        elif kind in ("joined", "resumed", "entry"):
            self._absent.discard(worker)
            if kind == "joined" and event.get("donor") is not None:
                self._joined_at[worker] = event["round"]
            return was_absent or kind != "resumed"
        elif kind in ("merged", *ENDINGS):
            self._totals.report(worker, fields)
            if worker not in self._syncers:
                self._endings[worker] = event
                self._latest_s = max(self._latest_s, event["time_s"])
            return bool(kind == "failed")
        return True

    def _boundary(self, worker: int, fields: Fields, time_s: float, generation: int) -> None:
        index = fields["round"]
        activity = fields.get("activity")
        row = site_metrics(fields)
        # A process also passes a boundary before its first round.
        is_given = self._joined_at.pop(worker, None) == index
        has_trained = not is_given and (row["loss"] is not None or activity is not None)
        self._begin(generation, index - has_trained)
        rate = self._totals.report(worker, fields)
        self._latest_s = max(self._latest_s, time_s)
        if row["tokens_per_s"] is None:
            row["tokens_per_s"] = rate
        row.update(worker=worker, round=index, time_s=time_s, generation=generation)
        row.update(samples_total=self._totals.samples, bytes_sent_total=self._totals.bytes_sent)
        row["blocked_s"] = (activity or fields).get("blocked_s")
        if activity is not None and self._keeps:
            about = {"kind": "activity", "worker": worker, "round": index, "time_s": time_s}
            self._others.append({**about, **activity})
        if self._is_outdated(generation, index):
            self._abandon([row])
            return
        if index < self._passed.get(worker, 0):
            self._go_back(index - has_trained, worker)
        self._passed[worker] = index
        self._endings.pop(worker, None)
        is_open = index > (0 if self._keeps else self.rounds_reported)
        if is_open and not is_given and (has_trained or index not in self._rows):
            self._rows.setdefault(index, {})[worker] = row

    def _begin(self, generation: int, rounds: int, *, for_all: bool = False) -> None:
        """Note a generation, if it is new. With syncers each worker resumes from its own round."""
        if generation <= self._generation:
            return
        self._generation = generation
        self._endings.clear()
        if for_all or not self._syncers:
            self._began_at[generation] = rounds
            self._go_back(rounds)
            self._passed = {worker: min(done, rounds) for worker, done in self._passed.items()}
            self.rounds_reported = min(self.rounds_reported, rounds)

    def _is_outdated(self, generation: int, index: float) -> bool:
        return generation < self._generation and any(
            later > generation and index > rounds for later, rounds in self._began_at.items()
        )

    def _go_back(self, rounds: int, worker: int | None = None) -> None:
        """Abandon what a worker, or the whole run, has done after so many rounds."""
        self._abandon(_take_after(self._rows, rounds, worker))
        for index in [index for index in self._evaluations if index >= rounds]:
            self._evaluations[index] = [
                event
                for event in self._evaluations[index]
                if rounds_of(event) <= rounds or worker not in (None, event.get("worker"))
            ]

    def _abandon(self, rows: list[Event]) -> None:
        if self._keeps:
            self.abandoned += rows

    # ------------------------------------------------------------------------------ as the run goes

    def complete(self, taking_part: Sequence[int], time_s: float) -> list[Event]:
        """Return the fields of each round that all of `taking_part` have newly completed."""
        done = min((self._passed.get(worker, -1) for worker in taking_part), default=-1)
        found = []
        for index in range(self.rounds_reported + 1, done + 1):
            rows = self._rows.get(index, {}) if self._keeps else self._rows.pop(index, {})
            self.rounds_reported = index
            event = _means(list(rows.values())) | self.standing(time_s)
            event["utilization"] = self._totals.sum().utilization or event["utilization"]
            event["samples_total"] = self._totals.samples
            event["bytes_sent_total"] = self._totals.bytes_sent
            found.append(event)
        return found

    def standing(self, time_s: float) -> Event:
        """Return the work so far, of incomplete rounds too, from which a resumed run continues."""
        totals = asdict(self._totals.sum())
        return {"round": self.rounds_reported, "time_s": time_s, "totals": totals}

    # ----------------------------------------------------------------------------------- the record

    def sites(self) -> dict[int, list[Event]]:
        """Return each worker's rows, by rising round.

        A row has `worker`, `round`, `time_s` and `generation`, and the fields of `site_metrics`.
        """
        found: dict[int, list[Event]] = {}
        for index in sorted(self._rows):
            for worker, row in self._rows[index].items():
                found.setdefault(worker, []).append(row)
        return dict(sorted(found.items()))

    def events(self) -> list[Event]:
        """Return the run's events by time, with one "round" and "measure" for all sites."""
        return sorted([*self._others, *self._rounds(), *self._measures()], key=itemgetter("time_s"))

    def _rounds(self) -> list[Event]:
        found = []
        end: Event | None = None
        for index in sorted(self._rows, reverse=True):
            rows = list(self._rows[index].values())
            if end is None or rows[-1]["time_s"] <= end["time_s"]:  # no later than the next round
                end = rows[-1]
            totals = {name: end[name] for name in ("time_s", "samples_total", "bytes_sent_total")}
            found.append({"kind": "round", "round": index, **_means(rows), **totals})
        return found[::-1]

    def _measures(self) -> list[Event]:
        found = []
        for index, events in sorted(self._evaluations.items()):
            for parts in by_step(events):
                time_s = max(part["time_s"] for part in parts)
                event = {"kind": "measure", "round": index, **place_of(parts[0]), "time_s": time_s}
                sites = [part for part in parts if part["kind"] == "held_out"]
                if any(site["count"] for site in sites):
                    event |= measure_fields(pool_events(sites))
                for part in parts:
                    if part["kind"] == "disagreement":
                        event.update(consensus_l2=part["l2"], js_distance=part.get("js"))
                found.append(event)
        return found

    @property
    def failure(self) -> str | None:
        """Return what spoilt the run's result or ended its last worker; None if nothing did."""
        endings = list(self._endings.values())
        if finished := [event for event in endings if event["kind"] == "end"]:
            return next((event["failure"] for event in finished if event.get("failure")), None)
        is_last = bool(endings) and endings[-1]["time_s"] >= self._latest_s
        return endings[-1].get("reason") if is_last else None

    def state(self) -> str:
        """Return how the run stands if no process runs: finished, failed or stopped."""
        if self.failure is not None:
            return f"failed: {self.failure}"
        in_order = [event["kind"] for event in self._endings.values() if event["kind"] != "failed"]
        if in_order[-1:] == ["end"] or ("end" in in_order and not self._syncers):
            return "finished"
        return f"stopped after round {max(self._rows, default=0)}"

    def totals(self) -> Event:
        """Return the sums of a run's summary; its time is that of the workers' last event."""
        return {**self._totals.summary(self._num_workers), "time_s": self._latest_s}

    def row(self) -> Event:
        """Return the run's line of a table: its totals, newest round and newest evaluation."""
        done = max(self._rows, default=0)
        last = _means(list(self._rows.get(done, {}).values()))
        measured = {key: value for event in self._measures() for key, value in event.items()}
        place = ("kind", "round", "step", "within")
        totals = self.totals()
        return {
            **{key: value for key, value in measured.items() if key not in place},
            **totals,
            "world": "cluster",
            "workers": self._num_workers,
            "rounds_done": done,
            "train_loss": last["train_loss"],
            "last_train_loss": last["train_loss"],
            "utilization": totals["utilization"] or last["utilization"],
            "goodput": last["goodput"],
            "failure": self.failure,
        }


def _take_after(table: dict[int, dict[Any, Event]], rounds: int, worker: int | None) -> list[Event]:
    """Remove and return the entries of later rounds: a worker's, or with None all."""
    taken = []
    for index in sorted(index for index in table if index > rounds):
        taken += [table[index].pop(own) for own in list(table[index]) if worker in (None, own)]
        if not table[index]:
            del table[index]
    return taken


def _means(rows: Sequence[Event]) -> Event:
    """Return the figures of a round from its sites' rows."""
    workers = sum(row["loss"] is not None for row in rows) or len(rows)
    required = {"train_loss": None, "workers": workers, "utilization": 0.0, "goodput": None}
    return required | over_sites(rows)
