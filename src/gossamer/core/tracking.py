"""Measurements of a run in an experiment tracker: TensorBoard, Weights & Biases, or trackio.

Each tracker has its own thread. If it fails or hangs, there is a warning, and the run continues
without it.
"""

import os
import queue
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from contextvars import copy_context
from importlib import import_module
from pathlib import Path
from typing import Any, Literal

from gossamer.core.metrics import flattened
from gossamer.core.shell import needs_extra
from gossamer.errors import ConfigError
from gossamer.notices import notify

TrackerName = Literal["tensorboard", "wandb", "trackio"]
_Queue = queue.SimpleQueue[tuple[int, dict[str, float]] | None]  # rounds with values; None ends

_KINDS = ("round", "measure", "boundary")  # events with measurements
_PROJECT = "gossamer"
_PATIENCE_S = 10.0  # for a tracker that still sends when the run is over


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


class _Wandb(Tracker):
    """A run in Weights & Biases, beside any that the program has or starts later."""

    def __init__(self, name: str, folder: Path, settings: Mapping[str, Any]) -> None:
        with needs_extra("wandb", "tracking with wandb"):
            wandb: Any = import_module("wandb")
            ids: Any = import_module("wandb.sdk.lib.runid")
        self._run = wandb.init(
            project=os.environ.get("WANDB_PROJECT") or _PROJECT,
            name=name,
            config=dict(settings),
            dir=str(folder),
            reinit="create_new",  # and `wandb.run` stays the program's
            id=None if wandb.run is None else ids.generate_id(),  # which may have WANDB_RUN_ID
        )
        # A later `wandb.init`, such as a Trainer's, would return this run instead of a new one.
        if forget := getattr(wandb.setup(), "remove_active_run", None):
            forget(self._run)
        # Its own steps only go forward, and would drop an evaluation that ends in a later round.
        self._run.define_metric("round")
        self._run.define_metric("*", step_metric="round")

    def log(self, values: Mapping[str, float], round_index: int) -> None:
        self._run.log({**values, "round": round_index})

    def close(self) -> None:
        self._run.finish()


class _Trackio(Tracker):
    """A run in trackio, whose current run is one for each thread: the program's stays as it is."""

    def __init__(self, name: str, folder: Path, settings: Mapping[str, Any]) -> None:
        with needs_extra("trackio", "tracking with trackio"):
            trackio: Any = import_module("trackio")
        self._run = trackio.init(project=_PROJECT, name=name, config=dict(settings))

    def log(self, values: Mapping[str, float], round_index: int) -> None:
        self._run.log(dict(values), step=round_index)

    def close(self) -> None:
        self._run.finish()


_TRACKERS: Mapping[str, Callable[[str, Path, Mapping[str, Any]], Tracker]] = {
    "tensorboard": _TensorBoard,
    "wandb": _Wandb,
    "trackio": _Trackio,
}


class Tracking:
    """Sends the measurements of a run to an experiment tracker.

    It is called with each event, so it fits `gm.join(..., events=gm.Tracking("wandb"))`. It has
    a run of its own there, and leaves the program's alone. Measurements after the event "end", as
    when a notebook joins again, begin another.

    Args:
        tracker: "tensorboard", "wandb" or "trackio".
        name: the run's name in the tracker.
        folder: where the tracker writes its files.
        settings: the run's settings, which the tracker shows.

    Raises `ConfigError` for an unknown tracker, and where its package is not installed.
    """

    def __init__(
        self,
        tracker: TrackerName,
        *,
        name: str = "gossamer",
        folder: Path | str = ".",
        settings: Mapping[str, Any] | None = None,
    ) -> None:
        if tracker not in _TRACKERS:
            raise ConfigError(f"tracker {tracker!r}: one of tensorboard, wandb, trackio expected")
        self._tracker = tracker
        self._about = name, Path(folder), settings or {}
        self._begin()

    def _begin(self) -> None:
        """Start the tracker's run in a new thread. Raises `ConfigError` without its package."""
        self._is_closed = False
        self._events: _Queue = queue.SimpleQueue()
        begun: queue.SimpleQueue[ConfigError | None] = queue.SimpleQueue()
        self._thread = threading.Thread(
            target=copy_context().run, args=(self._follow, self._events, begun), daemon=True
        )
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
                for key, value in flattened(fields).items()
                if isinstance(value, int | float) and key not in ("round", "schema_version")
            }
            if self._is_closed:
                self._begin()
            self._events.put((int(fields["round"]), values))
        elif kind == "end":
            self.close()

    def close(self) -> None:
        """End the tracker's run, and wait for it for a few seconds."""
        self._is_closed = True
        self._events.put(None)
        self._thread.join(_PATIENCE_S)

    def _follow(self, events: _Queue, begun: queue.SimpleQueue[ConfigError | None]) -> None:
        try:
            tracker = _TRACKERS[self._tracker](*self._about)
            begun.put(None)
            while (event := events.get()) is not None:
                tracker.log(event[1], event[0])
            tracker.close()
        except ConfigError as error:
            begun.put(error)
        except Exception as error:  # noqa: BLE001 - no reason to stop training
            begun.put(None)
            notify(
                "tracker_failed",
                f"{self._tracker} has failed, and the run continues without it: {error}",
            )
