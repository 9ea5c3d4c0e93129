"""The coordinator's feed of the run's history to experiment trackers (`run.track`)."""

from collections.abc import Mapping
from typing import Any

from gossamer.cluster.settings import CoordinatorSettings
from gossamer.core.metrics import flattened, site_metrics
from gossamer.core.tracking import Tracking
from gossamer.runtime.measure.pooled import step_of


class TrackerFeed:
    """Passes events of the history on. Raises `ConfigError` if a tracker's package is missing."""

    def __init__(self, settings: CoordinatorSettings, run_id: str) -> None:
        name, folder = f"run-{run_id[:8]}", settings.store.parent
        self._trackers = [
            Tracking(tracker, name=name, folder=folder, settings=settings.configuration)
            for tracker in settings.track
        ]
        self._evaluations: dict[tuple[int, float], dict[str, Any]] = {}  # sites may add to them

    def __call__(self, row: Mapping[str, Any]) -> None:
        """Log the figures of an event."""
        if not self._trackers:
            return
        match row["kind"]:
            case "boundary":
                own = flattened(site_metrics(row))
                self._log(row["round"], {f"{k}/worker-{row['worker']}": own[k] for k in own})
            case "round":
                self._log_evaluations(before=row["round"])
                self._log(row["round"], {k: row[k] for k in row if k not in ("at_s", "generation")})
            case "measure":
                values = {key: row[key] for key in row if key.startswith("eval_")}
                if row.get("missing"):
                    values["eval_missing_sites"] = len(row["missing"])
                self._evaluations[row["round"], step_of(row)] = values
            case "disagreement":
                self._log(row["round"], {"consensus_l2": row["l2"], "js_distance": row.get("js")})

    def close(self) -> None:
        """Log what is left, and end the trackers' runs."""
        self._log_evaluations(before=float("inf"))
        while self._trackers:
            self._trackers.pop().close()

    def _log_evaluations(self, *, before: float) -> None:
        for index, step in sorted(place for place in self._evaluations if place[0] < before):
            self._log(index, self._evaluations.pop((index, step)))

    def _log(self, round_index: int, values: Mapping[str, Any]) -> None:
        for tracker in self._trackers:
            tracker("round", {"round": round_index, **values})
