"""The run's history in the coordinator's store: each site's rounds, evaluations and incidents.

Every event stays on disk, and only the newest of each series (a kind and a site) in memory. Pages
read the events that are marked `shown`. A long series is thinned as it grows, so that they read a
bounded number, however long the run is.

An event is a flat dict with `kind`, `worker`, `generation` and `at_s`, the coordinator's Unix time.
`RunFold` sums the sites up: "round", once all who take part have done it, and "measure", the
held-out loss so far, which replaces an earlier one of its step. "thinned" says that rounds are
hidden. Of "ages" only the newest is kept. "pooled" is an evaluation that waits for no further site.
"""

import json
import math
import sqlite3
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

from gossamer.cluster.coordinator.store import Store
from gossamer.cluster.record.fold import RunFold
from gossamer.core.files.atomic import to_json
from gossamer.core.metrics import METRICS, thinned
from gossamer.errors import CheckpointError
from gossamer.events import INCIDENTS as TRAINING_INCIDENTS
from gossamer.notices import NoticeRecord
from gossamer.runtime.measure.pooled import (
    by_step,
    measure_fields,
    place_of,
    pool_events,
    rounds_of,
    step_of,
)
from gossamer.runtime.measure.site_shares import SiteWork
from gossamer.runtime.membership.protocol import (
    MAX_MESSAGE_BYTES,
    PEERS_SHOWN,
    EventBatch,
    HeldOutLoss,
    HistoryPage,
    Status,
)

Row = dict[str, Any]

INCIDENTS = ("lost", *TRAINING_INCIDENTS)
CODES_MAX = 64  # of one process's problems; further ones are counted as "other"
_NOBODY = -1  # the worker of the run's own events, in the tables
_AGES_EVERY_S = 2.0
_NOTED = {  # the fields of a process's status that a page shows
    *("worker", "role", "name", "address", "gpus"),
    *("phase", "retired", "trouble", "steps_per_s", "ages"),
}
_LAG_ROUNDS = 4  # by which sites that exchange in every round are apart at most, as a rule
_UNSHOWN = ("held_out", "pooled")
_SUMMED = ("samples", "bytes_sent")
# The figures whose highest (1) or lowest (-1) values survive thinning; for sites see `METRICS`.
_PEAKS = {
    "round": (("train_loss", 1), ("train_loss", -1)),
    "measure": (("eval_loss", 1), ("eval_loss", -1)),
    "disagreement": (("l2", 1), ("js", 1)),
}


