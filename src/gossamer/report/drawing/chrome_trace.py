"""The timelines of runs as Chrome trace JSON, which https://ui.perfetto.dev and others open."""

from collections.abc import Sequence
from typing import Any

from gossamer.core.files.atomic import to_json
from gossamer.report.reading.records import Record


def chrome_trace(records: Sequence[Record]) -> str:
    """Return the trace: a process for each run, a thread for each worker, and its activities."""
    events: list[dict[str, Any]] = []
    for index, record in enumerate(records):
        events.append(_named("process_name", record.label, pid=index))
        spans = record.spans()
        for worker in sorted({span.worker for span in spans}):
            events.append(_named("thread_name", f"worker {worker}", pid=index, tid=worker))
        for span in spans:
            start_us, end_us = span.start_s * 1e6, span.end_s * 1e6
            events.append(
                {
                    "ph": "X",
                    "name": span.activity,
                    "pid": index,
                    "tid": span.worker,
                    "ts": start_us,
                    "dur": end_us - start_us,
                }
            )
        for point in record.points("train_loss"):
            events.append(
                {
                    "ph": "C",
                    "name": "training loss",
                    "pid": index,
                    "ts": point.time_s * 1e6,
                    "args": {"loss": point.value},
                }
            )
    return to_json({"traceEvents": events, "displayTimeUnit": "ms"})


def _named(kind: str, name: str, **where: int) -> dict[str, Any]:
    return {"ph": "M", "name": kind, **where, "args": {"name": name}}
