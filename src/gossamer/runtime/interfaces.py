"""The parts of a worker's context that a world supplies: a carrier and a trainer.

The interface for recording the events of a method's run, and for replaying them.

A method's numerics depend on the seed, the data, the answers that it gets from the world, and their
order. All answers pass through `members.context`, which reports each one to a `Recorder`. Between
machines the course is written to a tape (`cluster.tape`); a replay (`gossamer.replay`) gives the
same answers in the same order.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol, TypeVar

from torch import Tensor

from gossamer.comm.context import Outgoing
from gossamer.comm.syncers.letters import Letter, Mail
from gossamer.runtime.mailbox import Average
from gossamer.runtime.transport import Transport
from gossamer.training.replica import TrainReport


class Endpoint(Transport, Mail, Protocol):
    """A carrier of messages and letters that knows their weight on the wire."""

    def weight(self, message: Outgoing) -> int:
        """Return the bytes that a message or letter is charged with."""

    def averaging(self, average: Average) -> AbstractContextManager[None]:
        """See `gossamer.runtime.mailbox.Mailbox.averaging`."""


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


R = TypeVar("R")

Key = tuple[Any, ...]
"""What is asked, by name; with whom; and the `Tag`, where there is one."""


class Recorder(Protocol):
    """The events of one method's run, each of which resumes one of its tasks."""

    def now(self) -> float:
        """Return the seconds, which change at events only, so that a replay reads the same."""

    async def record_wait(self, key: Key, work: Awaitable[R]) -> R:
        """Return what `work` brings from the world outside; a number is part of the event.

        Raises `CommError` as `work` does.
        """

    async def compute(self, key: Key, work: Awaitable[R]) -> R:
        """Return the result of a computation, which a replay repeats instead of recording it."""

    async def boundary(self, completed: int, work: Awaitable[int]) -> None:
        """Pass the boundary after so many rounds; `work` returns a checksum of the parameters."""

    def record_value(self, key: Key, value: R) -> R:
        """Return `value`, a view of the others in plain numbers."""

    def poll(self, key: Key, take: Callable[[], Letter | None]) -> Letter | None:
        """Return the letter that `take` finds."""

    def leave(self) -> None:
        """Note that data which depends on the events so far leaves the process."""
