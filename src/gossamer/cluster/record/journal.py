"""The journal of a worker or syncer: its events, from which readers fold the run's record."""

import time
from collections import deque
from pathlib import Path
from typing import Any

from gossamer.cluster.record.fold import RunClock, RunFold
from gossamer.core.files.metrics_file import MetricsFile
from gossamer.errors import CheckpointError, UnknownVersion
from gossamer.events import ENDINGS, INCIDENTS, NOTICES
from gossamer.notices import notify
from gossamer.runtime.performance.goodput import DISCARDED, SiteTime

_EARLY_MAX = 1000  # events kept from before the process has a state
_HAS_STATE = ("joined", "boundary", "back", "merged", "end")


class Journal:
    """A process's `metrics.jsonl`; rounds, merges and the ending have the totals until then.

    A restarted process appends to the file, and its totals continue. The file is created when the
    process has a state, so that one that is refused leaves nothing behind.

    Args:
        root: the process's folder.
        about: the fields of the "start" event.
    """

    def __init__(self, root: Path, about: dict[str, Any]) -> None:
        self._file = MetricsFile(root)
        self.path = self._file.path
        self._about = about
        self._fold: RunFold | None = None
        self._clock = RunClock()
        self._offset_s = time.time() - time.monotonic()
        self._early: deque[tuple[str, dict[str, Any]]] = deque(maxlen=_EARLY_MAX)
        self._has_failed = False
        self.generation = 0
        self.earlier_loss: float | None = None
        """The loss of the last round that earlier processes of this worker did."""
        self.earlier_time: SiteTime | None = None
        """Their times, for the goodput of a coordinator that has lost its store."""

    def set_clock(self, clock_s: float) -> None:
        """Take the coordinator's present time, as the clocks of machines differ."""
        self._offset_s = clock_s - time.monotonic()

    def on_event(self, kind: str, fields: dict[str, Any]) -> None:
        """Record an event of the process; warn once if the file cannot be written."""
        try:
            if self._fold is None and kind in _HAS_STATE:
                self._open()
            if self._fold is not None:
                self._note(self._fold, kind, fields)
            elif kind in ("held_out", *NOTICES, *INCIDENTS) and not self._has_failed:
                self._early.append((kind, fields))
        except (OSError, CheckpointError, UnknownVersion) as error:
            if not self._has_failed:
                self._has_failed = True
                notify(
                    "journal_failed",
                    f"cannot write {self.path}: {error}; the run continues without it",
                )

    def _open(self) -> None:
        earlier, run_id = None, None
        for event in self._file.read():
            if event["kind"] == "start":
                run_id = event.get("run_id")
            elif "totals" in event and run_id == self._about.get("run_id"):
                earlier = event
                if event.get("train_loss") is not None:
                    self.earlier_loss = event["train_loss"]
        if earlier is not None:
            self.earlier_time = _site_time(earlier["totals"])
        self._file.prepare()
        self._clock = RunClock(earlier)
        self._write("start", self._about)
        self._fold = RunFold(1, earlier, keeps=False)
        while self._early:
            self._write(*self._early.popleft())

    def _note(self, fold: RunFold, kind: str, fields: dict[str, Any]) -> None:
        if kind == "boundary":
            self._note_round(fold, fields)
            return
        if kind == "joined":  # skip the rounds that the others did without this worker
            fold.rounds_reported = fields["round"]
        elif kind in ("merged", *ENDINGS):
            fold.add(kind, fields, worker=0, time_s=self._clock.time_s())
            own = {key: fields[key] for key in ("merge", "reason", "failure") if key in fields}
            fields = own | fold.standing(self._clock.time_s())
        self._write(kind, fields)

    def _note_round(self, fold: RunFold, fields: dict[str, Any]) -> None:
        index = fields["round"]
        delay_s = fields.get("delay_s", 0.0)  # it waited for its checkpoint
        self._clock.start(delay_s)
        time_s = self._clock.time_s(delay_s)
        # It may have resumed from an earlier round than the journal's last, or from a later one.
        fold.rounds_reported = max(index - 1, min(index, fold.rounds_reported))
        fold.add("boundary", fields, worker=0, time_s=time_s)
        if (activity := fields.get("activity")) is not None:
            about = {"worker": self._about["worker"], "round": index, "time_s": time_s}
            self._write("activity", about | activity, delay_s)
        for event in fold.complete([0], time_s):
            self._write("round", event, delay_s)

    def _write(self, kind: str, fields: dict[str, Any], delay_s: float = 0.0) -> None:
        carried = {
            "time_s": self._clock.time_s(delay_s),
            "clock_s": time.monotonic() - delay_s + self._offset_s,
            "generation": self.generation,
        }
        self._file.append(kind, carried | fields)
        self._has_failed = False


def _site_time(totals: dict[str, Any]) -> SiteTime:
    useful_s = totals.get("train_time_s", 0.0)
    if discarded := totals.get("records", {}).get(DISCARDED):
        useful_s -= discarded["count"] * discarded["mean"]
    return SiteTime(useful_s=useful_s, time_s=totals.get("time_s", 0.0))
