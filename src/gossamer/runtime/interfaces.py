"""The parts that a runtime supplies to a worker's context: endpoint, trainer and recorder.

A method's numerics depend on the seed, the data, the answers that it gets from the runtime, and
their order. All answers pass through `gossamer.runtime.context`, which reports each one to a
`Recorder`. A cluster process writes them to a tape (`gossamer.cluster.record.tape`); a replay
(`gossamer.lab.replay`) gives the same answers in the same order.
"""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol, runtime_checkable

from torch import Tensor

from gossamer.comm.context import Outgoing
from gossamer.comm.traffic import Tag
from gossamer.decoupled.letters import Letter, Mail
from gossamer.runtime.messaging.mailbox import Average
from gossamer.runtime.messaging.transport import Transport
from gossamer.training.replica import TrainReport
from gossamer.training.turn import Turn


class Endpoint(Transport, Mail, Protocol):
    """A transport for messages and letters that knows their size on the wire."""

    def weight(self, message: Outgoing) -> int:
        """Return the bytes that a message or letter is charged with."""

    def decide(self, decision: Tag, announce: Callable[[], None]) -> None:
        """Note a decision on survivors, to `announce` if a peer's differs; see `Splits`."""

    def averaging(self, average: Average) -> AbstractContextManager[None]:
        """See `gossamer.runtime.messaging.mailbox.Mailbox.averaging`."""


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

    async def predict(self, positions_max: int | None = None) -> Tensor:
        """Return log-probabilities on the probe batch."""


@runtime_checkable
class PartsTrainer(Protocol):
    """A `Trainer` that saves work if the method uses only parts of the parameters."""

    async def train_in_parts(self, num_steps: int) -> TrainReport:
        """Do inner steps, after which the parameters are undefined until `refresh`."""

    async def refresh(self, slices: Sequence[slice] | None, *, to_write: bool = False) -> None:
        """Refresh parameters without checking them; None: the whole replica, at a boundary."""

    async def refresh_rest(self) -> None:
        """Refresh all of the replica but its parameters, at a boundary that may not need them."""

    async def complete_boundary(self, *, checks: bool = True) -> None:
        """Refresh the parameters if `refresh_rest` has left them out, and perhaps check them."""

    async def check_finite(self, slices: Sequence[slice] | None = None) -> None:
        """Raise `NonFiniteError` if a user's loop has left a parameter that is not finite."""


@runtime_checkable
class TurnTrainer(Protocol):
    """A `PartsTrainer` that takes a whole turn in one hand-off, if `takes_turns`."""

    takes_turns: bool

    async def take_turn(
        self,
        turn: Turn,
        on_steps: Callable[[TrainReport, float], None],
        on_losses: Callable[[float, int], None],
    ) -> None:
        """Take a turn, and give its reports to `on_steps`. They have no loss.

        Args:
            on_losses: takes a sum of losses and its steps, before a later turn's copies or within
                the next `refresh`.
        """


Key = tuple[Any, ...]
"""The identity of an event: the name of the call, the peer, and the `Tag` if there is one."""


class Recorder(Protocol):
    """Records or replays the events of a method's run; each resumes one of its tasks."""

    def now(self) -> float:
        """Return the time in seconds; it stands still while a task runs."""

    async def record_wait[R](self, key: Key, work: Awaitable[R]) -> R:
        """Return the result of a wait for other processes; a numeric one is recorded too.

        Raises `CommError` as `work` does.
        """

    async def record_work[R](self, key: Key, work: Awaitable[R]) -> R:
        """Return the result of training, which a replay repeats; its end is an event."""

    async def compute[R](self, work: Awaitable[R]) -> R:
        """Return the result of arithmetic in a thread. It is no event; others wait for its end."""

    async def boundary(self, completed: int, work: Awaitable[int]) -> None:
        """Pass the boundary after `completed` rounds; `work` returns the parameters' checksum."""

    def record_value[R](self, key: Key, value: R) -> R:
        """Record and return `value`, which describes other processes in plain numbers."""

    def poll(self, key: Key, take: Callable[[], Letter | None]) -> Letter | None:
        """Return the letter that `take` finds."""

    def leave(self) -> None:
        """Note that data which depends on the events so far leaves the process."""
