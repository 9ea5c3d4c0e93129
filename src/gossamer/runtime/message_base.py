"""The base class of the coordinator's messages, and the checked types of their fields.

Most messages are in `membership.protocol`. Those with a run's costs are in `performance`.
"""

from typing import Annotated, Literal

from pydantic import AfterValidator, BaseModel, ConfigDict, Field

SHORT_MAX = 256
Counter = Annotated[int, Field(ge=0, lt=1 << 53)]
Positive = Annotated[int, Field(ge=1, lt=1 << 53)]
Seconds = Annotated[float, Field(ge=0)]
Short = Annotated[str, Field(max_length=SHORT_MAX)]
Text = Annotated[str, AfterValidator(lambda text: text[:2048])]  # for people: cut, not refused

Role = Literal["worker", "syncer"]


class Message(BaseModel):
    """Base of all messages."""

    model_config = ConfigDict(frozen=True, extra="forbid", strict=True, allow_inf_nan=False)
