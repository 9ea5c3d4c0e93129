"""The settings of a membership, which simulated and real coordinators share."""

from __future__ import annotations

from typing import Annotated

from pydantic import Field

from gossamer.settings import Scope, Settings
from gossamer.utils.units import Duration

FIRST_STEP_S = 600.0  # unless `cluster.first_step` says otherwise
CHECKPOINTS_KEPT = 3  # at least: workers may be a round or two apart, and resume from a common one


class FoundingSettings(Settings):
    """The settings that decide when a run begins, how workers join it, and what they keep."""

    first_step: Duration = Field(
        default=FIRST_STEP_S,
        gt=0,
        description="timeout for a worker's first inner step, which includes loading data "
        "and compiling; the deadline applies if it is longer",
    )
    min_workers: Annotated[int | None, Scope.SIMULATED] = Field(
        default=None,
        ge=1,
        description="number of workers with which the run begins if no more have joined after "
        "`start_timeout`; if unset: it waits for all",
    )
    start_timeout: Annotated[Duration, Scope.SIMULATED] = Field(
        default=60.0, ge=0, description="time to wait for all workers if `min_workers` have joined"
    )
    joiners_per_donor: Annotated[int, Scope.SIMULATED] = Field(
        default=2,
        ge=1,
        description="number of workers that may copy their state from the same worker at a time",
    )
    keep_checkpoints: int = Field(
        default=CHECKPOINTS_KEPT,
        ge=CHECKPOINTS_KEPT,
        le=1000,
        description="number of newest checkpoints that each worker and syncer keeps, for "
        "`gossamer rollback`",
    )
    milestone_every: int = Field(
        default=0,
        ge=0,
        le=10**9,
        description="rounds between checkpoints that are never removed; 0: none",
    )
