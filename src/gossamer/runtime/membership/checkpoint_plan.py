"""Decides the rounds that all sites save and upload, and the older checkpoints that they keep.

Workers report how long their rounds and checkpoints take, and the view has the plan. A change
applies from a round that no worker has reached, so all save the same rounds, and continue to do so
without a coordinator. Ages are rounds times a round's length: a pause makes no checkpoint older.
"""

import math
from collections.abc import Collection, Sequence

from gossamer.core.units import format_duration, parse_duration
from gossamer.runtime.membership.protocol import LEAD_ROUNDS, CheckpointPlan, Period, Saving
from gossamer.runtime.membership.records import MemberRecord
from gossamer.runtime.membership.settings import AUTO, CHECKPOINTS_KEPT, Interval

SAVING_SHARE = 0.02  # of a run's time
INTERVAL_LEAST_S = 300.0  # for a large model; all sites seldom fail at once, and without a signal
UPLOAD_SHARE = 0.1  # of a site's uplink
SMALL_MODEL_BYTES = 64 * 2**20  # of trained parameters; a smaller model is saved in each round
UNMEASURED_ROUNDS = 50  # between a large model's checkpoints, until the first one is timed
FIRST_KEPT_S, HOUR_S, DAY_S = 300.0, 3600.0, 86400.0
OLDER_KEPT = 2  # one is replaced each hour, and one each day
_ROUND_MIN_S = 1e-6
_PERIODS_KEPT = 32  # for learners that are behind


def rounds_between(given: Interval | None, *, save_s: float, round_s: float, is_large: bool) -> int:
    """Return the rounds between checkpoints that cost `save_s` each; 0: none are saved."""
    if isinstance(given, int):
        return given
    round_s = max(round_s, _ROUND_MIN_S)
    if given not in (None, AUTO):
        return max(1, round(parse_duration(given) / round_s))
    if not is_large:
        return 1
    return math.ceil(max(save_s / SAVING_SHARE, INTERVAL_LEAST_S) / round_s)


def first_plan(
    given: Interval | None, workers: Sequence[MemberRecord], rounds: Collection[int]
) -> CheckpointPlan:
    """Return the plan of workers that begin at these rounds; their checkpoints have the last."""
    newest = max(workers, key=lambda r: (r.generation, max(r.checkpoint_rounds, default=0))).saving
    given = newest.stored_interval if given is None else given
    sites = [record.saving for record in workers]
    period = Period()
    if isinstance(interval := _interval(given, sites), int):
        period = Period(every=interval)
    elif any(site.is_large for site in sites):
        period = Period(every=UNMEASURED_ROUNDS, offset=min(rounds) + 1)
    kept = tuple(number for number in newest.stored_kept if number <= max(rounds))
    return CheckpointPlan(
        given=given, periods=(period,), kept=kept, upload_every=int(interval != AUTO)
    )


def revised(
    plan: CheckpointPlan, given: Interval | None, workers: Sequence[MemberRecord], lead: int
) -> CheckpointPlan:
    """Return the plan after the newest reports of the running workers.

    Args:
        lead: the rounds that may begin before all workers know of a change.
    """
    sites = [record.saving for record in workers if record.saving.round_s >= _ROUND_MIN_S]
    if not sites:
        return plan
    started = [record.round_started for record in workers]
    since, round_s = max(started) + lead, max(site.round_s for site in sites)
    given = plan.given if given is None else given
    kept = _spread(plan, workers, range(since, since + lead), min(s.round_s for s in sites))
    is_settled = bool(plan.round_s) and given == plan.given
    plan = plan.model_copy(update={"given": given, "kept": kept})
    interval = _interval(given, sites)
    if interval != AUTO:
        every = rounds_between(interval, save_s=0.0, round_s=round_s, is_large=False)
    elif not (every := max(map(_rounds_by_cost, sites))):
        return plan
    is_exact = isinstance(interval, int)
    is_close = not is_exact and 0.9 * every <= plan.every <= 1.25 * every
    if is_settled and (every == plan.every or is_close):
        return plan
    if not is_settled and max(started) - min(started) > UNMEASURED_ROUNDS:
        since = min(started) + lead  # or a slow learner would keep the old interval for long
    last = next((n for n in range(since - 1, max(0, since - every), -1) if plan.is_due(n)), since)
    period = Period(since=since, every=every, offset=0 if is_exact else last)
    earlier = [old for old in plan.periods if old.since < since][-_PERIODS_KEPT:]
    return plan.model_copy(update={"periods": (*earlier, period), "round_s": round_s})


