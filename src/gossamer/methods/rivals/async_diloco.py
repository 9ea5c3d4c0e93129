"""Asynchronous DiLoCo: a server applies each worker's outer gradient as soon as it arrives.

Best for    workers of different speed around one server. decoupled_diloco loses less to stale
            updates.

Source:     B. Liu et al., "Asynchronous Local-SGD Training for Language Modeling", 2024,
            arXiv:2401.09135: delayed Nesterov and dynamic local updates. The paper was not at hand:
            both rules are those that summaries give.

Update      worker:  theta   <- InnerOpt(theta)                 H_i times, from the server's model
                     Delta_i = anchor - theta, to the server;   theta = anchor = what it answers
            server:  Theta   <- Theta - lr Delta_i / n          on each arrival
                     A       <- A + Delta_i
                     v       <- mu v + A / n                    on every n-th arrival
                     Theta   <- Theta - lr mu v;  A <- 0
            H_i = max(1, floor(H speed_i / max_j speed_j))      dynamic local updates

Symbols     paper    here                  unit / shape     default  where the default comes from
            H        inner_steps           inner steps      100      not published for this use
            H_i      state.steps           inner steps      H        H in a worker's first round
            anchor   state.anchor          fp32 [P]         -        what the worker received last
            Theta    point                 fp32 [P]         -        the server's
            A, v     pending, momentum     fp32 [P]         0        the server's
            n        delay                 arrivals         M        the paper
            lr, mu   outer_learning_rate   -                0.4 0.5  re-tuned there; see below
            -        local_steps           -              by_speed   the paper's DyLU

Departures  c = 0 of the paper's delayed Nesterov: a momentum is used once, in full. Speeds are
            measured while training, and the server tells each worker its H_i with the model. The
            paper's learning rate schedule goes by the server's steps, here by a worker's rounds.
            Outer gradients are weighted by `train.batch_sizes`, and not by H_i. Buffers are each
            worker's.

            DiLoCo's lr = 0.7 and mu = 0.9 are not the defaults: outer gradients are up to M
            arrivals old, and with them unstable on a quadratic loss whose optimum the inner steps
            of a round reach. 0.4 and 0.5 are stable however far inner steps get (M = 8).

Reduces to  diloco  when M = 1 and n = 1
            one Nesterov step on the mean of n outer gradients, whoever they are from, in n arrivals

Cost        sent per worker and round: its P values; by the server: P values.
            Blocks from a worker's last step until the answer is there; on no other worker, but all
            share the server's link
            extra memory: worker P (anchor), and P (Delta); server 3 P (Theta, v, A), and P

Fails       a worker that has no answer within the deadline trains on; its next outer gradient has
            both rounds in it, unless the server had merged the first: then that one is refused and
            the worker continues from the server's model. So each counts at most once. When the
            server dies, it returns with its last checkpoint, made before each answer. A worker that
            returns asks for the server's model first. One that diverges sends nothing more.
            A server that has lost its checkpoints takes a worker's anchor, with v = A = 0. An outer
            gradient whose answer was lost before that may then count twice. A worker that ends
            after rounds without an answer spoils the run's result.
"""

from dataclasses import dataclass, replace
from typing import ClassVar, Literal

import torch
from pydantic import Field
from torch import Tensor

from gossamer.comm.context import Context, MethodState
from gossamer.comm.shown import check_finite
from gossamer.comm.slow_links.news import Row, steps_by_speed
from gossamer.comm.traffic import PAYLOAD
from gossamer.decoupled.letters import LOST, LetterContext, next_doublings, with_letters
from gossamer.decoupled.messages import Message, decode, encode, read, send
from gossamer.decoupled.reports import warn_of_restoring
from gossamer.decoupled.storage.share import SyncerShare
from gossamer.decoupled.work_account import MergeWatch
from gossamer.methods.base import Method, Sends, outer_learning_rate, outer_momentum, state_of
from gossamer.outer.nesterov import delayed_nesterov_step_
from gossamer.training.layout import ParameterLayout
from gossamer.training.replica import Replica

