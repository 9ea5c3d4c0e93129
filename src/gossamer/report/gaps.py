"""Closes the gaps that abandoned rounds leave in a run's curves over time, samples and bytes."""

from bisect import bisect_left
from dataclasses import replace

import numpy as np

from gossamer.report.records import Record

_AXES = ("time_s", "samples_total", "bytes_sent_total")


def without_gaps(record: Record) -> Record | None:
    """Return a run's curves with a usual round in place of each gap; None if they have none."""
    rounds = record.of("round")
    times = [event["time_s"] for event in rounds]
    undone = (event.get("time_s") for event in (*record.abandoned, *record.of("rollback")))
    gaps = sorted({bisect_left(times, time_s) for time_s in undone if time_s} - {len(rounds)})
    if not gaps or len(gaps) == len(rounds):
        return None
    numbers = [event["round"] for event in rounds]
    lengths = np.diff(numbers, prepend=0).clip(min=1)  # a long run's rounds are thinned
    events = [dict(event) for event in record.events if event["kind"] in ("round", "measure")]
    for axis in _AXES:
        steps = np.diff([float(event.get(axis, 0)) for event in rounds], prepend=0.0)
        usual = np.median(np.delete(steps / lengths, gaps))
        cuts = {numbers[gap]: max(0.0, steps[gap] - usual * lengths[gap]) for gap in gaps}
        for event in (event for event in events if axis in event):
            event[axis] -= sum(cut for first, cut in cuts.items() if event["round"] >= first)
    return replace(record, events=[*events, *record.of("activity"), *record.of("step")])
