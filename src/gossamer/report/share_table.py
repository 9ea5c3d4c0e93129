"""The table of each site's share of samples, influence, epochs and held-out results."""

from collections.abc import Mapping, Sequence
from typing import Any

from gossamer.core.shell import printable
from gossamer.report.pair_rates import RateTable
from gossamer.runtime.measure.pooled import missing_note
from gossamer.runtime.measure.site_shares import site_shares, summed_work

Fields = Mapping[str, Any]

_STATED = "Influence is how much a site's data counts in the model, as train.data_weights sets it."
_ESTIMATED = (
    "Influence is how much a site's data counts in the model, estimated from the method's rule, "
    "speeds and batches."
)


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
