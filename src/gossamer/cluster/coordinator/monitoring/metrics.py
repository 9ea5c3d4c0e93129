"""A run's Prometheus metrics, computed from the coordinator's state at each scrape."""

import time
from collections.abc import Callable, Iterator, Mapping
from datetime import datetime
from itertools import pairwise
from statistics import median

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric

from gossamer.cluster.coordinator.monitoring.history import INCIDENTS, History, Row
from gossamer.cluster.net.certs import peer_name
from gossamer.core.metrics import AGES, METRICS
from gossamer.runtime.measure.rising_loss import loss_trend
from gossamer.runtime.membership.eviction import cut_from
from gossamer.runtime.membership.lineage import possible_rounds
from gossamer.runtime.membership.state_machine import Membership

_ROUNDS_READ, _ROUNDS_TIMED = 1000, 10


def run_metrics(
    membership: Membership,
    history: History,
    ends: Mapping[str, datetime],
    started_s: float,
    left_s: float | None = None,
) -> list[Metric]:
    """Return all metrics. A value that is not known has no sample.

    Args:
        ends: the expiry time of each certificate in use, by holder.
        started_s: the Unix time at which this coordinator started.
        left_s: the run's time left.
    """
    is_active = membership.phase != "ended" and not membership.is_stopping
    total = membership.accounts.total()
    expiry = {name: end.timestamp() for name, end in ends.items()}
    return [
        _gauge("run_active", "1 until the run has finished or is stopped.", is_active),
        _gauge("rounds_planned", "Rounds of the whole run.", membership.plan.num_rounds or None),
        _gauge("time_left_seconds", "Estimate of the time until the last step.", left_s),
        _gauge("useful_seconds", "Time of all sites whose work reaches the model.", total.useful_s),
        _gauge("spent_seconds", "Time of all sites.", total.time_s),
        _gauges("certificate_expiry_timestamp_seconds", "End of validity.", expiry, "holder"),
        *_of_rounds(membership, history, started_s),
        *_of_sites(membership, history),
    ]


def _of_rounds(membership: Membership, history: History, started_s: float) -> Iterator[Metric]:
    rounds = history.last_rounds(_ROUNDS_READ)
    newest = rounds[-1] if rounds else {}
    yield _gauge("rounds_completed", "Rounds that all sites have done.", newest.get("round", 0))
    age_s = time.time() - max([started_s, *(row["at_s"] for row in history.latest().values())])
    yield _gauge("round_age_seconds", "Time since any site has completed a round.", age_s)
    pairs = pairwise(rounds[-_ROUNDS_TIMED:])
    times = [b["at_s"] - a["at_s"] for a, b in pairs if a["generation"] == b["generation"]]
    usual_s = median(times) if times else None
    yield _gauge("round_duration_seconds", "Median time of the last rounds.", usual_s)
    yield _gauge("loss", "Mean training loss of the newest round.", newest.get("train_loss"))
    held_out = history.latest_held_out() or {}
    yield _gauge("held_out_loss", "Newest held-out loss.", held_out.get("loss"))
    missing = len(held_out.get("missing", ())) if held_out else None
    yield _gauge("held_out_missing_sites", "Weighted sites that this loss lacks.", missing)
    yield _gauges("held_out_metric", "Newest pooled value.", held_out.get("metrics", {}), "name")
    losses = {row["round"]: row["train_loss"] for row in rounds if row["train_loss"] is not None}
    if trend := loss_trend(list(losses.values())):
        yield _gauge("loss_recent", "Lowest loss of the last three rounds.", trend.recent)
        yield _gauge("loss_baseline", "Lowest median loss of ten earlier rounds.", trend.baseline)
        yield _gauge("loss_noise", "Usual change between rounds at the baseline.", trend.noise)
        good = max(n for n, loss in losses.items() if loss <= trend.baseline + 3 * trend.noise)
        # A round's loss precedes its outer step, and a syncer's kept merge may be a round newer.
        limit = good - 1 - bool(membership.plan.num_syncers)
        are_copies = bool(membership.plan.beside or membership.owners)
        possible = possible_rounds(membership.seats, membership.rollbacks, are_copies=are_copies)
        kept = (n for n in possible if n <= limit)
        text = "Newest kept round before the loss left its baseline."
        yield _gauge("rollback_round", text, max(kept, default=None))