def with_uploads(plan: CheckpointPlan, records: Sequence[MemberRecord]) -> CheckpointPlan:
    """Return the plan with the interval of uploads that the slowest link affords.

    If it skips checkpoints it is a power of two, so that processes share their rounds even if they
    hear of a change at different times.
    """
    running = [record for record in records if record.phase == "running"]
    sites = [record.saving for record in running if record.saving.round_s >= _ROUND_MIN_S]
    if not plan.every or not (upload_s := max((site.upload_s for site in sites), default=0.0)):
        return plan
    # A syncer may be behind a site's link.
    upload_s += max((r.saving.upload_s for r in running if r.role == "syncer"), default=0.0)
    rounds_s = [site.round_s for site in sites]
    every, needed = plan.upload_every, upload_s / UPLOAD_SHARE / min(rounds_s)
    if _interval(plan.given, sites) != AUTO:
        every = 1
    elif needed <= plan.every:
        every = plan.every
    elif not needed <= every <= 2.5 * needed:
        every = 2 ** math.ceil(math.log2(needed))
    between_s = math.ceil(every / plan.every) * plan.every * max(rounds_s)
    lag_s = max(between_s, upload_s) + upload_s
    is_covered = lag_s <= plan.upload_lag_s <= 3 * lag_s  # so that the user is seldom told anew
    lag_s = plan.upload_lag_s if is_covered else 1.25 * lag_s
    return plan.model_copy(update={"upload_every": every, "upload_lag_s": lag_s})


def _interval(given: Interval | None, sites: Sequence[Saving]) -> Interval:
    """Return the run's interval, or else that of all sites, or else any site's time."""
    if given is not None:
        return given
    if len(own := {site.given for site in sites}) == 1 and sites[0].given is not None:
        return sites[0].given
    return min((time for time in own if isinstance(time, str)), default=AUTO)


def _rounds_by_cost(site: Saving) -> int:
    """Return the interval that a site can afford; 0 until it has timed a checkpoint."""
    if not site.is_large or not site.save_s:
        return int(not site.is_large)
    # An upload mostly waits for the network: it costs training no more than writing the same bytes.
    cost_s = site.save_s + min(site.upload_s, site.save_s)
    return rounds_between(AUTO, save_s=cost_s, round_s=site.round_s, is_large=True)


def _spread(
    plan: CheckpointPlan, workers: Sequence[MemberRecord], coming: range, round_s: float
) -> tuple[int, ...]:
    """Return the older rounds to keep. Each is named before it is saved, so no site removes it."""
    saved = [series.rounds for record in workers for series in record.kept]
    front = max(record.round_started for record in workers) - LEAD_ROUNDS  # learners may lag
    in_step = (record for record in workers if record.kept and record.round_started >= front)
    newest = min((record.kept[-1].rounds[-1] for record in in_step), default=0)
    kept = list(plan.kept)
    if kept and kept[-1] >= newest:  # it replaces none until it is about to need room of its own
        return plan.kept
    count = older_kept(plan.every * plan.round_s)
    if len(kept) > count:
        missing = (number for number in kept if not any(number in rounds for rounds in saved))
        has_aged = (kept[1] - kept[0]) * round_s >= DAY_S
        kept.remove(next(missing, kept[0] if has_aged else kept[1]))
    apart_s = HOUR_S if count == OLDER_KEPT else DAY_S
    first = kept[-1] + apart_s / round_s if kept else FIRST_KEPT_S / round_s
    return (*kept, *[number for number in coming if number >= first and plan.is_due(number)][:1])


def older_kept(interval_s: float) -> int:
    """Return the number of older checkpoints: no hourly one if the newest are an hour apart."""
    return OLDER_KEPT - (interval_s >= HOUR_S)


def newest_kept(plan: CheckpointPlan, keep_checkpoints: int) -> int:
    """Return the number of newest checkpoints to keep: by default one makes room for older ones."""
    are_apart = plan.every >= CHECKPOINTS_KEPT  # so no worker is two checkpoints ahead of another
    has_older = len(plan.kept) >= older_kept(plan.every * plan.round_s)
    return keep_checkpoints - (keep_checkpoints == CHECKPOINTS_KEPT and are_apart and has_older)


def interval_line(plan: CheckpointPlan) -> str:
    """Return the interval, and what a total outage would lose, for the user."""
    if not (every := plan.every):
        return "checkpoints are saved only at a stop: an outage of all sites loses all rounds since"
    rounds = "round" if every == 1 else f"{every} rounds"
    lost = f"{format_duration(every * plan.round_s)} of training"
    if plan.upload_lag_s:
        if plan.upload_every > every:
            rounds += f", and uploaded every {plan.upload_every} rounds to spare the links"
        lost += f", or {format_duration(plan.upload_lag_s)} if their disks are lost too"
    return (
        f"checkpoints are saved every {rounds}: an outage of all sites loses up to "
        f"{lost} (cluster.checkpoint_every sets this)"
    )
