"""The fields of the events that processes send for the run's history, as they are checked.

A value that is not finite travels as None. `gossamer.events` describes the kinds.
"""

from __future__ import annotations

from typing import Annotated

from pydantic import BaseModel, ConfigDict, Field, JsonValue

_Count = Annotated[int, Field(ge=0, lt=1 << 53)]
_Amount = Annotated[float, Field(ge=0, lt=1e30)]


class _AtRound(BaseModel):
    model_config = ConfigDict(extra="allow", strict=True, allow_inf_nan=False)

    round: _Count


class _SiteRound(_AtRound):
    """One round of one site. Only `goodput` and `utilization` are of all its rounds so far."""

    loss: float | None = None
    tokens_per_s: _Amount | None = None
    learning_rate: float | None = None
    update_norm: float | None = None
    goodput: float | None = None
    utilization: _Amount = 0.0
    training_s: _Amount = 0.0
    hidden_s: _Amount = 0.0
    blocked_s: _Amount = 0.0
    sent_to: list[_Count] = Field(default_factory=list)
    samples: _Amount = 0
    bytes_sent: _Amount = 0


class _HeldOut(_AtRound):
    loss_sum: float | None
    count: _Amount
    replica: bool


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


SENT: dict[str, type[BaseModel]] = {
    "boundary": _SiteRound,
    "held_out": _HeldOut,
    "disagreement": _Disagreement,
    "update_rejected": _Rejection,
    "updates_jumped": _Jump,
    "diverged": _WithReason,
    "ended_early": _WithReason,
    "settings_changed": _Change,
}
