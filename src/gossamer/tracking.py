"""Measurements of a run in an experiment tracker: TensorBoard, Weights & Biases, or trackio.

Each tracker has its own thread. If it fails or hangs, there is a warning, and the run continues
without it.
"""

from __future__ import annotations

import logging
import queue
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Literal

from gossamer.errors import ConfigError
from gossamer.utils.shell import needs_extra

TrackerName = Literal["tensorboard", "wandb", "trackio"]

_KINDS = ("round", "measure", "boundary")  # events with measurements
_PATIENCE_S = 10.0  # for a tracker that still sends when the run is over
_log = logging.getLogger(__name__)


class Tracker(ABC):
    """An experiment tracker's run."""

    @abstractmethod
    def log(self, values: Mapping[str, float], round_index: int) -> None:
        """Log the measurements after a number of rounds."""

    @abstractmethod
    def close(self) -> None:
        """Send or write the remaining measurements."""


class _TensorBoard(Tracker):
    def __init__(self, name: str, folder: Path, settings: Mapping[str, Any]) -> None:
        with needs_extra("tensorboard", "tracking with TensorBoard"):
            from torch.utils.tensorboard import SummaryWriter
        self._writer = SummaryWriter(str(folder / "tensorboard"))

    def log(self, values: Mapping[str, float], round_index: int) -> None:
        for key, value in values.items():
            self._writer.add_scalar(key, value, round_index)
        self._writer.flush()

    def close(self) -> None:
        self._writer.close()


class _WandbLike(Tracker):
    """Weights & Biases, or trackio, which has the same interface."""

    def __init__(self, package: str, name: str, folder: Path, settings: Mapping[str, Any]) -> None:
        with needs_extra(package, f"tracking with {package}"):
            module: Any = __import__(package)
        where = {"dir": str(folder)} if package == "wandb" else {}
        self._run = module.init(project="gossamer", name=name, config=dict(settings), **where)

    def log(self, values: Mapping[str, float], round_index: int) -> None:
        self._run.log(dict(values), step=round_index)

    def close(self) -> None:
        self._run.finish()


def _new_tracker(
    tracker: TrackerName, name: str, folder: Path, settings: Mapping[str, Any]
) -> Tracker:
    if tracker == "tensorboard":
        return _TensorBoard(name, folder, settings)
    return _WandbLike(tracker, name, folder, settings)


class Tracking:
    """Sends the measurements of a run to an experiment tracker.

    It is called with each event, so it fits `gm.join(..., events=gm.Tracking("wandb"))`.

    Args:
        tracker: its name.
        name: of the run there.
        folder: for what it writes.
        settings: of the run, to be shown there.
        warn: is called once if the tracker fails.

    Raises `ConfigError` for an unknown tracker, and where its package is not installed.
    """

    def __init__(
        self,
        tracker: TrackerName,
        *,
        name: str = "gossamer",
        folder: Path | str = ".",
        settings: Mapping[str, Any] | None = None,
        warn: Callable[[str], None] = _log.warning,
    ) -> None:
        if tracker not in ("tensorboard", "wandb", "trackio"):
            raise ConfigError(f"tracker {tracker!r}: one of tensorboard, wandb, trackio expected")
        self._tracker = tracker
        self._warn = warn
        self._events: queue.SimpleQueue[tuple[int, dict[str, float]] | None] = queue.SimpleQueue()
        begun: queue.SimpleQueue[ConfigError | None] = queue.SimpleQueue()
        about = name, Path(folder), settings or {}
        self._thread = threading.Thread(target=self._follow, args=(about, begun), daemon=True)
        self._thread.start()
        try:
            missing = begun.get(timeout=_PATIENCE_S)
        except queue.Empty:
            return  # it may still come; the run does not wait for it
        if missing is not None:
            raise missing

    def __call__(self, kind: str, fields: Mapping[str, Any]) -> None:
        """Queue the measurements of an event for the tracker; the event "end" closes it."""
        if kind in _KINDS and "round" in fields:
            values = {
                key: float(value)
                for key, value in fields.items()
                if isinstance(value, int | float) and key not in ("round", "schema_version")
            }
            self._events.put((int(fields["round"]), values))
        elif kind == "end":
            self.close()

    def close(self) -> None:
        """End the tracker's run, and wait for it for a few seconds."""
        self._events.put(None)
        self._thread.join(_PATIENCE_S)

    def _follow(
        self,
        about: tuple[str, Path, Mapping[str, Any]],
        begun: queue.SimpleQueue[ConfigError | None],
    ) -> None:
        try:
            tracker = _new_tracker(self._tracker, *about)
            begun.put(None)
            while (event := self._events.get()) is not None:
                tracker.log(event[1], event[0])
            tracker.close()
        except ConfigError as error:
            begun.put(error)
        except Exception as error:  # noqa: BLE001 - no reason to stop training
            begun.put(None)
            self._warn(f"{self._tracker} has failed, and the run continues without it: {error}")
