"""A run's sites as rows and lines of text, for a status, a console or a page.

From the coordinator's status as JSON come each site's state and troubles, and the time since its
last merge or mix, checkpoint and upload. A second table has each site's share of samples,
influence, epochs and held-out results.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from gossamer.cluster.progress_lines import trouble_line
from gossamer.core.metrics import AGES, EFFECTIVE_STEPS, mean
from gossamer.core.units import format_duration
from gossamer.printing import printable
from gossamer.report.pair_rates import RateTable
from gossamer.runtime.measure.pooled import missing_note
from gossamer.runtime.measure.site_shares import site_shares, summed_work

SITE_HEADINGS = ("site", "process", "state", "GPUs", "speed", "last merge")
_TIMED = ("running", "cut off", "finished")  # in other states the last speed would mislead
_NAMED_MAX = 4
Fields = Mapping[str, Any]

_STATED = "Influence is how much a site's data counts in the model, as train.data_weights sets it."
_ESTIMATED = (
    "Influence is how much a site's data counts in the model, estimated from the method's rule, "
    "speeds and batches."
)


def site_rows(status: Mapping[str, Any]) -> list[list[str]]:
    """Return a row for each process that has joined; earlier releases stored fewer fields."""
    rows = []
    is_slow = any(0 < (row.get("steps_per_s") or 0) < 1 for row in status["workers"])
    for row in status["workers"]:
        index = row["worker"] - status["num_workers"] * (row["role"] == "syncer")
        state = "retired" if row.get("retired") else row.get("trouble") or row["phase"]
        rows.append(
            [
                printable(row.get("name") or row["address"]),
                f"{row['role']} {index}",
                state,
                printable(row.get("gpus") or "-"),
                _speed(row.get("steps_per_s") if state in _TIMED else None, is_slow=is_slow),
                _age(row.get("ages", {}).get("exchange")),
            ]
        )
    return rows


def trouble_lines(status: Mapping[str, Any]) -> list[str]:
    """Return a line for each thing that is wrong now, which says since when."""
    return [printable(trouble_line(t["text"], t["age_s"])) for t in status.get("troubles", ())]


def _speed(steps_per_s: float | None, *, is_slow: bool) -> str:
    """Return a speed in its column's one unit, which is a time if any site `is_slow`."""
    if not steps_per_s:
        return "-"
    return f"{1 / steps_per_s:.2f} s/step" if is_slow else f"{steps_per_s:.1f} steps/s"


def _age(age: Mapping[str, float] | None) -> str:
    if age is None:
        return "-"
    span = format_duration(round(age["seconds"]))
    return f"{span} ago" if age["count"] else f"none in {span}"


def age_lines(processes: Iterable[Mapping[str, Any]], name: Callable[[int], str]) -> list[str]:
    """Return a line for each kind of age, with the oldest first.

    Args:
        processes: each with `worker` and `ages`, as in a status.
        name: returns the name of a peer id.
    """
    ages = {row["worker"]: row["ages"] for row in processes}
    lines = []
    for kind, words in AGES.items():
        known = [(peer_id, own[kind]) for peer_id, own in ages.items() if kind in own]
        parts = []
        for peer_id, age in sorted(known, key=lambda item: -item[1]["seconds"])[:_NAMED_MAX]:
            span = format_duration(age["seconds"])
            parts.append(
                f"{f'{span} ago' if age['count'] else f'none in {span}'} ({name(peer_id)})"
            )
        if len(known) > _NAMED_MAX:
            parts.append(f"newer at {len(known) - _NAMED_MAX} more")
        if parts:
            lines.append(f"last {words}: {', '.join(parts)}")
    return lines


def merge_interval_lines(processes: Iterable[Mapping[str, Any]]) -> list[str]:
    """Return a line with the merge interval of a status's living learners, if they report one."""
    steps = [row[EFFECTIVE_STEPS] for row in processes if row["alive"] and row.get(EFFECTIVE_STEPS)]
    if not steps:
        return []
    line = f"merge interval: a worker takes {mean(steps):.0f} steps between two merges"
    least, most = round(min(steps)), round(max(steps))
    return [line if least == most else f"{line} ({least} to {most}, depending on the worker)"]


def share_table(shares: Sequence[Fields], held_out: Fields | None) -> RateTable | None:
    """Return the table for these fields of a status; None with fewer than two sites."""
    if len(shares) < 2:
        return None
    results = {site["worker"]: site for site in (held_out or {}).get("sites", ())}
    names = _metric_names(list(results.values()))
    rows = []
    for share in shares:
        own = results.get(share["worker"], {"metrics": {}})
        row = [str(share["worker"]), _cell(share["sample_share"], ".1%")]
        row += [_cell(share["weight"], ".1%"), _cell(share["epochs"], ",.2f")]
        row += [_figure(own, "loss"), *(_figure(own["metrics"], name) for name in names)]
        rows.append(row)
    headings = ["worker", "samples", "influence", "own epochs", "held-out loss"]
    headings += map(printable, names)
    remarks = [_STATED if any(share["is_stated"] for share in shares) else _ESTIMATED]
    if epochs := sum(share["epochs"] or 0 for share in shares):
        remarks.append(
            f"Own epochs are a site's samples divided by the size of its dataset. If the sites "
            f"divide one dataset, the run has their sum, {epochs:,.2f}."
        )
    return RateTable("the sites' data", headings, rows, remarks, 1)


def recorded_table(work: Sequence[Fields], measures: Sequence[Fields]) -> RateTable | None:
    """Return the table from the events with a run's work, and its newest evaluation."""
    held_out = None
    if last := next((event for event in reversed(measures) if "eval_loss" in event), None):
        names = _metric_names(last.get("sites", ()))
        metrics = {name: last[f"eval_{name}"] for name in names if f"eval_{name}" in last}
        held_out = {**last, "loss": last["eval_loss"], "metrics": metrics}
    shares = [share.model_dump() for share in site_shares(summed_work(work))]
    return with_pooled(share_table(shares, held_out), held_out)


def with_pooled(table: RateTable | None, held_out: Fields | None) -> RateTable | None:
    """Return a table with the pooled results below it."""
    if table is None or held_out is None:
        return table
    return table._replace(remarks=[pooled_line(held_out), *table.remarks])


def pooled_line(held_out: Fields) -> str:
    """Return the pooled held-out loss and metrics as a line, which names the missing sites."""
    metrics = held_out.get("metrics", {})
    named = "".join(f", {printable(name)} {_figure(metrics, name)}" for name in metrics)
    notes = " (of the sites' own replicas)" if held_out.get("replica") else ""
    notes += missing_note(held_out.get("missing", ()))
    loss = _figure(held_out, "loss")
    return f"held-out loss {loss}{named} after round {held_out['round']}{notes}"


def _metric_names(sites: Sequence[Fields]) -> list[str]:
    return sorted({name for site in sites for name in site["metrics"]})


def _figure(values: Fields, name: str) -> str:
    return "not finite" if values.get(name, 0) is None else _cell(values.get(name), ".4g")


def _cell(value: float | None, form: str) -> str:
    return "-" if value is None else format(value, form)