UNKNOWN = -1  # no number of outer gradients: until the server has sent one, it refuses them


class _Hello(Message):
    kind = "hello"  # a joiner asks for the model


@dataclass(frozen=True, kw_only=True)
class _Delta(Message):
    """A worker's outer gradient; `AsyncWorkerState` explains the fields of these messages."""

    kind, traffic, minimum = "delta", PAYLOAD, UNKNOWN
    taken: int
    version: int
    samples: int
    step_ns: int


@dataclass(frozen=True, kw_only=True)
class _Model(Message):
    kind, traffic = "model", PAYLOAD
    asked: int
    taken: int
    version: int
    steps: int


class _Restore(Message):
    kind = "restore"  # a server that has lost the model asks for a worker's


@dataclass(frozen=True, kw_only=True)
class _Restored(Message):
    kind, traffic, is_exact = "received", PAYLOAD, True
    version: int


@dataclass(kw_only=True)
class AsyncWorkerState(MethodState):
    """The server's model [P] as this worker received it last, and the counters sent with it.

    Args:
        version: the version of the model: arrivals that are in it.
        taken: how many of this worker's outer gradients are in the model.
        asked: letters of this worker to which an answer is due, so far.
        samples: trained on since it received the model.
        steps: H_i for the next round; 0 before the server has sent it.
        owner: whose state this is; another worker's after a donation.
        doublings: the number of doublings of the deadline, which was too short for the server's
            answer.
    """

    anchor: Tensor
    version: int = 0
    taken: int = 0
    asked: int = 0
    samples: int = 0
    steps: int = 0
    owner: int = -1
    doublings: int = 0


@dataclass(kw_only=True)
class AsyncServerState(MethodState):
    """Theta, v and A [P]; of each worker [M]: outer gradients taken, nanoseconds of a step.

    Args:
        arrivals: outer gradients taken from all workers.
        answers: letters sent to workers.
        sender, asked: who has sent the last one, and in which letter; -1: nobody.
    """

    point: Tensor
    momentum: Tensor
    pending: Tensor
    taken: Tensor
    step_ns: Tensor
    arrivals: int = 0
    answers: int = 0
    sender: int = -1
    asked: int = 0

    def note_lost(self) -> None:
        self.arrivals = LOST


