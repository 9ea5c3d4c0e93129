"""The settings of a membership, which simulated and real coordinators share."""

from contextlib import suppress
from typing import Annotated, Literal

from pydantic import BeforeValidator, Field

from gossamer.core.settings import Scope, Settings
from gossamer.core.units import Duration, parse_duration

FIRST_STEP_S = 600.0  # unless `cluster.first_step` says otherwise
RETIRE_AFTER_S = 600.0
CHECKPOINTS_KEPT = 3  # at least: workers may be a round or two apart, and resume from a common one
AUTO = "auto"


def parse_interval(value: object) -> int | str:
    """Return rounds as a number, and a time or "auto" as text. Raises `ValueError`."""
    text = str(value).strip()
    with suppress(ValueError):
        has_unit = text[-1:].isalpha() or ":" in text
        if has_unit and len(text) < 64 and (text == AUTO or parse_duration(text) > 0):
            return text
        number = float(value if isinstance(value, bool) else text)
        if number.is_integer() and 0 <= number < 1 << 53:
            return int(number)
    raise ValueError(
        f'rounds (0 or more), a time such as "10min" or "00:10:00", or "auto" expected; '
        f"got {value!r:.80}"
    )


Interval = Annotated[int | str, BeforeValidator(parse_interval)]
StateOn = Literal["auto", "device", "host"]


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
    max_workers: Annotated[int | None, Scope.SIMULATED] = Field(
        default=None,
        ge=1,
        description="number of workers up to which the run grows; if unset: a worker beyond "
        "train.workers must name its index, unless the method has syncers",
        examples=[8],
    )
    retire_after: Annotated[Duration, Scope.SIMULATED] = Field(
        default=RETIRE_AFTER_S,
        gt=0,
        description="time after which a worker that stays away while others are there is retired: "
        "nothing waits for it any more, and it may still come back",
    )
    start_timeout: Annotated[Duration, Scope.SIMULATED] = Field(
        default=60.0,
        ge=0,
        description="time to wait for all workers if `min_workers` have joined, and at a resume "
        "for those beyond train.workers",
    )
    joiners_per_donor: Annotated[int, Scope.SIMULATED] = Field(
        default=2,
        ge=1,
        description="number of workers that may copy their state from the same worker at a time",
    )
    checkpoint_every: Interval | None = Field(
        default=None,
        description="rounds or time between checkpoints, the same setting as run.checkpoint_every; "
        '"auto": each round for a small model, else so that saving takes about 2% of the time; 0: '
        'only when a run is stopped; if unset: what a resumed run had, or "auto"',
        examples=["10min"],
    )
    state_on: StateOn = Field(
        default="auto",
        description="place of the outer state in programs that give `gm.join` no `state_on`: the "
        'model\'s "device", the "host", or with "auto" the device if the first round leaves room',
    )
    keep_checkpoints: int = Field(
        default=CHECKPOINTS_KEPT,
        ge=CHECKPOINTS_KEPT,
        le=1000,
        description="number of newest checkpoints that each worker and syncer keeps, for "
        "`gossamer rollback`, beside up to two older ones; at the default, and 3 or more rounds "
        "between checkpoints, one of the newest makes room for those",
    )
    milestone_every: int = Field(
        default=0,
        ge=0,
        le=10**9,
        description="rounds between checkpoints that are never removed; 0: none",
    )
