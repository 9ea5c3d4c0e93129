"""Decoupled DiLoCo: workers never wait, and a server merges the results that have arrived.

Best for    many learners that fail, come and go, or differ in speed: none of them waits for
            another.

Source:     "Decoupled DiLoCo", 2026, arXiv:2604.21428v1, Algorithms 1 and 2.

Update      learner, each step:   theta <- InnerOpt(theta);  report t, tokens to the syncer
                                  where Theta_p is due:  theta_p <- a theta_p + (1 - a) Theta_p
            syncer, step t with t mod H = t_p:
                                  wait for K reports, then for a grace window; pull from those M_t
                                  Delta_p = Merge({Theta_p - theta_m,p}, {c_tokens^2 / c_steps})
                                  v_p     <- mu v_p + Delta_p
                                  Theta_p <- Theta_p - lr (Delta_p + mu v_p);  broadcast Theta_p

Symbols     paper    here                  unit / shape     default  where the default comes from
            P        fragments             -                24       the paper; at most H, tensors
            H        inner_steps           steps            100      the paper: 24
            tau      due_steps             steps            2        the paper
            K        quorum                learners         1        the paper, with grace
            gamma    grace                 share of slack   0.9      not published; below 1
            a        blend                 -                0        the paper: plain overwrite
            lr, mu   outer_learning_rate   -                0.7 0.9  not published; DiLoCo's
            c        steps, tokens         [P]              -        since theta_p last received

Departures  Where K = M learners wait for the update when it is due (`waits`): the synchronous
            comparison, whose utilisation the paper gives below 100 %. With smaller K, "reported for
            step t" means a report that is newer than the last one counted, as a slower learner
            would else be behind for ever. With a codec between learners and syncers Delta is taken
            from what the learner last received, not from the syncer's newest value. What one norm
            of a merge spans is left open in the paper (`merge_norm`). Updates are applied tau steps
            after the pull. A pull gets the fragment as it is when it arrives, perhaps some steps
            after the report; a process with a large model, or a user's on a device, answers when
            its step has ended. The grace window counts with the slowest learner's median step, in
            the paper with running averages. Each learner does `train.rounds` cycles of its own; in
            the paper all end together, when the syncer has done T steps (here: `train.tokens`).
            A merge has fewer than K learners where fewer are there, or answer within the deadline.
            Buffers are each learner's.

Syncers     one, or several that divide the fragments. Or, as in the paper, one at each learner's
            site: `syncers` = M, `syncers_divide` = "learners", `codec` = "int4". They all-reduce
            outer gradients, and hold copies of one state (`gossamer.comm.syncers.shards`).

Reduces to  diloco     when K = M, P = 1, tau = 0 and merge = "average", at equal speeds
            itself with one syncer, where several divide the learners and there is no codec

Cost        sent per learner and cycle: its P values, encoded, and 9 bytes a report to each syncer;
            by the syncers to each learner and cycle: P values, encoded, and 9 bytes a pull
            among S syncers that divide M learners, in each cycle: (M - M/S + S - 1) P values
            extra memory: learner P (anchor; of a small model a copy too), syncer 2 P (Theta, v);
            2 P / S where S syncer processes divide the fragments

Fails       a lost, late or stopped learner is absent from a merge; all others are merged as before.
            A lost update is repaired by the fragment's next one, and the learner is left out until
            it has it, so that no token is merged twice. When the syncer dies learners train on; it
            returns with its last checkpoint, made before each broadcast, and repeats that. One
            that has lost its checkpoints takes what a learner has last received, with v = 0. A
            learner that ends after rounds without any merge spoils the run's result. Where
            syncers divide the learners, the next one does the work of one that is away. A
            learner that diverges sends nothing more. One that returns has a donor's state, and
            counts from zero; what its death cost is recorded (`lost_tokens`), but where nothing is
            left to do so. Learners that were not planned join at any time in the same way: they
            replay what was merged while the state came, and no merge waits for them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, ClassVar, Literal

import torch
from pydantic import Field, model_validator
from torch import Tensor

from gossamer.comm.context import Context, MethodState
from gossamer.comm.state import make_room
from gossamer.comm.syncers.letters import (
    LOST,
    Letter,
    LetterContext,
    newest,
    newest_vector,
    payload_of,
    with_letters,
)
from gossamer.comm.syncers.reports import (
    MergeWatch,
    Reports,
    StepTimes,
    Unmerged,
    send_report,
    warn_of_restoring,
)
from gossamer.comm.syncers.shards import (
    LEARNERS_MAX,
    ByFragment,
    ByLearner,
    answer_pull,
    answer_restore,
    in_charge,
)
from gossamer.comm.syncers.share import SyncerShare
from gossamer.comm.syncers.token_budget import SharedRounds, Tally
from gossamer.errors import ConfigError
from gossamer.methods.base import Method, Sends, outer_learning_rate, outer_momentum, state_of
from gossamer.mixing.fragments import Fragment, Scheme, fragments_of, most_fragments
from gossamer.mixing.merge import merge_fragment, token_weight
from gossamer.mixing.schedule import Schedule
from gossamer.outer.nesterov import nesterov_step_on_
from gossamer.training.layout import ParameterLayout, Slot, gather, scatter
from gossamer.training.replica import Replica, TrainReport

PAPER_FRAGMENTS = 24
EMBEDDINGS = ("embedding*", "*.embedding*", "*embed_tokens*")  # of types that are not torch's


@dataclass(kw_only=True)
class LearnerState(MethodState):
    """The values last received by a learner [P], and counters of each fragment, int64.

    Args:
        steps, tokens: done since the fragment was received.
        versions: of the fragment as received: the global step of its last merge.
        pulled: own step after which it was read for a merge whose update is not here yet; else -1.
        heard: the global step of the newest update of it.
        asked: the global step of the first pull since this learner (re)joined; -1: none.
        step_times: seconds of the last steps.
        step: own steps so far.
        owner: whose counters these are; another worker's after a donation.
        trained: tokens of all learners together, as last received, where the run ends by them.
        told: see `SharedRounds`.
    """

    anchor: Tensor
    steps: Tensor
    tokens: Tensor
    versions: Tensor
    pulled: Tensor
    heard: Tensor
    asked: Tensor
    step_times: list[float] = field(default_factory=list)
    step: int = 0
    owner: int = -1
    trained: int = 0
    told: list[int] = field(default_factory=lambda: [0, 0])


@dataclass(kw_only=True)
class SyncerState(MethodState):
    """Theta [P], its momentum [P]; versions [fragments]: steps of the last merges; steps done.

    `merged_in` (its version) and `merged_tokens` [fragments, M] are of the last merge that a
    learner was in. `reports` is what `Reports` knew then, and `trained` is a `Tally`'s. `newest` is
    the fragment of the last merge: a state is saved before it is broadcast. In a syncer's own
    process Theta and its momentum are only of its share (`syncer_share`).
    """

    by_learner: ClassVar[tuple[str, ...]] = ("merged_in", "merged_tokens")
    in_parts: ClassVar[tuple[str, ...]] = ("point", "momentum")

    point: Tensor
    momentum: Tensor
    versions: Tensor
    merged_in: Tensor
    merged_tokens: Tensor
    reports: dict[str, Any] = field(default_factory=dict)
    step: int = 0
    newest: int | None = None
    trained: dict[str, int] = field(default_factory=dict)

    def note_lost(self) -> None:
        self.versions.fill_(LOST)


class DecoupledDiLoCo(Method):
    """Decoupled DiLoCo (arXiv:2604.21428)."""

    name: ClassVar[str] = "decoupled_diloco"
    since_later: ClassVar[tuple[str, ...]] = (*Method.since_later, "merge_norm", "syncers_divide")

    outer_learning_rate: float = outer_learning_rate()
    outer_momentum: float = outer_momentum()
    fragments: int | None = Field(
        None,
        ge=1,
        description="P, number of parts of the model that are merged separately; left out: 24, "
        "or fewer if a round has fewer steps or the model fewer tensors",
    )
    fragmentation: Scheme = Field(
        "balanced",
        description='tensors of a part: "balanced": about equal sizes; "layer": neighbouring '
        'layers; "strided": every P-th layer',
    )
    due_steps: int = Field(
        2,
        ge=0,
        description="tau, inner steps from the moment a syncer reads a part to the moment the "
        "learners apply the merged one (paper: 2)",
    )
    quorum: int = Field(1, ge=1, description="K, smallest number of learners in a merge (paper: 1)")
    grace: float = Field(
        0.9,
        ge=0,
        lt=1,
        description="share of the spare time before an update is due in which a merge waits for "
        "more learners (not published)",
    )
    waits: bool | None = Field(
        None,
        description="learners wait for an update that is late; left out: only if `quorum` is the "
        "number of workers, and that is not 1",
    )
    blend: float = Field(
        0.0,
        ge=0,
        lt=1,
        description="share of its own parameters that a learner keeps when it gets an update",
    )
    merge: Literal["rda", "average"] = Field(
        "rda",
        description='merging of most tensors: "rda": mean direction with the mean length; '
        '"average": weighted average',
    )
    merge_norm: Literal["tensor", "row"] = Field(
        "tensor",
        description='with merge = "rda": lengths are those of each "tensor", or of each "row" of '
        "a tensor (the paper does not say)",
    )
    averaged: tuple[str, ...] = Field(
        EMBEDDINGS,
        description="tensors that are always averaged, as patterns of their names; left out: these "
        "patterns, and embeddings of any name (paper)",
    )
    codec_down: str = Field(
        "none", description="compression of the data that syncers send to learners, as in `codec`"
    )
    syncers: int = Field(
        1, ge=1, description="number of syncers, which share the work (paper: one for each learner)"
    )
    syncers_divide: Literal["fragments", "learners"] = Field(
        "fragments",
        description='"fragments": each syncer merges its own parts of the model, from all '
        'learners; "learners": each syncer is at the site of its own learners, and `codec` '
        "compresses what syncers send each other (paper: int4)",
    )

    @model_validator(mode="after")
    def _no_setting_is_ignored(self) -> DecoupledDiLoCo:
        for name in ("merge_norm", "averaged"):
            default = type(self).model_fields[name].default
            if self.merge == "average" and getattr(self, name) != default:
                raise ValueError(f'{name}: needs merge = "rda", got "average"')
        return self

    @property
    def sends(self) -> Sends:
        across = self.syncers_divide == "learners"
        return Sends(codec_down=self.codec_down, across=across, averages=True)

    @property
    def num_syncers(self) -> int:
        return self.syncers

    @property
    def weighs_by_samples(self) -> bool:
        return True

    def places_beside(self, num_workers: int) -> tuple[tuple[int, int], ...]:
        if self.syncers_divide == "fragments":
            return ()
        return tuple((m, num_workers + m % self.syncers) for m in range(num_workers))

    @property
    def takes_newcomers(self) -> bool:
        return self.syncers_divide == "fragments"  # copies have a column for each planned learner

    def validate_for(self, layout: ParameterLayout, num_workers: int) -> None:
        count = len(self.cut(layout))
        Schedule(count, self.inner_steps)
        most_syncers = (count, "the fragments")
        if self.syncers_divide == "learners":
            most_syncers = (min(num_workers, LEARNERS_MAX), "the workers")
        for name, value, most, what in (
            ("quorum", self.quorum, num_workers, "the workers"),
            ("syncers", self.syncers, *most_syncers),
            ("due_steps", self.due_steps, self.inner_steps - 1, "a cycle's steps but one"),
        ):
            if value > most:
                raise ConfigError(f"method.{name}: at most {most}, {what}; got {value}")

    def cut(self, layout: ParameterLayout) -> tuple[Fragment, ...]:
        """Return the model's fragments."""
        most = most_fragments(layout, scheme=self.fragmentation)
        count = self.fragments or min(PAPER_FRAGMENTS, self.inner_steps, most)
        return fragments_of(layout, count, scheme=self.fragmentation)

    def _in_step(self, ctx: Context) -> bool:
        if self.waits is not None:
            return self.waits
        # One worker alone has K = 1, the default, and others may come, whom it must not wait for.
        return self.quorum == ctx.num_workers > 1

    def init(self, replica: Replica) -> LearnerState:
        zeros = torch.zeros(len(self.cut(replica.layout)), dtype=torch.int64, device="cpu")
        return LearnerState(
            anchor=replica.parameters.clone(),
            steps=zeros.clone(),
            tokens=zeros.clone(),
            versions=zeros.clone(),
            pulled=zeros - 1,
            heard=zeros.clone(),
            asked=zeros - 1,
        )

    async def run(self, ctx: Context, state: MethodState) -> None:
        ctx = with_letters(ctx)
        copy = None
        if not ctx.answers_between_steps:
            copy = await ctx.compute(ctx.replica.parameters.clone)
        learner = _Learner(self, ctx, state_of(LearnerState, state), copy)
        kept = "lost"  # what becomes of tokens that no merge has had
        if not learner.ctx.continues:
            await learner.receive()  # updates may have been merged during the state transfer
        try:
            async for round_ in ctx.rounds(learner.state):
                async with ctx.task_group() as tasks:
                    serving = tasks.start(learner.serve())
                    await learner.train(round_.index)
                    async with learner.lock:  # an answer that was begun is sent
                        serving.cancel()
                learner.unmerged.end_round(round_.index)
            learner.check_result()
            kept = "pending"
        finally:
            ctx.record(f"{kept}_tokens", float(learner.state.tokens.sum()))

    def init_syncer(self, replica: Replica, num_workers: int) -> SyncerState:
        start = replica.parameters
        count = len(self.cut(replica.layout))
        return SyncerState(
            point=start.clone(),
            momentum=start.new_zeros(start.shape),
            versions=torch.zeros(count, dtype=torch.int64, device="cpu"),
            merged_in=torch.zeros(count, num_workers, dtype=torch.int64, device="cpu"),
            merged_tokens=torch.zeros(count, num_workers, dtype=torch.int64, device="cpu"),
        )

    def syncer_share(self, layout: ParameterLayout, index: int) -> SyncerShare:
        if self.syncers_divide == "learners":
            return SyncerShare.whole(layout.numel)
        own = self.cut(layout)[index :: self.syncers]
        return SyncerShare((piece for part in own for piece in part.slices), layout.numel)

    def _fragments_in(self, ctx: LetterContext, state: SyncerState) -> tuple[Fragment, ...]:
        """Return the fragments as they lie in a syncer's vectors, which may be of its share."""
        layout = ctx.replica.layout
        if state.point.numel() == layout.numel:
            return self.cut(layout)
        share = self.syncer_share(layout, ctx.syncers.index(ctx.worker))
        return tuple(map(share.placed, self.cut(layout)))

    def syncer_parts(
        self, state: MethodState, layout: ParameterLayout
    ) -> dict[str, tuple[slice, ...]]:
        versions = state_of(SyncerState, state).versions.tolist()
        return {f"fragment-{f.index}-{versions[f.index]}": f.slices for f in self.cut(layout)}

    async def run_syncer(self, ctx: Context, state: MethodState) -> None:
        ctx = with_letters(ctx)
        state = state_of(SyncerState, state)
        fragments = self._fragments_in(ctx, state)
        schedule = Schedule(len(fragments), self.inner_steps)
        shards = self._shards(ctx, state, fragments)
        tally = Tally(ctx, state.trained) if ctx.tokens is not None else None

        async def meanwhile() -> None:
            await shards.serve()
            if tally is not None:
                tally.update()

        reports = Reports(
            ctx,
            minimum=self.quorum,
            in_step=self._in_step(ctx),
            due_steps=self.due_steps,
            meanwhile=meanwhile,
            known=state.reports if ctx.continues else {},
        )
        # The other updates that a dead process had sent may be lost, too.
        untold = state.newest if ctx.continues else None
        for part in fragments if state.step else ():
            if shards.merges(part) and untold in (None, part.index):
                await self._broadcast(ctx, state, shards, part, state.step)
        while True:
            step = state.step + 1
            due = schedule.due(step)
            if due is None or not shards.merges(fragments[due]):
                await reports.gather(step, grace=0.0)
                state.step = step
                continue
            part = fragments[due]
            learners = await reports.gather(step, grace=self.grace)
            take = partial(shards.answer, part=part, step=step)
            answers = await reports.pull(learners, step, due, take)
            if shards.is_outdated(part, answers, self.inner_steps):
                received = await self._restore(ctx, shards, reports, part, answers)
                if received is None:
                    state.step = step
                    continue
                if tally is not None:
                    tally.raise_to(received.note[1])
            # Later than its last merge, even if another syncer has made that, and counts ahead.
            state.step = max(step, int(state.versions[due]) + 1)
            make_room(state, learners)
            given = await shards.outer_gradients(part, answers)
            merged = await ctx.compute(
                self._commit, state, part, given, partial(shards.agree, part)
            )
            ctx.record("merged_learners", float(len(merged)))
            for tokens, steps in merged:
                ctx.record("merged_tokens", float(tokens))
                ctx.record("merged_steps", float(steps))
            lacks = any(answer.note[0] < int(state.versions[due]) for answer in answers)
            del answers, given  # or they would take up memory beside those of the next merge
            if not reports.may_tell(due, repeats=lacks and not merged):
                continue
            state.reports = reports.known()
            state.newest = due
            await ctx.checkpoint(state)  # before the broadcast, so that no merge is undone
            await shards.hand_on(part, state.step)
            await self._broadcast(ctx, state, shards, part, state.step)

    async def _restore(
        self,
        ctx: LetterContext,
        shards: ByFragment,
        reports: Reports,
        part: Fragment,
        answers: list[Letter],
    ) -> Letter | None:
        """Restore a fragment from the learner with its latest merge; None if nothing has come."""
        if not answers or shards.awaits_copy(part):
            return None
        ahead = max(answers, key=lambda answer: answer.note[0])
        take = partial(shards.received, part=part)
        came = await reports.pull((ahead.src,), ahead.step, part.index, take, kind="restore")
        received = max(came, key=lambda letter: letter.note[0], default=None)
        if received is not None:
            await ctx.compute(shards.restore, part, received)
            warn_of_restoring(ctx, received.src)
        return received

    def _shards(
        self, ctx: LetterContext, state: SyncerState, fragments: tuple[Fragment, ...]
    ) -> ByFragment:
        if self.syncers_divide == "fragments":
            return ByFragment(ctx, state)

        async def tell(part: Fragment, step: int) -> None:
            await self._broadcast(ctx, state, shards, part, step)

        shards = ByLearner(
            ctx, state, fragments, take_step=partial(self._take_step, state), tell=tell
        )
        return shards

    def _commit(
        self,
        state: SyncerState,
        part: Fragment,
        answers: list[Letter],
        agree: Callable[[Tensor], Tensor],
    ) -> list[tuple[int, int]]:
        """Merge outer gradients of learners, and take one outer step on the fragment.

        Returns the tokens and steps of each learner that is in the merge.

        Args:
            agree: gives the merged outer gradient as all syncers have it.
        """
        p = part.index
        deltas = list[Tensor]()
        weights = list[float]()
        merged: list[tuple[int, int]] = []
        for answer in answers:
            version, steps, tokens = answer.note
            weight = token_weight(tokens, steps)
            # A learner that has not received the last merge it was in would be counted twice.
            if weight > 0 and version >= int(state.merged_in[p, answer.src]):
                deltas.append(answer.payload)
                weights.append(weight)
                state.merged_in[p, answer.src] = state.step
                state.merged_tokens[p, answer.src] = tokens
                merged.append((tokens, steps))
        if not deltas:
            return merged
        is_plain = [self._is_plain(slot) for slot in part.slots]
        rows = part.rows if self.merge_norm == "row" else None
        delta = merge_fragment(deltas, weights, part.tensors, is_plain, rows)
        self._take_step(state, part, agree(delta))
        state.versions[p] = state.step
        return merged

    def _is_plain(self, slot: Slot) -> bool:
        """Return whether a tensor is merged by the plain weighted average."""
        if self.merge == "average":
            return True
        if self.averaged == EMBEDDINGS and slot.is_embedding:
            return True
        return any(slot.matches(pattern) for pattern in self.averaged)

    def _take_step(self, state: SyncerState, part: Fragment, delta: Tensor) -> None:
        nesterov_step_on_(
            state.point,
            state.momentum,
            part.slices,
            delta,
            learning_rate=self.outer_learning_rate,
            momentum=self.outer_momentum,
        )

    async def _broadcast(
        self, ctx: LetterContext, state: SyncerState, shards: ByFragment, part: Fragment, step: int
    ) -> None:
        """Send a fragment to the syncer's learners, as of a global step."""
        p = part.index
        version = int(state.versions[part.index])
        if version == LOST:
            return
        payload = await ctx.compute(lambda: payload_of(ctx, gather(state.point, part.slices)))
        learners = shards.learners()
        make_room(state, learners)
        merged_in = state.merged_in[p].tolist()
        merged_tokens = state.merged_tokens[p].tolist()
        for learner in learners:
            note = (version, merged_in[learner], merged_tokens[learner])
            ctx.post(learner, "update", payload, step=step, part=p, note=note)


