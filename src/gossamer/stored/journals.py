"""The summaries of earlier releases, and their journals, completed from those.

Until 0.3.0 a journal had no "end" and syncers kept none. In 0.1.0 workers kept none either.
"""

from collections.abc import Iterable, Mapping
from typing import Any

_TOTALS = ("samples", "time_s", "train_time_s", "failed_transfers", "bytes_by_kind", "records")


def open_verdict(saved: Mapping[str, Any]) -> dict[str, Any]:
    """Return a summary's verdict. The first ones had no range for the time of one site alone."""
    ends = {key: saved.get(key) or saved["alone_s"] for key in ("alone_least_s", "alone_most_s")}
    return {**saved, **ends}


def summary_generation(summary: Mapping[str, Any], of_checkpoints: Iterable[int]) -> int | None:
    """Return a summary's generation. The first ones had none, but that of the last checkpoint."""
    generation: int | None = summary.get("generation", max(of_checkpoints, default=None))
    return generation


def completed_journal(
    events: list[dict[str, Any]], summary: Mapping[str, Any]
) -> list[dict[str, Any]]:
    """Return a process's events, with those that only its summary tells of."""
    role = next((role for role in ("worker", "syncer") if role in summary), None)
    if role is None or any(event["kind"] == "end" for event in events):
        return events
    done = summary.get("rounds_completed", 0)
    end = {"kind": "end", "round": done, "failure": summary.get("failure")}
    if starts := [event for event in events if event["kind"] == "start"]:
        last = next((e["round"] for e in reversed(events) if e["kind"] == "round"), done)
        if starts[-1].get("run_id") != summary.get("run_id") or last != done:
            return events  # the summary is that of an earlier end
        times = {key: events[-1][key] for key in ("time_s", "clock_s") if key in events[-1]}
        return [*events, {"time_s": 0.0} | end | times]
    about = {key: summary.get(key) for key in (role, "run_id", "method", "workers", "seed")}
    events = [{"kind": "start", "time_s": 0.0, "world": "cluster", "settings": {}, **about}]
    end["totals"] = {"bytes_by_kind": {}} | {key: summary[key] for key in _TOTALS if key in summary}
    end["time_s"] = summary.get("time_s", 0.0)
    if summary.get("rates"):
        events.append({"kind": "rates", **summary["rates"]})
    if role == "worker":
        figures = {key: summary.get(key) for key in ("train_loss", "utilization")}
        figures["bytes_sent_total"] = summary.get("bytes_sent", 0)
        events.append(end | figures | {"kind": "round"})
    return [*events, end]
