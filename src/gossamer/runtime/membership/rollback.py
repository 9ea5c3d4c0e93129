"""Takes a run back to an earlier checkpoint: at a rollback, or when its newest one is nowhere.

A rollback is decided from the checkpoints that the processes have reported (see `lineage`).

A resume must not wait for ever for a checkpoint that no machine has. The wait is *futile* if every
awaited worker is here without that checkpoint. It lasts a little, so that a person can start a site
again with the right folder. Then the run goes on from the newest round that is left, or fails if
there is none. Nothing is removed, so a later resume can succeed.
"""

from collections.abc import Sequence

from gossamer.runtime.membership.lineage import (
    is_abandoned,
    last_generation,
    possible_rounds,
    series_of,
)
from gossamer.runtime.membership.protocol import Rollback, RollbackReply, RollbackRequest, Series
from gossamer.runtime.membership.records import workers_of
from gossamer.runtime.membership.spec import EventRefused, RunSpec
from gossamer.runtime.membership.state_machine import Membership

# A site that does not know of the rollback may restart with a coordinator that has no store. The
# generations that these two count must stay below the rollback's.
GENERATIONS_AHEAD = 1000
PATIENCE_S = 60.0


def decide(
    membership: Membership, request: RollbackRequest, inner_steps: int, *, stops_at: int = 0
) -> RollbackReply:
    """Return the possible rounds, and the run's rollbacks with the requested one.

    It replaces one from which the run has not begun yet. Raises `EventRefused` for another round.

    Args:
        stops_at: the rounds that a running run will have completed when it has stopped.
    """
    records = membership.listing.with_absent(membership.seats)
    kept = [series for record in records for series in record.kept]
    generation = max([membership.generation, *(series.generation for series in kept)])
    done = tuple(back for back in membership.rollbacks if back.generation <= generation)
    rounds = possible_rounds(
        records, done, are_copies=bool(membership.plan.beside or membership.owners)
    )
    possible = series_of({n: {"learners": workers} for n, workers in rounds.items()})
    to = request.to_round
    if to is None:
        return RollbackReply(possible=possible, rollbacks=membership.rollbacks)
    if to not in rounds:
        listed = ", ".join(map(rounds_text, series_of({n: {} for n in rounds}))) or "none"
        raise EventRefused(
            "round",
            f"the run has no checkpoint of round {to}; possible rounds: {listed} "
            f"(cluster.keep_checkpoints and cluster.milestone_every keep more)",
            permanent=True,
        )
    saved = [n for s in kept for n in s.rounds if not is_abandoned(done, s.generation, n)]
    saved.append(stops_at)
    reached = max(membership.log.newest_started + 1, *saved)  # with the round that it diverged in
    skipped = [back.skipped_steps for back in done if request.skip_data or back.to_round <= to]
    of_workers = [series for record in records if record.role == "worker" for series in record.kept]
    steps = _steps_between(of_workers, done, range(to, reached), inner_steps)
    new = Rollback(
        generation=max(generation, last_generation(membership.rollbacks)) + GENERATIONS_AHEAD,
        from_round=reached,
        to_round=to,
        workers=rounds[to],
        skip_data=request.skip_data,
        skipped_steps=sum(skipped[-1:]) + request.skip_data * steps,
    )
    return RollbackReply(possible=possible, rollbacks=(*done, new))


def end_wait(
    membership: Membership, request: RollbackRequest, inner_steps: int, now_s: float
) -> RollbackReply | None:
    """Let a run continue that waits for this very decision (see `resuming`); else return None."""
    if membership.setback is None or membership.setback.to_round != request.to_round:
        return None
    if membership.plan.num_syncers:  # they keep what was merged; only the learners go back
        if request.skip_data:
            return None
        request = RollbackRequest(to_round=None)
    reply = decide(membership, request, inner_steps)
    membership.accept_setback(reply.rollbacks, now_s)
    return reply.model_copy(update={"continues": True})


def _steps_between(
    kept: Sequence[Series], done: Sequence[Rollback], rounds: range, inner_steps: int
) -> int:
    """Return the inner steps of the last rounds, by the checkpoints, as H may have changed."""
    steps: dict[int, int] = {}
    for series in kept:
        for completed in series.rounds:
            own = series.steps_at(completed)
            if own is not None and not is_abandoned(done, series.generation, completed):
                steps[completed] = max(own, steps.get(completed, 0))
    if rounds.start not in steps:
        return len(rounds) * inner_steps
    newest = max(steps)
    return max(0, steps[newest] - steps[rounds.start]) + (rounds.stop - newest) * inner_steps


def rounds_text(series: Series) -> str:
    """Return the rounds of a series in words."""
    if series.count <= 3:
        return ", ".join(map(str, series.rounds))
    every = "" if series.step == 1 else f" in steps of {series.step}"
    return f"{series.first} to {series.rounds[-1]}{every}"


def is_futile(membership: Membership) -> bool:
    """Return whether a run waits for a checkpoint that none of its workers can bring."""
    here = {s.worker for s in membership.seats if s.phase == "waiting" and s.attached}
    has_all = here.issuperset(record.worker for record in workers_of(membership.awaited))
    if membership.phase != "gathering" or membership.is_stopping or not has_all:
        return False
    if membership.setback is not None:
        return membership.setback.holder in here
    return membership.lacks_state


def patience_s(plan: RunSpec) -> float:
    """Return the length of a futile wait."""
    founding = plan.founding
    if founding.max_workers:  # places change hands, so the checkpoint's machine may be away
        return founding.retire_after
    return min(founding.retire_after, PATIENCE_S)


class FutileWait:
    """Times a run's futile waits."""

    _since_s: float | None = None

    def is_over(self, membership: Membership, now_s: float) -> bool:
        """Return whether the run has waited long enough; to be called regularly."""
        if not is_futile(membership):
            self._since_s = None
            return False
        if self._since_s is None:
            self._since_s = now_s
        return now_s >= self._since_s + patience_s(membership.plan)
