"""The syncer of a run without a recipe: it gets the layout and first values from a learner."""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, NoReturn

import torch
from torch import Tensor

from gossamer.cluster.job import user_configuration
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.process.base import LONG_VECTOR, Events, silent
from gossamer.cluster.process.syncer import SyncerProcess
from gossamer.cluster.process.user_learners import (
    ASK,
    LAYOUT,
    REPEAT_S,
    VALUES,
    DoneLearners,
    decode_layout,
)
from gossamer.cluster.transport.limits import Limits
from gossamer.comm.syncers.letters import NOTHING, Letter
from gossamer.comm.traffic import CONTROL
from gossamer.errors import ConfigError, PayloadCorrupt
from gossamer.membership.protocol import Entry
from gossamer.membership.spec import Moments, SharedSettings
from gossamer.methods.base import Method
from gossamer.runtime.memory import free_host_bytes
from gossamer.training.layout import ParameterLayout, Slot
from gossamer.training.replica import Replica
from gossamer.training.settings import Training

_PLACEHOLDER = ParameterLayout((Slot("unknown", (1,), 0, torch.float32, decay=False),))


def _replica_of(layout: ParameterLayout, values: Tensor | None = None) -> Replica:
    """Return a replica of parameters alone, in host memory; zeros unless `values` are given."""
    if values is None:
        values = torch.zeros(layout.numel, dtype=layout.dtype, device="cpu")
    elif (values.shape, values.dtype) != ((layout.numel,), layout.dtype):
        raise PayloadCorrupt("a learner has sent first values that do not fit its layout")
    counters = values.new_empty(0, dtype=torch.int64)
    return Replica(0, layout, values, values.new_empty(0), counters, optimizer=None)


class _NoModel:
    """The `StepEngine` of a process that has no model."""

    def new_replicas(self, count: int, /) -> tuple[None, list[Replica]]:
        return None, [_replica_of(_PLACEHOLDER) for _ in range(count)]

    def _refuse(self, *args: object, **kwargs: object) -> NoReturn:
        raise ConfigError("this method's syncer needs the model itself; run it from a recipe")

    scratch = train = predict = _refuse


@dataclass(frozen=True)
class UserSyncerJob:
    """A run of users' own loops, as its syncers see it; see `gossamer.cluster.job.Job`."""

    method: Method
    training: Training
    settings: SharedSettings

    result = "model"
    starts_differ = True
    step_time_s = 0.0
    checkpoint_every = 1
    tape = False  # a replay would have to build the model

    @property
    def moments(self) -> Moments:
        return self.settings.rejoin_moments

    @cached_property
    def configuration(self) -> dict[str, Any]:
        return user_configuration(self.method, self.training, self.settings)

    def build_engine(self) -> _NoModel:
        return _NoModel()

    def write_model(self, root: Path, replica: Replica) -> None:
        """Write nothing: the learners write the model."""


class UserSyncerProcess(SyncerProcess):
    """A syncer whose learners are users' programs; see `SyncerProcess` and `user_learners`."""

    def __init__(
        self,
        job: UserSyncerJob,
        link: ProcessLink,
        *,
        folder: Path,
        index: int = 0,
        events: Events = silent,
    ) -> None:
        super().__init__(job, link, folder=folder, index=index, events=events)
        self._requests = itertools.count()

    def _limits(self) -> Limits:
        """Return limits by this machine's memory, as the model's size is not known yet."""
        return replace(super()._limits(), payload_max=free_host_bytes() or Limits.payload_max)

    def _learners(self) -> Callable[[], tuple[int, ...]]:
        self._done = DoneLearners(self._transport)
        running = super()._learners()
        return lambda: self._done.still_training(self._newest_view(), running())

    async def _get_model(self, entry: Entry) -> bool:
        """Ask the learners in turn, each for twice as long: the values may take long to come."""
        patience_s = self.job.settings.deadline_s
        seen = 0
        with self.progress.during("waits"):
            while not self._has_ended():
                if not (learners := self._newest_view().running_workers()):
                    seen = await self._transport.mail(seen, REPEAT_S)
                    continue
                request = next(self._requests)
                learner = learners[request % len(learners)]
                if await self._ask(learner, request, entry.start != "checkpoint", patience_s):
                    return True
                if learner in self._newest_view().running_workers():
                    self._warn(f"worker {learner} has not sent its model in {patience_s:g} s")
                    patience_s *= 2
        return False

    async def _ask(self, learner: int, request: int, wants_values: bool, patience_s: float) -> bool:
        """Take the model from a learner; return False if that is gone, or too slow."""
        transport = self._transport
        kinds = (LAYOUT, VALUES) if wants_values else (LAYOUT,)
        came: dict[str, Letter] = {}
        peer = self._newest_view().peer(learner)
        assert peer is not None
        repeat_at_s = time.monotonic()
        until_s = repeat_at_s + patience_s
        seen = 0
        while len(came) < len(kinds):
            now = self._newest_view().peer(learner)
            is_there = now and (now.incarnation, now.phase) == (peer.incarnation, "running")
            if self._has_ended() or not is_there or time.monotonic() >= until_s:
                return False
            if time.monotonic() >= repeat_at_s:
                repeat_at_s = time.monotonic() + REPEAT_S
                note = (int(wants_values),)
                transport.post(learner, ASK, NOTHING, step=request, note=note, traffic=CONTROL)
            seen = await transport.mail(seen, REPEAT_S)
            came |= {kind: letter for kind in kinds if (letter := transport.poll(learner, kind))}
        layout = decode_layout(came[LAYOUT].payload)
        self._replica = _replica_of(layout, came[VALUES].payload if wants_values else None)
        self._is_large = layout.numel >= LONG_VECTOR
        return True

    def _has_ended(self) -> bool:
        """Return whether the run is over. Raises `OutOfSync` if this syncer was evicted."""
        if self._out_of_sync is not None:
            raise self._out_of_sync
        return self._newest_view().phase == "ended"
