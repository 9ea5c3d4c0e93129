"""Chooses the saved round with the lowest pooled held-out loss, which all sites then keep.

A worker holds each evaluated checkpoint until a `BestVerdict` covers its round, so pruning cannot
outrun the choice. Workers store the verdict, and a run that begins again takes it from them.
"""

import json
import math
from collections.abc import Sequence

from gossamer.cluster.coordinator.monitoring.history import History, Row, order_of
from gossamer.cluster.coordinator.store import Store
from gossamer.runtime.measure.rising_loss import comparable_losses
from gossamer.runtime.membership.lineage import is_abandoned
from gossamer.runtime.membership.protocol import BestRound, BestVerdict
from gossamer.runtime.membership.records import MemberRecord, workers_of
from gossamer.runtime.membership.state_machine import Membership


def evaluations(store: Store, run: Membership, first: int = 0, last: float = math.inf) -> list[Row]:
    """Return the pooled evaluations of these rounds that lack no site's data, in order."""
    found = store.query(
        "SELECT document FROM history INDEXED BY by_round WHERE run = ? AND "
        "kind = 'measure' AND round BETWEEN ? AND ? ORDER BY round, generation, id",
        *(run.run_id, first, last),
    )
    newest = {order_of(row): row for row in (json.loads(document) for (document,) in found)}
    by_round: dict[int, Row] = {}  # of the last generation, the one nearest to the checkpoint
    for row in sorted(newest.values(), key=lambda row: (row["generation"], -row.get("step", -1))):
        by_round[row["round"]] = row
    return [
        row
        for _, row in sorted(by_round.items())
        if row["eval_loss"] is not None and not row.get("missing")
        if not is_abandoned(run.rollbacks, row["generation"], row["round"])
    ]


def judge(run: Membership, store: Store, history: History, *, has_own_data: bool) -> None:
    """Bring the verdict in the run's view up to the rounds that all running workers have passed."""
    workers = workers_of(run.seats)
    if (verdict := _present_verdict(run, workers)) is None:
        return
    latest, running = history.latest(), [own for own in workers if own.phase == "running"]
    passed = (_passed(own, latest.get(own.worker), run.generation) for own in running)
    rows = evaluations(store, run, verdict.judged, min(passed, default=math.inf))
    rows = [r for r in rows if r["generation"] == run.generation or r["round"] <= verdict.began]
    best, judged = verdict.best, verdict.judged
    for row, loss in zip(rows, comparable_losses(rows, has_own_data=has_own_data), strict=True):
        is_lower = row["round"] > judged and (best is None or loss <= best.loss)
        judged = row["round"]
        if is_lower and (holders := _holders(workers, judged, _evaluators(store, run, row))):
            # A Trainer evaluates at steps of its own, and syncers merge between these.
            has_moved = "step" in row and any(own.role == "syncer" for own in run.seats)
            is_other = row["replica"] or has_moved
            best = BestRound(round=judged, loss=row["eval_loss"], replica=is_other, workers=holders)
    verdict = verdict.model_copy(update={"best": best, "judged": judged})
    if verdict != (run.checkpoints.verdict or BestVerdict(generation=run.generation)):
        run.checkpoints = run.checkpoints.model_copy(update={"verdict": verdict})
        run.revision += 1


def _present_verdict(run: Membership, workers: Sequence[MemberRecord]) -> BestVerdict | None:
    """Return the newest verdict, without the rounds that are done again; None before the start."""
    if run.phase == "gathering" and run.checkpoints.verdict is None:
        return None
    newest = BestVerdict.newest([run.checkpoints.verdict, *(own.saving.verdict for own in workers)])
    if newest is None or newest.generation == run.generation:
        return newest or BestVerdict(generation=run.generation)
    entries = (own.entry for own in workers if own.entry and own.entry.generation == run.generation)
    if not (rounds := [entry.round for entry in entries if entry.start in ("seed", "checkpoint")]):
        return None
    best = newest.best if newest.best and newest.best.round <= max(rounds) else None
    judged = min(newest.judged, *rounds) if best else 0  # milestones may be left to choose from
    return BestVerdict(generation=run.generation, began=max(rounds), judged=judged, best=best)


def _passed(worker: MemberRecord, boundary: Row | None, generation: int) -> int:
    """Return the round up to which a worker's evaluations and checkpoints are known here."""
    if boundary is None or boundary["generation"] != generation:
        return 0
    evaluated: int = boundary["round"] - 1
    return min(evaluated, worker.kept[-1].rounds[-1]) if worker.kept else evaluated


def _evaluators(store: Store, run: Membership, row: Row) -> set[int]:
    """Return the workers that have evaluated this very round; all, if a launcher has."""
    found = store.query(
        "SELECT worker FROM history "
        "WHERE run = ? AND kind = 'held_out' AND generation = ? AND round = ?",
        *(run.run_id, row["generation"], row["round"]),
    )
    return {worker for (worker,) in found} or {own.worker for own in run.seats}


def _holders(workers: Sequence[MemberRecord], number: int, needed: set[int]) -> tuple[int, ...]:
    """Return the workers with a round's model; none if a `needed` one has not kept its own."""
    holders = []
    for own in workers:
        is_result = own.phase == "finished" and number >= max(w.rounds_completed for w in workers)
        has_trained = (own.entry.round if own.entry else 0) < number < own.rounds_completed
        if is_result or any(number in series.rounds for series in own.kept):
            holders.append(own.worker)
        elif own.kept and has_trained and own.worker in needed:
            return ()
    return tuple(holders)