class AsyncDiLoCo(Method):
    """Asynchronous DiLoCo with delayed Nesterov momentum (arXiv:2401.09135)."""

    name: ClassVar[str] = "async_diloco"
    sends: ClassVar[Sends | None] = Sends(averages=True)  # the model comes back as it is

    outer_learning_rate: float = outer_learning_rate(0.4)
    outer_momentum: float = outer_momentum(0.5)
    delay: int | None = Field(
        None,
        ge=1,
        description="n, number of outer gradients after which the server applies its momentum; "
        "if unset: the number of workers",
    )
    local_steps: Literal["equal", "by_speed"] = Field(
        "by_speed",
        description='inner steps of a worker in a round: "equal": H for all; "by_speed": fewer '
        "for slow workers",
    )

    @property
    def num_syncers(self) -> int:
        return 1

    def init(self, replica: Replica) -> AsyncWorkerState:
        return AsyncWorkerState(anchor=replica.parameters.clone())

    async def run(self, ctx: Context, state: MethodState) -> None:
        ctx = with_letters(ctx)
        state = state_of(AsyncWorkerState, state)
        (server,) = ctx.syncers
        replica = ctx.replica
        if state.owner not in (-1, ctx.worker):  # a donor's, whose progress is the donor's to send
            state.asked = state.asked + 1
            state.taken = UNKNOWN
            state.samples = 0
            state.doublings = 0
            send(ctx, server, _Hello(step=state.asked))
            await self._receive(ctx, state)
        state.owner = ctx.worker
        merges = MergeWatch(ctx, 1)
        async for _ in ctx.rounds(state):
            steps = state.steps or self.inner_steps
            began_s = ctx.now()
            report = await ctx.train(steps)
            step_ns = round((ctx.now() - began_s) / max(1, report.num_steps) * 1e9)
            replica.steps_completed += self.inner_steps - steps  # the schedule goes by rounds
            ctx.record("local_steps", steps)
            state.samples += report.num_samples
            delta = await ctx.compute(state.anchor.clone)
            await ctx.compute(delta.sub_, replica.parameters)
            await ctx.compute(check_finite, ctx, delta, "outer gradient")
            state.asked += 1
            message = _Delta(
                step=state.asked,
                payload=await ctx.compute(ctx.encoding.posted, "delta", delta),
                taken=state.taken,
                version=state.version,
                samples=state.samples,
                step_ns=step_ns,
            )
            send(ctx, server, message)
            merges.step()
            if await self._receive(ctx, state):
                merges.merged(ctx.syncers)
        merges.check(ctx.syncers, has_merge=state.version > 0)

    async def _receive(self, ctx: LetterContext, state: AsyncWorkerState) -> bool:
        """Wait for the server's answer, and return whether it came; training continues either way.

        The link may need longer than the deadline for the model, and the next letter replaces this
        one: so each time that a server which is there does not answer, the next wait is longer.
        """
        (server,) = ctx.syncers
        parameters = ctx.replica.parameters
        seen = 0
        began_s = ctx.now()
        answer: _Model | None = None
        while answer is None or answer.asked < state.asked:
            is_there = server in ctx.present_syncers()
            timeout_s = ctx.deadline * (2**state.doublings if is_there else 1)
            left_s = began_s + timeout_s - ctx.now()
            if left_s <= 0:
                ctx.record("unanswered", 1.0)
                if is_there:
                    state.doublings = next_doublings(state.doublings, None, ctx.deadline)
                return False
            seen = await ctx.mail(seen, left_s)
            answer = await decode(ctx, read(ctx, _Model, server), parameters)
            if lost := read(ctx, _Restore, server):
                anchor = await ctx.compute(state.anchor.clone)
                send(ctx, server, _Restored(step=lost.step, payload=anchor, version=state.version))
        state.doublings = next_doublings(state.doublings, ctx.now() - began_s, ctx.deadline)
        ctx.encoding.settle("delta", is_merged=0 <= state.taken < answer.taken)
        state.taken, state.version, state.steps = answer.taken, answer.version, answer.steps
        state.samples = 0
        await ctx.compute(state.anchor.copy_, answer.payload)
        await ctx.compute(parameters.copy_, answer.payload)
        return True

    def init_syncer(self, replica: Replica, num_workers: int) -> AsyncServerState:
        start = replica.parameters
        numbers = torch.zeros(num_workers, dtype=torch.int64, device="cpu")
        return AsyncServerState(
            point=start.clone(),
            momentum=start.new_zeros(start.shape),
            pending=start.new_zeros(start.shape),
            taken=numbers.clone(),
            step_ns=numbers.clone(),
        )

    def syncer_share(self, layout: ParameterLayout, index: int) -> SyncerShare:
        return SyncerShare.whole(layout.numel)

    async def run_syncer(self, ctx: Context, state: MethodState) -> None:
        ctx = with_letters(ctx)
        state = state_of(AsyncServerState, state)
        seen = 0
        if state.sender >= 0:  # saved before it was answered
            await self._answer(ctx, state, state.sender, state.asked)
        while True:
            seen = await ctx.mail(seen)
            for worker in range(ctx.num_workers):
                hello = read(ctx, _Hello, worker)
                if hello is not None and await self._has_model(ctx, state, hello, 0):
                    await self._answer(ctx, state, worker, hello.step)
                delta = await decode(ctx, read(ctx, _Delta, worker), state.point)
                if delta is not None and await self._has_model(ctx, state, delta, delta.version):
                    records = await ctx.compute(self._take, ctx, state, delta)
                    for name, value in records.items():
                        ctx.record(name, float(value))
                    await ctx.checkpoint(state)  # before the answer, so that no merge is undone
                    await self._answer(ctx, state, worker, delta.step)

    async def _has_model(
        self, ctx: LetterContext, state: AsyncServerState, request: Message, version: int
    ) -> bool:
        """Return whether the server has a model to answer a letter with, after restoring it.

        Args:
            version: the version of the sender's model. One arrival may be lost with a damaged
                checkpoint.
        """
        if state.arrivals != LOST and version <= state.arrivals + 1:
            return True
        worker = request.sender
        seen = 0
        until_s = ctx.now() + ctx.deadline

        async def take() -> _Restored | None:
            return await decode(ctx, read(ctx, _Restored, worker), state.point)

        # On a slow link the answer to an earlier request may have come since.
        if (received := await take()) is None:
            send(ctx, worker, _Restore(step=request.step))
        while received is None:
            if ctx.now() >= until_s or worker not in {*ctx.connected(), *ctx.joining()}:
                return False
            seen = await ctx.mail(seen, until_s - ctx.now())
            received = await take()
        if received.version > state.arrivals:
            await ctx.compute(state.point.copy_, received.payload)
            await ctx.compute(state.momentum.zero_)
            await ctx.compute(state.pending.zero_)
            state.taken.fill_(UNKNOWN)
            state.arrivals = received.version
            warn_of_restoring(ctx, worker)
        return True

    def _take(self, ctx: LetterContext, state: AsyncServerState, delta: _Delta) -> dict[str, float]:
        """Apply a worker's outer gradient by one outer step, unless part of it is in the model.

        Returns the metrics to record for it.
        """
        worker, taken, samples, step_ns = delta.sender, delta.taken, delta.samples, delta.step_ns
        state.step_ns[worker] = step_ns
        state.sender = worker
        state.asked = delta.step
        if int(state.taken[worker]) == UNKNOWN:  # lost with the server's disk
            state.taken[worker] = max(0, taken)
        if taken != int(state.taken[worker]):  # it has not received the model with its last one
            if self.local_steps != "equal":  # a round lasts as long as the fastest worker's
                step_ns = min(filter(None, state.step_ns.tolist()), default=0)
            return {"refused_samples": samples, "discarded_s": self.inner_steps * step_ns / 1e9}
        records: dict[str, float] = {
            "merged_samples": samples,
            "staleness": state.arrivals - delta.version,
        }
        state.taken[worker] += 1
        state.arrivals += 1
        delayed_nesterov_step_(
            state.point,
            state.momentum,
            state.pending,
            self._weighted(ctx, worker, delta.payload),
            learning_rate=self.outer_learning_rate,
            momentum=self.outer_momentum,
            delay=self.delay or ctx.num_workers,
            arrival=state.arrivals,
        )
        return records

    def _weighted(self, ctx: LetterContext, worker: int, delta: Tensor) -> Tensor:
        """Scale an outer gradient in place by the worker's batch size over the mean one."""
        total = sum(ctx.weight(m) for m in range(ctx.num_workers))
        share = ctx.weight(worker) * ctx.num_workers / total
        return delta if share == 1 else delta.mul_(share)

    async def _answer(
        self, ctx: LetterContext, state: AsyncServerState, worker: int, asked: int
    ) -> None:
        """Send the model as it is now to the worker that has asked, in its letter `asked`."""
        state.answers += 1
        model = _Model(
            step=state.answers,
            asked=asked,
            taken=max(0, int(state.taken[worker])),
            version=state.arrivals,
            steps=self._steps_of(ctx, state, worker),
        )
        weights = await ctx.compute(state.point.clone)  # Theta may change meanwhile
        payload = await ctx.compute(encode, ctx, weights)
        send(ctx, worker, replace(model, payload=payload))

    def _steps_of(self, ctx: LetterContext, state: AsyncServerState, worker: int) -> int:
        """Return H_i, by the speeds of the workers that are there or have done all their rounds."""
        if self.local_steps == "equal":
            return self.inner_steps
        connected = ctx.connected()
        taken = state.taken.tolist()
        rows = {
            m: Row(0, step_ns / 1e9)
            for m, step_ns in enumerate(state.step_ns.tolist())
            if step_ns and (m in connected or taken[m] >= ctx.num_rounds)
        }
        return steps_by_speed(self.inner_steps, worker, rows)
