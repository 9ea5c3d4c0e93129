"""A hosted run's status: the membership's, with what only its coordinator knows."""

import json
import time
from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Any

from gossamer.cluster.coordinator.hosted_run import KEPT_EVENTS, HostedRun
from gossamer.runtime.measure.site_shares import site_shares, summed_work
from gossamer.runtime.membership.protocol import (
    MAX_MESSAGE_BYTES,
    Event,
    HeldOutLoss,
    Status,
)
from gossamer.runtime.membership.views import status_of


def run_status(run: HostedRun) -> Status:
    """Return the status of the run."""
    now = run.clock.now()
    events = [Event(age_s=now - at, kind=kind, fields=f) for at, kind, f in run.newest_events]
    status = status_of(run.membership, now, events, run.troubles())
    fields = {
        "name": run.name,
        "note": run.note_with_expiry(),
        "left_s": run.left_s,
        "measure_every": run.settings.measure_every,
        "outer": run.settings.outer,
        "data_weights": run.data_weights,
        "examples": run.examples,
        "prepared": run.restart.status(run.membership),
        "advice": run.advice,
        "platforms": _peers_by_platform(run),
        **_of_history(run),
    }
    if not run.has_length and status.phase == "ended":  # its programs may ask for more
        fields["phase"] = "gathering"
    if run.places is not None:
        fields["spares"] = run.places.spares(now)
    if run.models is not None:
        fields["delivery"] = run.models.progress()
    return status.model_copy(update=fields)


def _peers_by_platform(run: HostedRun) -> dict[str, tuple[int, ...]]:
    platforms: dict[str, tuple[int, ...]] = {}
    for peer_id, platform in sorted(run.platforms.items()):
        platforms[platform] = (*platforms.get(platform, ()), peer_id)
    return platforms


def _of_history(run: HostedRun) -> dict[str, Any]:
    """Return the fields of the status that come from the history."""
    held_out = run.history.latest_held_out()
    return {
        "incidents": _aged(run.history.incidents()[-KEPT_EVENTS:]),
        "shares": site_shares(summed_work(run.history.latest().values())),
        "problems": _aged(run.history.problems()),
        "held_out": held_out and HeldOutLoss(**held_out),
        "best_score": run.best_score,
    }


def _aged(rows: Sequence[Mapping[str, Any]]) -> tuple[Event, ...]:
    """Return the newest rows of the history that the status has room for, as its events."""
    sizes = accumulate(len(json.dumps(row)) for row in reversed(rows))
    num_left_out = sum(size > MAX_MESSAGE_BYTES // 8 for size in sizes)
    return tuple(
        Event(age_s=max(0.0, time.time() - row.pop("at_s")), kind=row.pop("kind"), fields=row)
        for row in map(dict, rows[num_left_out:])
    )