class History:
    """One run's history. Methods that write raise `CheckpointError` if the disk fails.

    Args:
        num_workers: the planned number of workers; the more, the fewer rounds of each are shown.
        listener: called with each event when it is stored.
    """

    def __init__(
        self,
        store: Store,
        run_id: str,
        num_workers: int,
        listener: Callable[[Row], None] = lambda row: None,
    ) -> None:
        self._store = store
        self._run_id = run_id
        self._listener = listener
        self._num_spans = max(16, min(256, 2048 // num_workers))
        self._late = Counter[str]()  # work of rounds that were already summed up
        self._written: list[Row] = []
        self._counts: dict[tuple[str, int], int] = {}
        self._newest: dict[tuple[str, int], Row] = {}
        for kind, worker, count, document in store.query(
            "SELECT s.kind, s.worker, count, document FROM series s "
            "JOIN history ON id = newest WHERE s.run = ?",
            run_id,
        ):
            self._counts[kind, worker] = count
            self._newest[kind, worker] = json.loads(document)

    # -------------------------------------------------------------------------------------- reading

    def latest(self) -> dict[int, Row]:
        """Return each site's newest round, with the fields in `runtime.membership.sent_events`."""
        return {worker: row for (kind, worker), row in self._newest.items() if kind == "boundary"}

    def latest_held_out(self) -> Row | None:
        """Return the fields of the newest `HeldOutLoss`; if possible, one that awaits no site."""
        row = self._standing("measure")
        if row is not None and row.get("missing"):
            row = self._standing("pooled") or row
        return row and _held_out_of(row) | {"sites": row.get("sites", [])[:PEERS_SHOWN]}

    def evaluations(self, generation: int, first_round: int) -> tuple[HeldOutLoss, ...]:
        """Return the next "pooled" evaluations of a generation, from a round on."""
        newest = self._standing("pooled")
        if newest is None or _position(newest) < (generation, first_round):
            return ()
        rows = [newest]
        if newest["round"] > first_round:
            found = self._store.query(
                "SELECT document FROM history WHERE run = ? AND kind = 'pooled' AND generation = ? "
                "AND round >= ? ORDER BY id LIMIT 32",
                *(self._run_id, generation, first_round),
            )
            rows = [json.loads(document) for (document,) in found]
        return tuple(HeldOutLoss(**_held_out_of(row)) for row in rows)

    def _standing(self, kind: str) -> Row | None:
        row = self._newest.get((kind, _NOBODY))
        is_void = row is None or is_abandoned(row, self._newest.get(("rollback", _NOBODY)))
        return None if is_void else row

    def latest_ages(self) -> Row | None:
        """Return the newest event of `note_ages`."""
        return self._newest.get(("ages", _NOBODY))

    def counts(self) -> dict[tuple[str, int | None], int]:
        """Return the number of events by kind and worker; None is the run itself."""
        return {(kind, None if w == _NOBODY else w): n for (kind, w), n in self._counts.items()}

    def incidents(self) -> list[Row]:
        """Return the newest incident of each kind and site, oldest first."""
        rows = [row for (kind, _), row in self._newest.items() if kind in INCIDENTS]
        return sorted(rows, key=lambda row: row["at_s"])

    def problems(self) -> list[Row]:
        """Return the newest warning of each process and code, with its `count`, oldest first."""
        rows = [row for (kind, _), row in self._newest.items() if kind.startswith("warning:")]
        return sorted(rows, key=lambda row: row["at_s"])

    def last_rounds(self, most: int) -> list[Row]:
        """Return the newest "round" events, oldest first, without those that were undone."""
        rollback = self._newest.get(("rollback", _NOBODY))
        rows: list[Row] = []
        for (document,) in self._store.query(
            "SELECT document FROM history WHERE run = ? AND kind = 'round' "
            "ORDER BY generation DESC, round DESC LIMIT ?",
            *(self._run_id, most),
        ):
            row = json.loads(document)
            if not is_abandoned(row, rollback) and (not rows or row["round"] < rows[-1]["round"]):
                rows.append(row)
        return rows[::-1]

    def page(self, after: int) -> HistoryPage:
        """Return the shown events after an earlier page's `last`, as many as fit into a message."""
        documents: list[str] = []
        room = MAX_MESSAGE_BYTES // 4  # escapes may triple a text
        for index, document in self._store.query(
            "SELECT id, document FROM history INDEXED BY shown_in_order "
            "WHERE shown AND run = ? AND id > ? ORDER BY id LIMIT 1000",
            self._run_id,
            after,
        ):
            room -= len(document.encode())
            if room < 0 and documents:
                break
            documents.append(document)
            after = index
        return HistoryPage(run_id=self._run_id, events=tuple(documents), last=after)

    def _at(self, kind: str, generation: int, round_index: int) -> list[Row]:
        """Return each site's newest event of a round; of a Trainer's evaluations, the first."""
        rows = sorted(self._all_at(kind, generation, round_index), key=_first_last)
        return list({row["worker"]: row for row in rows}.values())

    def _all_at(self, kind: str, generation: int, round_index: int) -> list[Row]:
        found = self._store.query(
            "SELECT document FROM history "
            "WHERE run = ? AND kind = ? AND generation = ? AND round = ? ORDER BY id",
            *(self._run_id, kind, generation, round_index),
        )
        return [json.loads(document) for (document,) in found]

    # -------------------------------------------------------------------------------------- writing

    def add(self, kind: str, fields: Mapping[str, Any], generation: int) -> None:
        """Store an event of the coordinator. A graceful end is stored as "left", not as "lost"."""
        if kind == "lost" and fields.get("cause") in ("drained", "stopped", "finished"):
            kind = "left"
        row = {"generation": generation, **fields, "kind": kind, "at_s": time.time()}
        with self._writing() as db:
            self._insert(db, row)

    def note_ages(self, status: Callable[[], Status], generation: int) -> None:
        """Keep the processes' ages and names, troubles and the time left, in place of the last."""
        last = self._newest.get(("ages", _NOBODY), {"at_s": 0.0})
        if abs(time.time() - last["at_s"]) < _AGES_EVERY_S:
            return
        now = status()
        processes = [row.model_dump(include=_NOTED) for row in now.workers]
        troubles = [trouble.model_dump() for trouble in now.troubles]
        if not processes and "processes" not in last:
            return
        row = {"kind": "ages", "generation": generation, "at_s": time.time()}
        noted = {"processes": processes, "troubles": troubles, "left_s": now.left_s}
        with self._writing() as db:
            self._insert(db, row | noted)
            db.execute(
                "DELETE FROM history WHERE run = ? AND kind = 'ages' "
                "AND id < (SELECT max(id) FROM history)",
                (self._run_id,),
            )

    def receive(self, batch: EventBatch) -> None:
        """Store the events of a process, except those that it has sent before."""
        known = self._store.query("SELECT number FROM sender WHERE name = ?", batch.sender)
        number, now_s = known[0][0] if known else 0, time.time()
        with self._writing() as db:
            for event in batch.events:
                if event.number <= number:
                    continue
                about = {"worker": batch.worker, "generation": event.generation}
                row: Row = {**about, "kind": event.kind, "at_s": now_s - event.age_s}
                if missing := event.number - number - 1:
                    text = f"the history lacks {missing} events of this process"
                    self._insert(
                        db,
                        {**row, **NoticeRecord("history_gap", text).event()[1], "kind": "warning"},
                    )
                number = event.number
                row = {**event.fields, **row}
                if event.kind == "boundary":  # stored as totals, as rounds are thinned
                    before = self._newest.get(("boundary", batch.worker), {})
                    work = SiteWork.of(before) + SiteWork.of(row)
                    row["work"] = work.model_dump(exclude_defaults=True)
                self._insert(db, row)
                if event.kind == "boundary" and _position(row) <= self._summed_up():
                    self._late.update({key: row[key] for key in _SUMMED})
            db.execute("REPLACE INTO sender VALUES (?, ?)", (batch.sender, number))

    def complete_rounds(self, taking_part: Sequence[int]) -> None:
        """Sum up the rounds that all these workers have done; with none, all that anybody has."""
        reached = {worker: _position(row) for worker, row in self.latest().items()}
        newest = max(reached.values(), default=(0, 0))
        done = min((reached.get(worker, (0, 0)) for worker in taking_part), default=newest)
        if done <= self._summed_up():
            return
        with self._writing() as db:
            for position in self._store.query(
                "SELECT DISTINCT generation, round FROM history WHERE run = ? AND kind = "
                "'boundary' AND (generation, round) > (?, ?) AND (generation, round) <= (?, ?) "
                "ORDER BY generation, round",
                *(self._run_id, *self._summed_up(), *done),
            ):
                self._insert(db, self._round_of(self._at("boundary", *position)))

    def complete_evaluations(
        self,
        taking_part: Sequence[int],
        generation: int,
        *,
        is_in_step: bool,
        finished: Sequence[int] = (),
    ) -> None:
        """Pool the evaluations that none of these workers can add to any more.

        Sites may evaluate at different rounds, as Trainers with epochs of different lengths do. So
        a "pooled" event has each site's newest evaluation since the last such event, and needs
        one of every site that has ever evaluated. Other sites need only have passed the round.

        Args:
            is_in_step: the workers wait for each other, so one's round tells of the others'.
            finished: workers that are not missing, so that their last evaluation stands.
        """
        evaluated = {w: _position(r) for (k, w), r in self._newest.items() if k == "held_out"}
        last = self._newest.get(("pooled", _NOBODY))
        after = max((generation, -1), _position(last) if last else (0, -1))
        awaited = evaluated.keys() & taking_part
        newest = max(evaluated.values(), default=after)
        if newest <= after or any(evaluated[worker] <= after for worker in awaited):
            return
        passed = {w: (row["generation"], row["round"] - 1) for w, row in self.latest().items()}
        assumed = (generation, newest[1] - _LAG_ROUNDS) if is_in_step else after
        reached = (max(evaluated.get(w, assumed), passed.get(w, after)) for w in taking_part)
        parts: dict[int, Row] = {}
        for position in self._store.query(
            "SELECT DISTINCT generation, round FROM history WHERE run = ? AND kind = 'held_out' "
            "AND (generation, round) > (?, ?) AND (generation, round) <= (?, ?) ORDER BY 1, 2",
            *(self._run_id, *after, *min(reached, default=newest)),
        ):
            own = self._at("held_out", *position)
            parts |= {site["worker"]: site for site in own}
            if awaited <= parts.keys():
                for worker in evaluated.keys() & finished:
                    if (generation, 0) <= evaluated[worker] < tuple(position):
                        parts[worker] = self._newest["held_out", worker]
                with self._writing() as db:
                    if len(parts) > len(own):
                        self._pool_held_out(db, list(parts.values()))
                    self._insert(db, _pooled("pooled", list(parts.values())))
                parts = {}

    def _summed_up(self) -> tuple[int, int]:
        row = self._newest.get(("round", _NOBODY))
        return (0, 0) if row is None else _position(row)

    def _round_of(self, sites: Sequence[Row]) -> Row:
        before = self._newest.get(("round", _NOBODY), {})
        row = _folded(sites)
        for key in _SUMMED:
            added = sum(site[key] for site in sites) + self._late.pop(key, 0)
            row[f"{key}_total"] = before.get(f"{key}_total", 0) + added
        return row

    def _pool_held_out(
        self, db: sqlite3.Connection, sites: Sequence[Row], *, is_first: bool = True
    ) -> None:
        if not any(site["count"] for site in sites):
            return
        row, last = _pooled("measure", sites), self._newest.get(("pooled", _NOBODY))
        # A late share, or an evaluation of the final average.
        if is_first and last is not None and _position(last) == _position(row):
            self._insert(db, {**row, "kind": "pooled"})
        db.execute(
            "UPDATE history SET shown = 0 "
            "WHERE run = ? AND kind = 'measure' AND generation = ? AND round = ? "
            "AND json_extract(document, '$.step') IS ?",
            (self._run_id, *_position(row), row.get("step")),
        )
        self._insert(db, row)

    @contextmanager
    def _writing(self) -> Iterator[sqlite3.Connection]:
        before = dict(self._counts), dict(self._newest), self._late.copy()
        written = self._written = []
        try:
            with self._store.transaction(lazy=True) as db:
                yield db
        except CheckpointError:
            self._counts, self._newest, self._late = before
            raise
        for row in written:
            self._listener(row)

    def _counted(self, warning: Row) -> Row:
        """Return a warning with the `count` of its process's warnings of that code so far."""
        worker, code = warning.get("worker"), warning.get("code", "other")
        counts = {r["code"]: r["count"] for r in self.problems() if r.get("worker") == worker}
        if code not in counts and len(counts) >= CODES_MAX:
            code = "other"
        count = counts.get(code, 0) + (warning.get("repeats") or 1)
        return {"severity": "warning", **warning, "code": code, "count": count}

    def _insert(self, db: sqlite3.Connection, row: Row) -> None:
        if (kind := row["kind"]) == "warning":
            row = self._counted(row)
            kind = f"warning:{row['code']}"  # a series of its own, which no other crowds out
        document = to_json(row)
        row = json.loads(document)  # as after a restart: None for what is not finite
        series = kind, _NOBODY if row.get("worker") is None else row["worker"]
        index = db.execute(
            "INSERT INTO history VALUES (NULL, ?, ?, ?, ?, ?, ?, ?)",
            (self._run_id, *series, *_position(row), kind not in _UNSHOWN, document),
        ).lastrowid
        count = self._counts[series] = self._counts.get(series, 0) + 1
        if kind == "measure" and order_of(row) < order_of(self._newest.get(series, row)):
            index = None  # a straggler's share of an earlier evaluation
        else:
            self._newest[series] = row
        db.execute(
            "INSERT INTO series VALUES (?, ?, ?, ?, ?) ON CONFLICT (run, kind, worker) DO UPDATE "
            "SET count = excluded.count, newest = coalesce(excluded.newest, newest)",
            (self._run_id, *series, count, index),
        )
        self._written.append(row)
        if kind == "held_out":
            groups = by_step(self._all_at(kind, *_position(row)))
            sites = next(group for group in groups if row in group)
            self._pool_held_out(db, sites, is_first=sites is groups[0] or "step" not in row)
        elif kind != "ages" and count > 4 * self._num_spans and count % (2 * self._num_spans) == 0:
            self._thin(db, *series)

    def _thin(self, db: sqlite3.Connection, kind: str, worker: int) -> None:
        """Show fewer events of a series; the newest all stay."""
        found = db.execute(
            "SELECT id, round, document FROM history INDEXED BY shown_by_series "
            "WHERE shown AND run = ? AND kind = ? AND worker = ? ORDER BY id",
            (self._run_id, kind, worker),
        ).fetchall()[: -self._num_spans]
        if kind == "measure":  # stragglers' shares come out of order
            found.sort(key=lambda cells: order_of(json.loads(cells[2])))
        rows = [json.loads(document) for _, _, document in found]
        peaks = _peaks(kind, rows)
        kept = set(thinned([round_index for _, round_index, _ in found], peaks, self._num_spans))
        hidden = [cells[:1] for place, cells in enumerate(found) if place not in kept]
        db.executemany("UPDATE history SET shown = 0 WHERE id = ?", hidden)
        if hidden and kind == "boundary" and ("thinned", _NOBODY) not in self._counts:
            self._insert(db, {"kind": "thinned", "generation": 0, "at_s": time.time()})


def is_abandoned(row: Mapping[str, Any], rollback: Mapping[str, Any] | None) -> bool:
    """Return whether an event is of the rounds that a rollback has undone."""
    if rollback is None:
        return False
    return bool(
        row["generation"] < rollback["generation"] and rounds_of(row) > rollback["to_round"]
    )


def _peaks(kind: str, rows: Sequence[Row]) -> list[list[float]]:
    """Return the curves of a series whose highest points survive thinning."""
    of_sites = [(name, metric.peak) for name, metric in METRICS.items() if metric.peak]
    return [
        [math.inf if row.get(key) is None else sign * row[key] for row in rows]
        for key, sign in (of_sites if kind == "boundary" else _PEAKS.get(kind, ()))
    ]


def _folded(sites: Sequence[Row]) -> Row:
    """Return the "round" for the sites' events of one round."""
    fold = RunFold(len(sites))
    for site in sorted(sites, key=lambda site: site["at_s"]):
        fields = {key: value for key, value in site.items() if key not in _SUMMED}
        fold.add(site["kind"], fields, time_s=site["at_s"])
    (row,) = fold.events()
    row["at_s"] = row.pop("time_s")
    return {**row, "generation": sites[0]["generation"]}


def _pooled(kind: str, sites: Sequence[Row]) -> Row:
    generation, index = max(map(_position, sites))
    first = next(site for site in sites if _position(site) == (generation, index))
    about = {"kind": kind, "generation": generation, "round": index, **place_of(first)}
    return {**about, "at_s": max(s["at_s"] for s in sites), **measure_fields(pool_events(sites))}


def _held_out_of(row: Row) -> Row:
    values = {key.removeprefix("eval_"): row[key] for key in row if key.startswith("eval_")}
    about = {"round": row["round"], "replica": row["replica"], "missing": row.get("missing", [])}
    return {**about, "loss": values.pop("loss"), "metrics": values}


def order_of(row: Mapping[str, Any]) -> tuple[int, int, float]:
    """Return what orders the events of a series of the whole run; equal ones replace each other."""
    return *_position(row), step_of(row)


def _first_last(row: Row) -> float:
    return -row.get("step", -1) if row["kind"] == "held_out" else 0


def _position(row: Mapping[str, Any]) -> tuple[int, int]:
    return row["generation"], row.get("round") or 0
