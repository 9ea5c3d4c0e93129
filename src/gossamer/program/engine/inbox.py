"""Brings the requests of rank 0's network thread to the user's threads of all ranks."""

from contextlib import nullcontext, suppress
from dataclasses import replace
from typing import Any

from gossamer.errors import RunFailed
from gossamer.program.engine.handoff import (
    EndOfPart,
    EngineRequest,
    Handoff,
)
from gossamer.program.engine.setup import EngineSetup
from gossamer.program.engine.weight_sync import WeightSync
from gossamer.program.ranks.commands import (
    End,
    Request,
    SiteCommand,
    TakeTurn,
    WorkerState,
    resumes_loop,
)
from gossamer.program.ranks.site import described
from gossamer.program.state.optimizer import UserMoments
from gossamer.training.replica import Replica


class Inbox:
    """Receives a rank's requests, in the user's thread. Rank 0 adds the worker's state to them."""

    def __init__(
        self, setup: EngineSetup, handoff: Handoff, replica: Replica, weights: WeightSync
    ) -> None:
        self._setup = setup
        self._handoff = handoff
        self._replica = replica
        self._weights = weights
        self._own_schedule = replica.schedule  # any other has come from a worker or a checkpoint

    def publish_schedule(self, schedule: dict[str, Any]) -> None:
        """Put the loop's own schedule into the replica; no command will ask to load it."""
        self._replica.schedule = schedule
        self._own_schedule = schedule

    def receive(self) -> tuple[SiteCommand, EngineRequest]:
        """Wait for the next request; all ranks must call this."""
        site = self._setup.program.site
        asked = None

        def next_command() -> dict[str, Any]:
            nonlocal asked
            asked = self._next_request()
            if asked is None:
                return {}  # a keepalive
            return self._command_for(asked.request).to_json()

        fields = site.broadcast(next_command)
        while not fields:
            fields = site.broadcast(next_command)
        command = SiteCommand.from_json(fields)
        return command, asked or EngineRequest(command.request)

    # --------------------------------------------------------------------------------------- rank 0

    def _next_request(self) -> EngineRequest | None:
        """Return the network thread's next request; None if the ranks need a keepalive first."""
        asked = self._handoff.next(self._setup.program.site.sign_every_s)
        if isinstance(asked, EndOfPart):
            with suppress(RunFailed) if asked.error else nullcontext():  # the first error counts
                self._finish_ranks_arithmetic()
            error = None if asked.error is None else described(asked.error)
            return EngineRequest(End(asked.summary, error))
        if asked is None or not isinstance(asked.request, TakeTurn):
            return asked
        if not self._weights.is_ahead:  # the flat vector is about to be read
            self._finish_ranks_arithmetic()
        if asked.request.limit in (None, asked.turn.limit):
            return asked
        return replace(asked, request=replace(asked.request, limit=asked.turn.limit))

    def _finish_ranks_arithmetic(self) -> None:
        program = self._setup.program
        if program.site.size > 1:
            program.site.finish_arithmetic(program.values.device)

    def _command_for(self, request: Request) -> SiteCommand:
        return SiteCommand(
            request,
            rounds_completed=self._handoff.worker.count_rounds(),
            method_is_new=self._handoff.take_method_is_new(),
            kept=self._weights.received_kept(),
            state=self._take_state() if resumes_loop(request) else None,
        )

    def _take_state(self) -> WorkerState:
        replica = self._replica
        position = self._setup.position
        schedule = None
        moments = None
        if isinstance(replica.optimizer, UserMoments):
            moments = replica.optimizer.forms()
            if replica.schedule is not self._own_schedule:
                schedule = replica.schedule
                self._own_schedule = schedule
        return WorkerState(
            steps_completed=replica.steps_completed,
            step_offset=self._handoff.step_offset,
            worker=replica.worker,
            skipped_steps=replica.skipped_steps,
            share_of_run=replica.share_of_run,
            speedup=replica.speedup if replica.scaling_rule.is_on else None,
            inner_share=replica.inner_share,
            always_scales=replica.scaling_rule.always,
            schedule=schedule,
            moments=moments,
            entry=None if position is None else position.take_entry(),
        )
