"""The parts of a worker's context that a world supplies: a carrier and a trainer."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Protocol

from torch import Tensor

from gossamer.comm.context import Outgoing, TrainReport
from gossamer.comm.letters import Mail
from gossamer.comm.mailbox import Average
from gossamer.comm.transport import Transport


class Carrier(Transport, Mail, Protocol):
    """A carrier of messages and letters that knows their weight on the wire."""

    def weight(self, message: Outgoing) -> int:
        """Return the bytes that a message or letter is charged with."""

    def averaging(self, average: Average) -> AbstractContextManager[None]:
        """See `gossamer.comm.mailbox.Mailbox.averaging`."""


class Trainer(Protocol):
    """A worker's training: the numerics, and the time that they take. See `Context`."""

    def scratch(self) -> Tensor:
        """Return a vector [P] that is not in use until the next training call."""

    def apply_gradient(self, gradient: Tensor) -> None:
        """Do one inner step with a given gradient."""

    def learning_rate(self) -> float:
        """Return the learning rate of the next inner step."""

    async def train(self, num_steps: int) -> TrainReport:
        """Do inner steps, in place."""

    async def gradient(self) -> tuple[Tensor, TrainReport]:
        """Return the gradient [P] on the next batch."""

    async def gradients(
        self, points: Sequence[Tensor], num_batches: int
    ) -> tuple[list[Tensor], TrainReport]:
        """Return mean gradients [P] at `points` over the next batches."""

    async def predict(self) -> Tensor:
        """Return log-probabilities on the probe batch."""
