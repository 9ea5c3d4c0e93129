"""The fields of the events that processes send for the run's history, as they are checked.

A value that is not finite travels as None. `gossamer.events` describes the kinds.
"""

import sys
from typing import Annotated, Self

from pydantic import BaseModel, ConfigDict, Field, JsonValue, model_validator

from gossamer.core.metrics import METRICS, NAMES_MAX, is_name
from gossamer.notices import CODE_MAX, TEXT_MAX, Severity
from gossamer.runtime.measure.site_shares import SiteWork

_Count = Annotated[int, Field(ge=0, lt=1 << 53)]
_Amount = Annotated[float, Field(ge=0, lt=1e30)]


class _AtRound(BaseModel):
    model_config = ConfigDict(extra="allow", strict=True, allow_inf_nan=False)

    round: _Count


class _SiteRound(_AtRound):
    """One round of one site, which also has the fields of `METRICS`."""

    logged: dict[str, float | None] = Field(default_factory=dict, max_length=NAMES_MAX)
    training_s: _Amount = 0.0
    hidden_s: _Amount = 0.0
    blocked_s: _Amount = 0.0
    sent_to: list[_Count] = Field(default_factory=list)
    samples: _Amount = 0
    bytes_sent: _Amount = 0
    step: _Count = 0
    work: SiteWork | None = None

    @model_validator(mode="after")
    def _check_metrics(self) -> Self:
        for name in METRICS:
            value = getattr(self, name, None)
            is_number = isinstance(value, int | float) and abs(value) <= sys.float_info.max
            if value is not None and not is_number:
                raise ValueError(f"{name} must be a finite number")
        if not all(map(is_name, self.logged)):
            raise ValueError("the names of logged values must be short and printable")
        return self


class _HeldOut(_AtRound):
    step: _Count = 0
    within: float = Field(default=0.0, ge=0, le=1)
    span: _Count = 0
    loss_sum: float | None
    count: _Amount
    replica: bool
    metrics: dict[str, list[float]] = Field(default_factory=dict, max_length=NAMES_MAX)
    data_weights: list[_Amount] | None = None

    @model_validator(mode="after")
    def _check_metrics(self) -> Self:
        for name, pair in self.metrics.items():
            if not is_name(name) or len(pair) != 2 or pair[1] < 0:
                raise ValueError("a metric has a short name, a sum and a count")
        return self


class _Disagreement(_AtRound):
    l2: float | None
    js: float | None = None


class _Rejection(_AtRound):
    norm: float | None
    expected: float | None


class _Jump(_AtRound):
    factor: float | None


class _WithReason(_AtRound):
    reason: str


class _Change(_AtRound):
    changes: dict[str, Annotated[list[JsonValue], Field(min_length=2, max_length=2)]]


class _Notice(BaseModel):
    model_config = ConfigDict(strict=True)

    code: Annotated[str, Field(max_length=CODE_MAX)]
    severity: Severity
    message: Annotated[str, Field(max_length=TEXT_MAX)]
    repeats: _Count = 0


SENT: dict[str, type[BaseModel]] = {
    "boundary": _SiteRound,
    "held_out": _HeldOut,
    "disagreement": _Disagreement,
    "update_rejected": _Rejection,
    "updates_jumped": _Jump,
    "diverged": _WithReason,
    "ended_early": _WithReason,
    "settings_changed": _Change,
    "warning": _Notice,
    "note": _Notice,
}