def _of_sites(membership: Membership, history: History) -> Iterator[Metric]:
    plan, records = membership.plan, membership.seats

    def name(peer_id: int | None) -> str:
        return "" if peer_id is None else peer_name(peer_id, plan.num_workers, plan.num_syncers)

    lost = {
        name(r.worker): (r.phase == "lost" and not r.retired)
        or (r.phase == "waiting" and bool(cut_from(records, r)))
        for r in records
        if r.incarnation
    }
    yield _gauges("site_lost", "1 while a site is dead, evicted or cut off.", lost)
    present = {r.worker for r in records if r.phase != "lost"}
    latest = {name(worker): row for worker, row in history.latest().items() if worker in present}
    yield from _of_newest_rounds(latest)
    if noted := history.latest_ages():
        yield from _of_ages(noted, name)
    every = max((record.figures.get("checkpoint_every", 0) for record in records), default=0)
    yield _gauge("checkpoint_interval_rounds", "Most rounds between checkpoints.", every or None)
    rejected = [row for row in history.incidents() if row["kind"] == "update_rejected"]
    ages = {name(row["worker"]): time.time() - row["at_s"] for row in rejected}
    yield _gauges("site_rejection_age_seconds", "Time since its last rejected update.", ages)
    counter = CounterMetricFamily("gossamer_incidents", "Incidents.", labels=["kind", "site"])
    for (kind, worker), count in history.counts().items():
        if kind in INCIDENTS:
            counter.add_metric([kind, name(worker)], count)
    yield counter
    labels = ["code", "severity", "site"]
    counter = CounterMetricFamily("gossamer_problems", "Warnings and errors.", labels=labels)
    age = GaugeMetricFamily("gossamer_problem_age_seconds", "Time since the last.", labels=labels)
    for row in history.problems():
        values = [row["code"], row["severity"], name(row.get("worker")) or "coordinator"]
        counter.add_metric(values, row["count"])
        age.add_metric(values, time.time() - row["at_s"])
    yield from (counter, age)


def _of_ages(noted: Row, name: Callable[[int], str]) -> Iterator[Metric]:
    passed_s = max(0.0, time.time() - noted["at_s"])
    for kind, words in AGES.items():
        rows = (row for row in noted["processes"] if kind in row["ages"])
        ages = {name(row["worker"]): row["ages"][kind]["seconds"] + passed_s for row in rows}
        yield _gauges(f"site_{kind}_age_seconds", f"Time since its last {words}, or start.", ages)


def _of_newest_rounds(latest: Mapping[str, Row]) -> Iterator[Metric]:
    rounds = {site: row["round"] for site, row in latest.items()}
    yield _gauges("site_rounds_completed", "Rounds that the site has completed.", rounds)
    for name, metric in METRICS.items():
        values = {site: row.get(name) for site, row in latest.items()}
        yield _gauges(f"site_{metric.gauge or name}", f"{metric.title}. {metric.help}", values)
    text = "Mean of a value of run.log or ctx.record in the site's newest round."
    logged = GaugeMetricFamily("gossamer_site_logged", text, labels=["name", "site"])
    for site, row in latest.items():
        for name, value in row.get("logged", {}).items():
            if value is not None:
                logged.add_metric([name, site], value)
    yield logged


def _gauge(name: str, text: str, value: float | None) -> Metric:
    return GaugeMetricFamily(f"gossamer_{name}", text, value)


def _gauges(
    name: str, text: str, values: Mapping[str, float | None], label: str = "site"
) -> Metric:
    family = GaugeMetricFamily(f"gossamer_{name}", text, labels=[label])
    for key, value in values.items():
        if value is not None:
            family.add_metric([key], value)
    return family