class _Learner:
    """One learner: its training steps, and its answers to the syncers' pulls.

    Args:
        copy: of the parameters [P], kept as they were after the last whole step, to answer pulls
            during the next one; None: pulls wait for the end of the step.

    Attributes:
        lock: held while vectors and their counters are changed or read, as `ctx.compute` may wait.
    """

    def __init__(
        self, method: DecoupledDiLoCo, ctx: LetterContext, state: LearnerState, copy: Tensor | None
    ) -> None:
        self.method = method
        self.ctx = ctx
        self.state = state
        self.fragments = method.cut(ctx.replica.layout)
        self.copy = copy
        self.lock = asyncio.Lock()
        self.schedule = Schedule(len(self.fragments), method.inner_steps)
        self.in_step = method._in_step(ctx)
        self.likes = [state.anchor[: part.numel] for part in self.fragments]  # to check updates
        if not ctx.continues:
            state.heard.zero_()
            state.step_times = []
            state.told = [0, 0]
            state.asked.zero_()  # from its own checkpoint, so earlier pulls were its own too
        if state.owner != ctx.worker:  # a donor's state: the donor reports that work
            state.owner = ctx.worker
            state.steps.zero_()
            state.tokens.zero_()
            state.pulled.fill_(-1)
            state.asked.fill_(-1)
        self.times = StepTimes(state.step_times)
        self.unmerged = Unmerged(ctx)
        self.merges = MergeWatch(ctx, method.inner_steps)
        self.shared: SharedRounds | None = None
        if ctx.tokens is not None:
            self.shared = SharedRounds(
                ctx, ctx.tokens, state.trained, state.told, method.inner_steps
            )

    def syncers_of(self, part: Fragment) -> tuple[int, ...]:
        """Return the syncers that can merge a fragment."""
        syncers = self.ctx.syncers
        if self.method.syncers_divide == "learners":
            return syncers
        return (syncers[part.index % len(syncers)],)

    def check_result(self) -> None:
        """After the last round: spoil the result if merges have ceased, or never began."""
        if self.shared is not None:
            self.shared.check()
        has_merge = bool((self.state.versions > 0).any())
        for syncers in dict.fromkeys(map(self.syncers_of, self.fragments)):
            self.merges.check(syncers, has_merge=has_merge)

    async def train(self, round_index: int) -> None:
        """Do a round's steps: H, or until all learners have done their part of the run's tokens."""
        if self.shared is None:
            for _ in range(self.method.inner_steps):
                await self.step()
            return
        while not self.shared.is_over(round_index):
            await self.step()

    async def step(self) -> None:
        """Train, report, and take the updates that are due."""
        ctx = self.ctx
        state = self.state
        if self.copy is None:
            async with self.lock:
                report = await self._train()
                self._count(report)
        else:
            report = await self._train()
            async with self.lock:
                self._count(report)
                await ctx.compute(self.copy.copy_, ctx.replica.parameters)
        send_report(ctx, state.step, self.times)
        if self.shared is not None:
            self.shared.add(report.num_samples)
            state.trained = self.shared.trained
        await self.receive()
        if self.in_step:
            await self._await_due()

    async def _train(self) -> TrainReport:
        """Do one step, and note its time."""
        began_s = self.ctx.now()
        report = await self.ctx.train(1, in_parts=self.copy is None)
        self.times.add(self.ctx.now() - began_s)
        self.merges.step()
        return report

    def _count(self, report: TrainReport) -> None:
        self.state.step += 1
        self.state.steps += 1
        self.state.tokens += report.num_samples

    async def serve(self) -> None:
        """Answer pulls with the parameters as of the last whole step."""
        seen = 0
        while True:
            async with self.lock:
                for syncer in self.ctx.syncers:
                    await self._answer(syncer)
            seen = await self.ctx.mail(seen)

    async def _answer(self, syncer: int) -> None:
        """Answer a syncer's newest requests, if any have come."""
        ctx = self.ctx
        state = self.state
        beside = self.method.syncers_divide == "learners"
        pull = newest(ctx, syncer, "pull", numbers=1, within=range(len(self.fragments)))
        if pull is not None:
            part = self.fragments[pull.note[0]]
            p = part.index
            note = (int(state.versions[p]), int(state.steps[p]), int(state.tokens[p]))
            await ctx.refresh_parameters(part.slices)
            values = (state.anchor, ctx.replica.parameters if self.copy is None else self.copy)
            await answer_pull(ctx, pull, part, values, note, beside=beside)
            state.pulled[p] = state.step
            if state.asked[p] < 0:
                state.asked[p] = pull.step
        lost = newest(ctx, syncer, "restore", numbers=1, within=range(len(self.fragments)))
        if lost is not None:
            part = self.fragments[lost.note[0]]
            version = int(state.versions[part.index])
            await answer_restore(ctx, lost, part, state.anchor, (version, state.trained))

    async def receive(self) -> None:
        """Take the updates that have come and are due."""
        async with self.lock:
            await self._receive()

    def _apply(self, part: Fragment, values: Tensor) -> None:
        """Write an update to the anchor, the parameters and their copy."""
        parameters = self.ctx.replica.parameters
        scatter(self.state.anchor, part.slices, values)
        if self.method.blend:
            values = values.lerp(gather(parameters, part.slices), self.method.blend)
        scatter(parameters, part.slices, values)
        if self.copy is not None:
            scatter(self.copy, part.slices, values)

    async def _receive(self) -> None:
        ctx = self.ctx
        state = self.state
        own = in_charge(ctx, ctx.worker) if self.method.syncers_divide == "learners" else None
        for part, pulled in zip(self.fragments, state.pulled.tolist(), strict=True):
            p = part.index
            if self._is_early(p, pulled):
                continue
            syncer = ctx.syncers[p % len(ctx.syncers)] if own is None else own
            update = await newest_vector(
                ctx, syncer, "update", numbers=3, like=self.likes[p], part=p
            )
            if update is None:
                continue
            state.heard[p] = update.step
            version, merged_in, merged_tokens = update.note
            state.pulled[p] = -1
            if version <= int(state.versions[p]):
                continue
            await ctx.refresh_parameters(part.slices, to_write=True)
            await ctx.compute(self._apply, part, update.payload)
            # What was merged before the first pull came from an earlier process of this learner.
            is_mine = 0 <= int(state.asked[p]) <= merged_in
            merged = merged_tokens if is_mine and merged_in > int(state.versions[p]) else 0
            # Below zero where an update came between answer and merge: those counted as discarded.
            ctx.record("discarded_tokens", float(int(state.tokens[p]) - merged))
            ctx.encoding.settle(str(p), is_merged=merged > 0)
            if merged:
                self.unmerged.merged(p)
            else:
                self.unmerged.missed(p)
            self.merges.merged(self.syncers_of(part))
            state.versions[p] = version
            state.steps[p] = state.tokens[p] = 0

    def _is_early(self, p: int, pulled: int) -> bool:
        """Return whether fragment p's update has to wait: it is due tau steps after its pull."""
        method = self.method
        step = self.state.step
        if self.in_step:
            return self.schedule.steps_since(p, step) < method.due_steps
        return pulled >= 0 and step < pulled + method.due_steps

    async def _await_due(self) -> None:
        """Wait, within the deadline, for the update of what was due tau steps ago."""
        ctx = self.ctx
        method = self.method
        state = self.state
        seen = 0
        step = state.step - method.due_steps
        until_s = ctx.now() + ctx.deadline
        p = self.schedule.due(step)
        while p is not None and state.heard[p] < step and ctx.now() < until_s:
            seen = await ctx.mail(seen, until_s - ctx.now())
            await self.receive()
