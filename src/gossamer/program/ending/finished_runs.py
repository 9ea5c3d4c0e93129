"""Keeps a process from joining a run that it has finished, with another model.

Whoever joins a finished run gets its final weights and trains nothing. That is right for a
restarted program, but the second fold of a cross-validation would evaluate the first one's model.
"""

import os
from typing import NamedTuple

from torch import nn

from gossamer.cluster.bucket.home import Home
from gossamer.cluster.coordinator.client import Client
from gossamer.cluster.environment import WorkerEnvironment
from gossamer.cluster.model.results import read_summary
from gossamer.core.files.run_files import worker_folder
from gossamer.errors import ConfigError
from gossamer.program.ending.held_weights import Fingerprint
from gossamer.program.options import Options, ask_coordinator
from gossamer.program.ranks.site import Site
from gossamer.program.state.models import Models, as_module
from gossamer.program.state.wrappers import unwrapped
from gossamer.runtime.membership.protocol import Status

_REFUSAL = (
    "gm.join: this process has already finished this run with another model, and joining again "
    "would overwrite this model's weights and train nothing new. A run trains one model: start a "
    "run with a folder of its own for each fold or trial"
)


class FinishedRun(NamedTuple):
    """A run that this process has taken part in until its end.

    Attributes:
        length: as it was asked for, in rounds, epochs or steps.
        weights: of the final model.
    """

    run_id: str
    address: str
    worker: int
    length: float
    weights: Fingerprint

    def has_ended_with(self, model: Models) -> bool:
        """Return whether the model has the run's final weights, so that a join leaves it alone."""
        return self.weights.is_of(unwrapped(as_module(model, None), None))


_finished: dict[tuple[str, int], FinishedRun] = {}  # by run and worker


def remember(run: FinishedRun) -> None:
    """Record a run that this process has just finished."""
    _finished[run.run_id, run.worker] = run


def check_launched(model: Models | None, address: str) -> None:
    """Raise `ConfigError` if this process has finished its launcher's run with another model.

    A launcher has one run, so this needs no coordinator, which may have ended with that run.
    """
    earlier = [run for run in list(_finished.values()) if run.address == address]
    if model is None or not earlier:
        return
    is_launched = address == WorkerEnvironment.of(os.environ).coordinator
    if is_launched and not all(run.has_ended_with(model) for run in earlier):
        raise ConfigError(_REFUSAL)


def check_start(model: nn.Module, options: Options, site: Site, worker: int, length: float) -> None:
    """Raise `ConfigError` if this worker is about to begin a run that it has finished already.

    A notebook may build its model anew to extend a run, so without a launcher a greater `length` is
    allowed. All ranks must call this.
    """
    check_launched(model, options.address)
    earlier = [run for run in list(_finished.values()) if run.worker == worker]
    if not earlier:
        return
    run_ids = [ask_coordinator(options, site, Client.status, Status).run_id]
    if options.folder is not None:  # a new coordinator takes over the run in that folder
        folder = worker_folder(Home.of(options.folder).folder, worker)
        run_ids.append(read_summary(folder).get("run_id", ""))
    is_other = any(
        run.run_id in run_ids and length <= run.length and not run.has_ended_with(model)
        for run in earlier
    )
    if site.sum([is_other])[0]:
        raise ConfigError(_REFUSAL)
