"""The interface between a method and the simulator or cluster that runs it.

A method sees one worker's `Context` and nothing else. It has one implementation,
`gossamer.runtime.context`, to which the simulator and the cluster runtime each give a transport and
a trainer. No method, collective, mixer or outer optimizer knows which of the two runs it.

A method's result depends only on the seed, the data and the answers of its context, in their order.
So a new method of `Context` must report its answer to the recorder, or replays differ.

Ownership: from `send` until it is delivered a payload belongs to the transfer, and the sender does
not write to it. What a receiver gets is its own. The simulator checks both.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, ClassVar, Protocol

import torch
from torch import Tensor

from gossamer.comm.ledger import own_bytes
from gossamer.comm.traffic import PAYLOAD, Members, Tag, Traffic
from gossamer.errors import CollectiveFailed, CommError, RunFailed, WorkerFaulty
from gossamer.training.replica import TrainReport

if TYPE_CHECKING:
    from gossamer.comm.coding import Encoding
    from gossamer.comm.tasks import TaskGroup
    from gossamer.comm.transfers import Transfers
    from gossamer.training.replica import Replica


Read = Callable[[Tensor], Tensor]


@dataclass(frozen=True, kw_only=True)
class Rules:
    """A method's facts about its runtime and hardware. The defaults are the simulator's.

    Args:
        answers_between_steps: the paper's learner answers a pull only after its step. An answer
            during the step needs a copy of the parameters after each step, which is too slow for a
            large model, and for a user's model whose values have to be fetched.
        works_beside_steps: such a learner checks, encodes and decodes fragments during its steps.
        takes_means_early: an all-reduce adopts its first segments while it sends later ones, which
            saves memory and changes no result. If false, only with long, encoded vectors.
        trains_on_cpu: merges compete with the steps for cores, and so are rarer.
        ranks: the processes of this site, which share the work of a merge.
        size_scale: the size of the model that a simulation is timed as, over the trained one's.
        plain_bf16: that model's weights have no fp32 copy on the GPU, so merges copy more.
    """

    answers_between_steps: bool = False
    works_beside_steps: bool = False
    takes_means_early: bool = False
    trains_on_cpu: bool = False
    ranks: int = 1
    size_scale: float = 1.0
    plain_bf16: bool = False


@dataclass(frozen=True, slots=True)
class Round:
    """One round of a method: its index (0-based) and who takes part in it."""

    index: int
    members: Members

    def tag(self, kind: str, *, step: int = 0, attempt: int = 0) -> Tag:
        """Return the common part of the tags of one collective in this round."""
        return Tag(kind, self.index, step=step, attempt=attempt, epoch=self.members.epoch)


OPTIONAL = {"optional": True}
"""Marks a field of a state that is neither stored nor sent while it is None or empty."""


@dataclass(kw_only=True)
class MethodState:
    """The state that a method needs to resume after a restart, besides the replica itself.

    Subclasses add tensor fields (fp32, flat, shape [P] unless said otherwise), ints and floats.
    A donor hands these to a joiner, a checkpoint holds them.

    Args:
        residuals: what this worker's encoded payloads have lost so far, by vector, where there is
            error feedback (see `comm.coding`). The worker's own: a joiner's start at zero.
        codec_origin: the point to which gossip encodes differences; see `comm.common`.

    Attributes:
        equals_parameters: names of the tensors that hold the replica's parameters at every
            boundary, so that a joiner is sent them once.
        update_base: the name of a tensor with the values that the worker has last received. The
            update guard measures from it, and returns to it when it drops an update.
            With data weights it is the *shared model*, which real sites evaluate and export.
        passes_base: the method gives `Context.train` a `base` instead; for memory estimates.
        by_learner: names of a syncer's tensors that have a column for each learner, and grow where
            more come; see `comm.state.make_room`.
        in_parts: names of a syncer's vectors that `Method.syncer_parts` divides.
        recovers_merges: a syncer that starts from an older state gets the later merges back from
            its learners, so that it need not save each one.
    """

    equals_parameters: ClassVar[tuple[str, ...]] = ()
    update_base: ClassVar[str] = ""
    passes_base: ClassVar[bool] = False
    by_learner: ClassVar[tuple[str, ...]] = ()
    in_parts: ClassVar[tuple[str, ...]] = ()
    recovers_merges: ClassVar[bool] = False

    rounds_completed: int = field(default=0)
    residuals: dict[str, Tensor] = field(default_factory=dict)
    codec_origin: Tensor | None = field(default=None, metadata=OPTIONAL)

    def last_merge_s(self) -> float:
        """Return the expected duration of a merge before the worker exits; 0 if none is known."""
        return 0.0

    def note_rounded(self) -> None:
        """Note that the tensors were received from a donor in a format with fewer bits."""

    def note_dropped(self) -> None:
        """Note that the update guard has returned the parameters to the `update_base`."""

    def note_lost(self) -> None:
        """Mark a syncer's initial state as a placeholder, because its checkpoints are lost.

        `Method.run_syncer` then has to get the values from a worker before it merges. Raises
        `RunFailed` if the method cannot do that.
        """
        raise RunFailed(
            "this syncer has no checkpoint of the run, and its method cannot start again from a "
            "worker's values; start it where its folder is (--out)"
        )


@dataclass(slots=True, eq=False)  # not frozen: there is one for each message, made much faster
class Outgoing:
    """A message or letter that is to be sent.

    Args:
        dst: the receiver's peer id.
        tag: equal to the receiver's; of a letter it says the kind, step and part.
        payload: contiguous tensor of any dtype; not written to until delivered.
        traffic: how it is treated.
        note: the metadata of a letter (see `decoupled.letters`); None: it is a message.
    """

    dst: int
    tag: Tag
    payload: Tensor
    traffic: Traffic = PAYLOAD
    note: tuple[int, ...] | None = None

    @property
    def num_bytes(self) -> int:
        """Return the bytes of payload and note, not scaled to a simulated model's size."""
        return own_bytes(self.payload) + 8 * len(self.note or ())


