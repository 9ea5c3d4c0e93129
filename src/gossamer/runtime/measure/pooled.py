"""One held-out result from those of all sites: by their data weights, or else by their counts."""

import math
from collections.abc import Mapping, Sequence
from typing import Any

Sums = Mapping[str, Sequence[float]]
"""A site's evaluation: the sum and the count of "loss", and of each named metric."""

Event = Mapping[str, Any]

_NAMED_MAX = 8  # workers in a message


def pool(sites: Mapping[int, Sums], weights: Sequence[float] | None) -> dict[str, Any]:
    """Return the pooled `loss` and `metrics`, those of the `sites`, and the `missing` workers.

    A value is the mean over the sites that have it. A site is missing if it has a weight above 0
    and no result.
    """
    terms: dict[str, list[tuple[float, float]]] = {}
    listed = []
    shares = dict(enumerate(weights or ()))
    for worker, sums in sorted(sites.items()):
        means = {name: total / count for name, (total, count) in sums.items() if count}
        for name, mean in means.items():
            if share := sums[name][1] if weights is None else shares.get(worker):
                term = sums[name][0] if weights is None else share * mean
                terms.setdefault(name, []).append((term, share))
        if means:
            count = sums["loss"][1] if "loss" in sums else 0
            loss = means.pop("loss", None)
            listed.append({"worker": worker, "loss": loss, "count": count, "metrics": means})
    pooled = {name: sum(t for t, _ in own) / sum(s for _, s in own) for name, own in terms.items()}
    present = {site["worker"] for site in listed}
    missing = [w for w, share in shares.items() if share and w not in present]
    return {
        "loss": pooled.pop("loss", None),
        "metrics": pooled,
        "sites": listed,
        "missing": missing,
    }


def pool_events(events: Sequence[Event]) -> dict[str, Any]:
    """Return the `pool` of each worker's last "held_out" event, with `replica`."""
    events = list({event["worker"]: event for event in events}.values())
    sites = {event["worker"]: dict(event.get("metrics", {})) for event in events}
    for event in events:
        if event["loss_sum"] is not None:  # a file has None for NaN
            sites[event["worker"]]["loss"] = event["loss_sum"], event["count"]
    pooled = pool(sites, events[-1].get("data_weights"))
    if any(event["loss_sum"] is None for event in events):
        pooled["loss"] = None
    return pooled | {"replica": any(event["replica"] for event in events)}


def by_step[E: Event](events: Sequence[E]) -> list[list[E]]:
    """Return the "held_out" events of one round, oldest first, in groups to pool, by their step.

    Sites pass a step at different times, and may skip it. So an event joins the nearest group that
    is within half of its `span`. Events without a step are one group. A group's first event stands
    for it; of each site, only the last one counts.
    """
    groups: list[list[E]] = []
    for event in events:
        distances = [_distance(event, group) for group in groups]
        if min(distances, default=math.inf) < math.inf:
            groups[distances.index(min(distances))].append(event)
        else:
            groups.append([event])
    return sorted(groups, key=lambda group: step_of(group[0]))


def _distance(event: Event, group: Sequence[Event]) -> float:
    """Return the steps from an event to a group; infinite if it cannot join that."""
    first = group[0]
    if "step" not in event or "step" not in first:
        return math.inf if "step" in event or "step" in first else 0
    if any(own["worker"] == event["worker"] and own["step"] != event["step"] for own in group):
        return math.inf
    distance: int = abs(event["step"] - first["step"])
    return distance if 2 * distance <= min(event["span"], first["span"]) else math.inf


def step_of(event: Event) -> float:
    """Return what orders the evaluations of a round; one without a step is of its last model."""
    return float(event.get("step", math.inf))


def place_of(event: Event) -> dict[str, Any]:
    """Return the fields that place an evaluation within its round."""
    return {key: event[key] for key in ("step", "within") if key in event}


def rounds_of(event: Event) -> float:
    """Return the rounds that were done at an event, with the share of the one under way."""
    return float(event["round"] + event.get("within", 0))


def measure_fields(pooled: Mapping[str, Any]) -> dict[str, Any]:
    """Return a pooled result as the fields of a "measure" event, such as `eval_accuracy`."""
    values = {"loss": pooled["loss"], **pooled["metrics"]}
    others = {key: pooled[key] for key in ("replica", "sites", "missing") if key in pooled}
    return {f"eval_{name}": value for name, value in values.items()} | others


def workers_named(workers: Sequence[int]) -> str:
    """Return "worker 1" or "workers 1, 4"."""
    more = " and more" * (len(workers) > _NAMED_MAX)
    return f"worker{'s' * (len(workers) > 1)} {', '.join(map(str, workers[:_NAMED_MAX]))}{more}"


def missing_note(missing: Sequence[int]) -> str:
    """Return the mark that follows a held-out figure; empty if no site is missing."""
    return f" (without {workers_named(missing)})" if missing else ""
