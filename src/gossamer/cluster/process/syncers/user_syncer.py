"""With users' own training loops there is no recipe from which a syncer could build the model.

So this syncer fetches the parameter layout and the initial weights from a worker.
"""

import asyncio
from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any

import torch

from gossamer.cluster.job import user_configuration
from gossamer.cluster.process.base import LONG_VECTOR
from gossamer.cluster.process.ending.final_exchanges import DoneLearners
from gossamer.cluster.process.syncers.syncer import SyncerProcess
from gossamer.cluster.process.syncers.syncer_model import NoModel, replica_of
from gossamer.cluster.transport.limits import Limits
from gossamer.comm.context import MethodState
from gossamer.decoupled.anchored_average import Anchored
from gossamer.methods.base import Method
from gossamer.notices import notify
from gossamer.runtime.membership.spec import Moments, SharedSettings
from gossamer.runtime.memory import free_host_bytes
from gossamer.runtime.transfer.syncer_start import postponed_weights
from gossamer.training.replica import Replica
from gossamer.training.settings import Training

ASK_EVERY_S = 0.5  # the coordinator shares its cores with a program that starts


@dataclass(frozen=True)
class UserSyncerJob:
    """A syncer's job settings when the workers run users' own training loops, without a recipe.

    See `gossamer.cluster.job.Job`.
    """

    method: Method
    training: Training
    settings: SharedSettings
    takes_rounds: bool = False  # use the coordinator's number of rounds, not that of `training`

    result = "model"
    recipe = None
    starts_differ = True
    step_time_s = 0.0
    checkpoint_every = None  # the coordinator and the learners set the interval
    tape = False  # a replay would have to build the model

    @property
    def moments(self) -> Moments:
        return self.settings.rejoin_moments

    @cached_property
    def configuration(self) -> dict[str, Any]:
        return user_configuration(self.method, self.training, self.settings)

    def on_host(self) -> UserSyncerJob:
        return self

    def build_evaluator(self) -> None:
        """Build no model: the workers send the syncer the parameter layout and initial weights."""

    def build_engine(self) -> NoModel:
        return NoModel()

    def write_model(self, root: Path, replica: Replica, anchored: Anchored | None) -> None:
        """Write nothing: the workers, and not the syncer, write the final model."""


class UserSyncerProcess(SyncerProcess):
    """A syncer process (the server that merges updates) for workers in users' own training loops.

    It gets the model's layout and initial weights from a worker. See also `DoneLearners`.
    """

    async def _open(self, stack: AsyncExitStack) -> None:
        """Wait until the coordinator knows the run's number of rounds, then listen for peers.

        The outer optimizer's settings and the length of a round are settled with that number.
        """
        run = await self._client.settings()
        if not run.rounds:
            text = "this syncer waits until the programs have said how long they train"
            notify("waits_for_length", text, severity="detail")  # the coordinator shows this wait
        while not run.rounds:
            await asyncio.sleep(ASK_EVERY_S)
            run = await self._client.settings()
        job = self._given_job
        if isinstance(job, UserSyncerJob) and job.takes_rounds:
            training = job.training.model_copy(update={"rounds": run.rounds})
            method = job.method.with_batch_divisor(run.batch_divisor)
            self._given_job = replace(job, method=method, training=training)
        await super()._open(stack)
        # Before it joins, as the run begins only then. With --rounds the size may be unknown yet.
        await self._prepare_kernels(run.num_values)

    def _limits(self) -> Limits:
        """Return transport limits that cap a message at the free host memory.

        The model's size, which sets that cap otherwise, is not known yet.
        """
        return replace(super()._limits(), payload_max=free_host_bytes() or Limits.payload_max)

    def _learners(self) -> Callable[[], tuple[int, ...]]:
        self._done = DoneLearners(self._transport)
        running = super()._learners()
        return lambda: self._done.still_training(self._newest_view(), running())

    def _listeners(self) -> tuple[int, ...]:
        """Return the workers that get this syncer's updates without taking part in its merges.

        Those that have done their last round are included if they end with the syncer's weights.
        """
        ends_here = self.job.method.starts_from_syncers(self.job.training.workers)
        return super()._listeners() + (self._newest_view().running_workers() if ends_here else ())

    async def _first_state(self, *, needs_values: bool) -> MethodState:
        layout, _ = await self._from_learners().fetch_layout()
        self._is_large = layout.numel >= LONG_VECTOR
        await self._prepare_kernels(layout.numel)  # first, so that the check counts Numba's memory
        # After an eviction the memory of its earlier state may not be free yet.
        blank = self._take_share(layout, free_host_bytes() if self._share is None else None)
        if blank is None:
            values = torch.zeros(layout.numel, dtype=layout.dtype, device="cpu")
            blank = replica_of(layout, values)
        self._replica = blank
        if self._entered.start == "seed" and not self._local_learners():
            self._pending = postponed_weights(self._new_context(), self.job.method)
        if needs_values and not self._pending:
            return await self._fetched_state()
        return await self._new_state()
