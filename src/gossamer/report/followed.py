"""The progress of a run between machines, collected from repeated status requests."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from gossamer.report.pair_rates import pairs_of_status
from gossamer.report.records import Record


class FollowedRun:
    """Collects the events of a run from its coordinator's answers.

    A coordinator reports the present state of the run, not its history. So this record begins with
    the first answer, and has a round for each answer in which a new round has ended.
    """

    def __init__(self, address: str) -> None:
        self._address = address
        self._events: list[dict[str, Any]] = []
        self._began_s: float | None = None
        self._before: dict[int, tuple[float, Mapping[str, Any]]] = {}  # worker: time, its figures
        self._newest_s = 0.0  # time of the newest event that is kept

    def on_status(self, answer: Mapping[str, Any], now_s: float) -> Record:
        """Return the run so far.

        Args:
            answer: the coordinator's status, as JSON.
            now_s: of a steady clock.
        """
        if self._began_s is None:
            self._began_s = self._newest_s = now_s
        time_s = now_s - self._began_s
        workers = [w for w in answer["workers"] if w["role"] == "worker"]
        for event in answer["events"]:
            at_s = now_s - event["age_s"]
            if at_s > self._newest_s:
                shown = {"kind": event["kind"], "time_s": at_s - self._began_s, **event["fields"]}
                self._events.append(shown)
        self._newest_s = now_s
        self._record_activity(workers, time_s)
        done = min((w["rounds_completed"] for w in workers if w["alive"]), default=0)
        losses = [w["loss"] for w in workers if w["loss"] is not None]
        recorded = [event["round"] for event in self._events if event["kind"] == "round"]
        if done > max(recorded, default=0):
            self._events.append(
                {
                    "kind": "round",
                    "round": done,
                    "time_s": time_s,
                    "train_loss": sum(losses) / len(losses) if losses else None,
                    "bytes_sent_total": sum(w["bytes_sent"] for w in workers),
                }
            )
        alive = [w for w in workers if w["alive"]]
        row = {
            "method": self._address,
            "world": "cluster",
            "workers": answer["num_workers"],
            "rounds": answer["num_rounds"],
            "rounds_done": done,
            "last_train_loss": sum(losses) / len(losses) if losses else None,
            "utilization": sum(w["utilization"] for w in alive) / len(alive) if alive else None,
            "goodput": answer.get("goodput"),
            "time_s": time_s,
            "bytes_sent": sum(w["bytes_sent"] for w in workers) / answer["num_workers"],
            "failure": None,
        }
        state = answer["note"] or f"{answer['phase']}, round {done} of {answer['num_rounds']}"
        return Record(
            self._address, Path(), row, {}, state, list(self._events), pairs_of_status(answer)
        )

    def _record_activity(self, workers: list[Mapping[str, Any]], time_s: float) -> None:
        """Record how long each worker has trained and was blocked since the last answer."""
        for worker in workers:
            index = worker["worker"]
            before_s, before = self._before.get(index, (time_s, worker))
            self._before[index] = time_s, worker
            if not worker["alive"] or time_s == before_s:
                continue
            left_s = time_s - before_s
            times = {}
            for key in ("blocked_s", "hidden_s"):
                times[key] = min(max(0.0, worker[key] - before[key]), left_s)
                left_s -= times[key]
            is_new_round = worker["rounds_completed"] > before["rounds_completed"]
            self._events.append(
                {
                    "kind": "activity",
                    "worker": index,
                    "time_s": time_s,
                    "training_s": left_s,
                    **times,
                    "sent_to": worker["sent_to"] if is_new_round else [],
                }
            )