class Transfer(Protocol):
    """A message on its way."""

    async def delivered(self) -> None:
        """Wait until the receiver has the whole payload and has accepted it.

        Raises `LinkFailed`, `PayloadCorrupt` or `PeerLost` where it does not get there.
        """

    def cancel(self) -> None:
        """Cancel the transfer; the payload is the sender's again at once."""


class Outlet(Protocol):
    """Sends messages: callers use `send`, implementations define `dispatch`."""

    def send(self, dst: int, tag: Tag, payload: Tensor, traffic: Traffic = PAYLOAD) -> Transfer:
        """Start a transfer; does not wait. For the arguments see `Outgoing`."""
        return self.dispatch(Outgoing(dst, tag, payload, traffic))

    @abstractmethod
    def dispatch(self, message: Outgoing) -> Transfer:
        """Start the transfer of a message."""


class Context(Outlet, Protocol):
    """One worker's access to communication, training, time and random numbers."""

    @property
    def worker(self) -> int:
        """Return this worker's index, 0 .. num_workers - 1; a crash does not change it."""

    @property
    def num_workers(self) -> int:
        """Number of workers that the run was planned for (those away included).

        Where a method takes newcomers there may be more: they have indices after the syncers'.
        """

    @property
    def num_rounds(self) -> int:
        """Number of rounds that the run will do."""

    @property
    def tokens(self) -> float | None:
        """Tokens (or samples) of all workers after which the run ends; None: it ends by rounds."""

    @property
    def batch_divisor(self) -> int:
        """The steps that a worker takes on one batch of a recipe, by `train.global_batch`."""

    @property
    def data_weights(self) -> tuple[float, ...] | None:
        """Each planned worker's share of the objective, with sum 1; None: they share a dataset."""

    @property
    def seed(self) -> int:
        """The run's seed, the same on every worker."""

    @property
    def deadline(self) -> float:
        """Seconds after which an awaited message counts as lost (the one user-facing deadline)."""

    @property
    def replica(self) -> Replica:
        """This worker's copy of the model: flat parameters [P], buffers, inner optimizer."""

    @property
    def norm_ratio_max(self) -> float | None:
        """Bound on the norms of peers' vectors, in multiples of the usual one; None: no bound."""

    @property
    def cuts_averages(self) -> bool:
        """Return whether averages go in segments, so that a broken link is noticed in the first."""

    @property
    def rules(self) -> Rules:
        """Return the facts about this runtime; in a replay, those of the taped run."""

    @property
    def transfers(self) -> Transfers:
        """Return the process's transfers of weights, for `gossamer.comm.transfers.announced`."""

    def bytes_ahead(self) -> int:
        """Return how many bytes an average should have in flight to keep its links full.

        It follows what the transport has measured, and changes no result. In simulations it is 0.
        """

    def weight(self, worker: int) -> int:
        """Return a worker's weight without `data_weights`: its batch size; 1 if all are equal."""

    @property
    def encoding(self) -> Encoding:
        """Return the encoding of the method's payloads, which averages and mixes apply."""

    def scratch(self) -> Tensor:
        """Return an uninitialised vector [P] of the parameters' type.

        Every call returns the same memory, which the method may use until the worker trains next or
        takes a gradient: a process that trains one replica lends the memory of its gradient, so
        that an outer gradient takes none of its own.
        """

    def measured_update(self, start: Tensor) -> Tensor | None:
        """Return `scratch()` if the last `train` has left `start` minus the parameters in it.

        The update guard computes that difference, and has found it finite. Otherwise the caller
        computes the same bits, so the answer is not on a tape. See `outer_gradient`.
        """

    async def compute[**P, R](self, work: Callable[P, R], *args: P.args, **kwargs: P.kwargs) -> R:
        """Run `work`, arithmetic on vectors as long as the model, and return its result.

        It runs in a thread, so that the process keeps sending and receiving. It completes even if
        the caller is cancelled. It takes no simulated time. `work` calls nothing of this context
        that changes it, and waits for no other task: until it ends, the method's other tasks may
        get no answers.
        """

    def now(self) -> float:
        """Return the time in seconds. Methods use no other clock."""

    def rng(self, name: str) -> torch.Generator:
        """Return a new generator of this worker's own random numbers, such as noise.

        It is seeded by the run's seed, the worker, the round and `name`. So it differs between
        workers, and is not for partners or anything else that they must agree on: see `shared_rng`.
        """

    def shared_rng(self, name: str) -> torch.Generator:
        """Return a new generator that gives all workers the same numbers in this round.

        It is seeded by the run's seed, the round and `name`: for partners, groups or masks.
        """

    def rounds(self, state: MethodState) -> AsyncIterator[Round]:
        """Yield the remaining rounds. Between rounds a run is saved and measured, and workers join.

        Increments `state.rounds_completed` after each pass of the loop body. Between rounds the
        vectors of the state and the replica may move to a device, unless the method is a user's.
        """

    def refresh_members(self, round_: Round, *, to_repeat: bool = False) -> Round:
        """Return the same round with the workers that are alive now.

        Args:
            to_repeat: an average that all adopt is repeated with them. The others may have adopted
                an earlier result, so their checkpoints of this round no longer count.
        """

    async def recv(
        self, src: int, tag: Tag, *, timeout: float | None = None, read: Read | None = None
    ) -> Tensor:
        """Receive one message, on the device of `replica`.

        Args:
            timeout: the longest wait in seconds; None: `deadline`, and longer as in `waiting_for`.
            read: checks and decodes the payload, as `compute` does. If it raises `PayloadCorrupt`,
                the user is warned of the sender, and this raises `PayloadInvalid`.

        Raises `LinkFailed`, `PayloadCorrupt`, `PeerLost`, `TimedOut`, or `OutOfSync` where the
        sender has advanced to a later round or step and will never send it.
        """

    def waiting_for(self, peers: Sequence[int]) -> AbstractContextManager[None]:
        """Return a context manager that extends timeouts while these peers make progress.

        A peer makes progress while it trains, moves bytes, or waits for a worker that does. The
        wait for one that is dead, hung or cut off ends after about a deadline.
        """

    def note_exchange(
        self, kind: str, peer: int, *, held: bool, cause: CommError | None = None
    ) -> None:
        """Record whether an exchange with a peer succeeded, in a mix that tolerates failures.

        Failed ones are counted, and the user is warned of the first. A worker whose exchanges have
        all failed in the last rounds ends with an error.

        Args:
            kind: the kind of its messages.
            cause: the cause of a failure; not needed if `recv` has raised it.
        """

    def note_retry(self, kind: str, error: CollectiveFailed) -> None:
        """Count an average that has to be repeated, and warn of the first."""

    def averaging(
        self, tag: Tag, group: Sequence[int], *, needs_all: bool = False
    ) -> AbstractContextManager[None]:
        """Return a context manager that extends an average's timeouts while its bytes move.

        A member that is receiving over a slow link cannot send its next message yet. It notifies
        the others, and their waits for this kind, round and step last for another deadline.

        Args:
            needs_all: a member that has sent nothing of this average yet is waited for until it
                does, or the coordinator evicts it. It may be training, busy or joining, and
                another attempt without it would only send all payload again.
        """

    def note_survivors(self, tag: Tag, group: Sequence[int], survivors: Sequence[int]) -> None:
        """Note with whom of `group` this worker continues an average, after the lists of `tag`.

        Later messages between workers that continue with different survivors fail at once.
        """

    def blame(self, error: WorkerFaulty) -> None:
        """Ask the coordinator to evict the workers that keep this round from being completed."""

    async def train(
        self, num_steps: int, *, in_parts: bool = False, base: Tensor | None = None
    ) -> TrainReport:
        """Do inner steps on `replica`. Other tasks of this worker make progress meanwhile.

        Args:
            in_parts: until it trains again, the method uses only the slices of `replica.parameters`
                that it passes to `refresh_parameters`. With `gm.join` that saves copies of all the
                others from and to the user's model. Boundaries refresh all, to be read.
            base: a copy of the parameters that the method has just made; the update guard then
                needs none of its own. See `MethodState.passes_base`.

        Raises `NonFiniteError` where the loss or a parameter stops being finite.
        """

    async def refresh_parameters(self, slices: Sequence[slice], *, to_write: bool = False) -> None:
        """Bring slices of `replica.parameters` up to date after `train(..., in_parts=True)`.

        Call it between trainings. It takes no simulated time, and is not recorded on the tape.

        Args:
            to_write: the method changes them before it trains again.

        Raises `NonFiniteError` as `train` does.
        """

    async def gradient(self) -> Tensor:
        """Return the gradient on the next batch, flat [P]; valid until the next training call.

        Takes the time of one inner step, as `apply_gradient` is charged nothing.
        """

    def apply_gradient(self, gradient: Tensor) -> None:
        """Do an inner step on `replica` with a given `gradient` [P]."""

    def learning_rate(self) -> float:
        """Return the recipe's learning rate for the next inner step."""

    async def gradients(self, points: Sequence[Tensor], num_batches: int = 1) -> list[Tensor]:
        """Return the mean gradient at each of `points` over the next training batches.

        For methods that take their gradients where they like and make their steps themselves:
        `replica.parameters` is neither read nor written, so another task may mix it meanwhile.
        Counts as `num_batches` inner steps (position in the data, samples) and takes the time of
        `num_batches` x `len(points)` of them. `replica.learning_rate` is then the recipe's for the
        last of them. The loss that is reported is the first point's.

        Args:
            points: one or more vectors [P], read at the call; what is written to them while the
                gradients are computed has no effect.
            num_batches: at least 1; the gradients are means over this many batches.

        Every point sees the same samples, the same random numbers (dropout) and the model's buffers
        as they were before the batch. Batch normalisation uses the batch's own statistics at every
        point, and its running ones take in the first point's forward pass only.

        Returns:
            Fresh tensors [P], in the order of `points`.

        Raises:
            NonFiniteError: a loss or a gradient is not finite.
            ConfigError: a point does not have shape [P]; or, with `gm.join`,
                `Method.makes_own_steps` is false.
        """

    async def predict(self, positions_max: int | None = None) -> Tensor:
        """Return log-probabilities [positions, classes] of the model on the run's probe batch.

        Charged as a forward pass. At most `positions_max` positions are used,
        the same in all workers and rounds.
        """

    def task_group(self) -> TaskGroup:
        """Return a group of concurrent tasks; leaving the group waits for all of them.

        Use it as `async with ctx.task_group() as tasks: handle = tasks.start(coroutine)`.
        """

    async def checkpoint(self, state: MethodState) -> None:
        """Publish `state`: for checkpoints, donors and measurements. `rounds` calls it."""

    def warn_once(self, topic: str, message: str) -> None:
        """Warn the user, unless this worker has already warned of `topic`.

        The words of the topic are the notice's code: "slow peer 3" gives `slow_peer`.
        """

    def record(self, name: str, value: float) -> None:
        """Record a metric of this worker in this round.

        "discarded_s" is for seconds of training whose work will not reach the model: they count
        against goodput.
        """
