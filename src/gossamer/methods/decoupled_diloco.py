"""Decoupled DiLoCo: workers never wait, and a server merges the results that have arrived.

Best for    most runs, as the preset `recommended`, which is the default. No learner waits for
            another, so learners may fail, come and go, or differ in speed.

Source:     "Decoupled DiLoCo", 2026, arXiv:2604.21428v1, Algorithms 1 and 2.

Update      The default rule, without `due_steps` (`gossamer.decoupled.default.merge_policy`):
            learner, each step:   theta <- InnerOpt(theta);  now and then, report t to the syncer
                                  when Theta_p arrives, keep the steps that it lacks:
                                  theta_p <- Theta_p + (theta_p - theta_p as pulled)
            syncer, step t with t mod H = t_p, once the last merge of fragment p is done:
                                  pull fragment p, and wait for all learners but stragglers
                                  Delta_p = Merge({Theta_p - theta_m,p}, {c_tokens^2 / c_steps})
                                  v_p     <- mu v_p + Delta_p
                                  Theta_p <- Theta_p - lr (Delta_p + mu v_p);  broadcast Theta_p
            A learner's last merge, and the first after an outage: Theta_p <- Theta_p - Delta_p
            Changing buffers are averaged once in a round. The final model is Theta.

            The preset has `merge_every` = "auto" (`decoupled.merging`): the run's length and a
            merge's cost give an interval of at most H, frequent merges have no momentum, and slow
            links get low-rank factors. Its `step_factor` raises the inner rate where learners
            divide a fixed amount of data (`gossamer.training.scaling.step_factor`).
            Its codecs are "auto": three levels, or int4 with one merge in a round. Learners and
            syncers keep their rounding errors for the next merge; where they cannot, it is int8.

            The paper's rule, with `due_steps`, has the same merge and Nesterov step:
            syncer:               wait for K reports, then for a grace window; pull from those M_t
            learner, tau steps after the pull:   theta_p <- a theta_p + (1 - a) Theta_p

            With `train.data_weights`, under either rule: Merge is the average with the weights
            share_m / c_steps, a merge waits for all learners, and all learners end together.

Symbols     paper    here                  unit / shape     default  where the default comes from
            F        fragments             -                by size  the paper: 24
            H        inner_steps           steps            100      the paper: 24
            tau      due_steps             steps            measured the paper: 2
            K        quorum                learners         1        the paper, with grace
            gamma    grace                 share of slack   0.9      not published; below 1
            a        blend                 -                0        the paper: plain overwrite
            lr, mu   outer_learning_rate   -                0.7 0.9  not published; DiLoCo's
            c        steps, tokens         [F]              -        since theta_p last received

Departures  The default rule is not the paper's, which loses work on links that need more than tau
            steps for a fragment. Where the paper's rule is chosen, these differences remain.
            Where K = M learners wait for the update when it is due (`waits`): the synchronous
            comparison, whose utilisation the paper gives below 100 %. With smaller K, "reported for
            step t" means a report that is newer than the last one counted, as a slower learner
            would otherwise be behind for ever. With a codec between learners and syncers Delta is
            taken from what the learner last received, not from the syncer's newest value. What one
            norm of a merge spans is left open in the paper (`merge_norm`). Updates are applied tau
            steps after the pull. A pull gets the fragment as it is when it arrives, perhaps some
            steps after the report; a process with a large model, or a user's on a device, answers
            when its step has ended. The grace window uses the slowest learner's median step time;
            the paper uses running averages. Each learner does `train.rounds` cycles of its own; in
            the paper all end together, when the syncer has done T steps (here: `train.tokens`). A
            merge has fewer than K learners where fewer are there, or answer within the deadline.
            Buffers are each learner's. `codec_down` encodes the outer step, which the syncer takes
            as it is decoded (`gossamer.decoupled.updates.downlink`).

Syncers     one, or several that divide the fragments, also at the sites (`syncers_at`). Or, as in
            the paper, one for each learner: `syncers` = M, `syncers_divide` = "learners", `codec` =
            "int4". Those all-reduce outer gradients, and hold copies of one state
            (`gossamer.decoupled.shards`).

Reduces to  diloco     when K = M, F = 1, tau = 0 and merge = "average", at equal speeds
            itself with one syncer, where several divide the learners, with `due_steps`, no codec

Cost        sent per learner and cycle: its P values, encoded, and 9 bytes a report to each syncer;
            by the syncers to each learner and cycle: P values, encoded, and 9 or 17 bytes a pull
            among S syncers that divide M learners, in each cycle: (M - M/S + S - 1) P values
            extra memory: learner P (anchor; paper's rule: perhaps a copy), syncer 2 P (Theta, v);
            2 P / S where S syncer processes divide the fragments; without `due_steps` also the
            fragments that are under way: a learner its own, a syncer the answers

Fails       a lost, late or stopped learner is absent from a merge; all others are merged as before.
            By default its steps go into the next merge, unless they are more than 4 H.
            A lost update is repaired by the fragment's next one, and the learner is left out until
            it has it, so that no token is merged twice. When the syncer dies learners train on; it
            returns with its last checkpoint, and repeats its broadcasts. Where it lacks later
            merges of a fragment it takes what a learner has last received, with v = 0. A
            learner that ends after rounds without any merge spoils the run's result. Where
            syncers divide the learners, the next one does the work of one that is away. A
            learner that diverges sends nothing more. One that returns, or was not planned, counts
            from zero, and no merge waits for it. By default a real one starts from the syncers'
            weights; otherwise it copies a donor, and replays what was merged meanwhile. What a
            death cost is recorded (`lost_tokens`), unless no process is left to do so.
"""

from dataclasses import replace
from typing import Annotated, ClassVar, Literal, Self

import torch
from pydantic import Field, model_validator

from gossamer.comm.context import Context, MethodState
from gossamer.comm.mixing.fragments import (
    PAPER_FRAGMENTS,
    Fragment,
    Schedule,
    Scheme,
    count_for_size,
    equal_fragments,
    fragments_of,
    most_fragments,
)
from gossamer.core.settings import Scope
from gossamer.decoupled.anchored_average import Anchored, MergeRecord
from gossamer.decoupled.default.learner import DefaultLearner
from gossamer.decoupled.default.syncer import DefaultSyncer
from gossamer.decoupled.learner import LearnerState
from gossamer.decoupled.letters import LOST, LetterContext, with_letters
from gossamer.decoupled.merging.interval import MERGES_PER_RUN
from gossamer.decoupled.merging.outer_step import FixedRule, IntervalRule, OuterRule
from gossamer.decoupled.paper.learner import BackgroundLearner, PaperLearner
from gossamer.decoupled.paper.quorum import SAFETY
from gossamer.decoupled.paper.syncer import PaperSyncer
from gossamer.decoupled.rule import MergeRule
from gossamer.decoupled.shards import LEARNERS_MAX
from gossamer.decoupled.storage.share import SyncerShare
from gossamer.decoupled.syncer import Averaging, SyncerState
from gossamer.errors import ConfigError
from gossamer.methods.auto_outer import OuterMethod
from gossamer.methods.base import Sends, outer_learning_rate, outer_momentum, state_of
from gossamer.notices import notify_once
from gossamer.outer.rule import OuterValues
from gossamer.outer.zero_pages import lazy_copy, lazy_zeros_like
from gossamer.training.layout import ParameterLayout, Slot
from gossamer.training.replica import Replica

PAPER_DUE_STEPS = 2
EMBEDDINGS = ("embedding*", "*.embedding*", "*embed_tokens*")  # of types that are not torch's
_FEW_BITS = ("auto", "ternary")  # the codecs whose senders keep their rounding errors


class DecoupledDiLoCo(OuterMethod):
    """Decoupled DiLoCo (arXiv:2604.21428)."""

    name: ClassVar[str] = "decoupled_diloco"
    since_later: ClassVar[tuple[str, ...]] = (
        *OuterMethod.since_later,
        "batch_divisor",
        "merge_every",
        "merge_momentum",
        "merge_norm",
        "syncers_at",
        "syncers_divide",
    )

    outer_learning_rate: float = outer_learning_rate()
    outer_momentum: float = outer_momentum()
    merge_every: Annotated[Literal["round", "auto"], Scope.CHANGEABLE] = Field(
        "round",
        description='"round": every `inner_steps` steps; "auto": as often as suits the run\'s '
        "length, the link and the cost of a merge, and with a momentum that suits that interval; "
        "with an `outer_momentum` above 0 or the paper's rule, that is once in a round too",
    )
    merge_momentum: Annotated[float | None, Scope.CHANGEABLE] = Field(
        None,
        ge=0,
        lt=1,
        description='with merge_every = "auto": the outer momentum of merges that are many steps '
        "apart, as on slow links; unlike `outer_momentum`, it leaves the merges' interval and size "
        "as they are; 0: plain averages, without a lower learning rate; if unset: by the run's "
        "length if the sites divide the batch, and otherwise 0",
        examples=[0.0],
    )
    fragments: int | None = Field(
        None,
        ge=1,
        description="number of model fragments that are merged separately; if unset: by the "
        "model's size; with the paper's rule or a `quorum`, 24, or `inner_steps` if that is less",
    )
    batch_divisor: Annotated[int, Scope.CHANGEABLE] = Field(
        1,
        ge=1,
        description='set by a run of programs with merge_every = "auto": the steps that a site '
        "takes on one batch of its program (train.global_batch), by which the run has multiplied "
        "`inner_steps`",
    )
    fragmentation: Scheme = Field(
        "balanced",
        description='how tensors are grouped into fragments: "balanced": about equal sizes; '
        '"layer": neighbouring layers; "strided": the layers in turn',
    )
    due_steps: int | None = Field(
        None,
        ge=0,
        description="tau, inner steps from the moment a syncer reads a fragment to the moment the "
        "learners apply the merged one, which overwrites those steps (paper: 2); if unset: as many "
        "as the transfers take, and the steps are kept; 2 if learners wait or `grace` is changed",
    )
    quorum: int = Field(1, ge=1, description="K, smallest number of learners in a merge (paper: 1)")
    grace: float = Field(
        SAFETY,
        ge=0,
        lt=1,
        description="grace window in which a merge waits for more learners, as a fraction of the "
        "slack before the update is due (not published)",
    )
    waits: bool | None = Field(
        None,
        description="learners wait for an update that is late; if unset: only if `quorum` is the "
        "number of workers, and that is not 1",
    )
    blend: float = Field(
        0.0,
        ge=0,
        lt=1,
        description="fraction of its own parameters that a learner keeps when it gets an update",
    )
    merge: Literal["rda", "average"] = Field(
        "rda",
        description='merging of most tensors: "rda": mean direction with the mean norm; '
        '"average": weighted average',
    )
    merge_norm: Literal["tensor", "row"] = Field(
        "tensor",
        description='with merge = "rda": take norms per "tensor", or per "row" of '
        "a tensor (the paper does not say)",
    )
    averaged: tuple[str, ...] = Field(
        EMBEDDINGS,
        description="tensors that are always averaged, as patterns of their names; if unset: these "
        "patterns, and embeddings of any name (paper)",
    )
    codec_down: Annotated[str, Scope.CHANGEABLE] = Field(
        "none", description="compression of the data that syncers send to learners, as in `codec`"
    )
    syncers: int = Field(
        1, ge=1, description="number of syncers, which share the work (paper: one for each learner)"
    )
    syncers_at: Literal["coordinator", "sites"] = Field(
        "coordinator",
        description='where a prepared run starts syncers that divide the fragments; "sites": '
        "syncer i at site i, whose link it also shares in a simulation",
    )
    syncers_divide: Literal["fragments", "learners"] = Field(
        "fragments",
        description='"fragments": each syncer merges its own fragments, from all '
        'learners; "learners": each syncer is at the site of its own learners, and `codec` '
        "compresses what syncers send each other (paper: int4)",
    )

    @model_validator(mode="after")
    def _no_setting_is_ignored(self) -> DecoupledDiLoCo:
        for name in ("merge_norm", "averaged"):
            default = type(self).model_fields[name].default
            if self.merge == "average" and getattr(self, name) != default:
                raise ValueError(f'{name}: needs merge = "rda", got "average"')
        if self.spreads_syncers and self.syncers_divide == "learners":
            raise ValueError(
                "syncers_at: syncers that divide the learners are at the sites anyway; leave it out"
            )
        return self

    @property
    def sends(self) -> Sends:
        codec_down = self._auto_codec() if self.codec_down == "auto" else self.codec_down
        return Sends(
            codec_down=codec_down,
            across=self.syncers_divide == "learners",
            averages=True,
            keeps_error=self._may_keep_error(self.codec) and self.codec_in_use != "int8",
            keeps_error_down=self._may_keep_error(self.codec_down) and codec_down != "int8",
            fits_links=self.codec == self.codec_down == "auto",
        )

    @property
    def codec_in_use(self) -> str:
        return self._auto_codec() if self.codec == "auto" else self.codec

    def _auto_codec(self) -> str:
        """Return the codec for "auto"."""
        # Few bits in one direction alone would not make merges more frequent.
        keeps_errors = self._may_keep_error(self.codec) and self._may_keep_error(self.codec_down)
        if not keeps_errors or self.merge == "rda" or self.blend:  # those two rescale the errors
            return "int8"
        has_momentum = self.outer == "fixed" and self.outer_momentum
        if self.merge_every == "auto" and not has_momentum:
            return "ternary"
        return "int4"

    def _may_keep_error(self, codec: str) -> bool:
        """Return whether the settings let a codec's sender keep its rounding errors for later."""
        return (
            codec.partition(":")[0] in _FEW_BITS
            and self._due_steps(self.quorum) is None  # then with any number of workers
            and self.syncers_divide == "fragments"
            and self.error_feedback is None
        )

    @property
    def num_syncers(self) -> int:
        return self.syncers

    @property
    def weighs_by_samples(self) -> bool:
        return True

    @property
    def takes_data_weights(self) -> bool:
        return True

    def places_beside(self, num_workers: int) -> tuple[tuple[int, int], ...]:
        if self.syncers_divide == "fragments":
            return ()
        return tuple((m, num_workers + m % self.syncers) for m in range(num_workers))

    @property
    def spreads_syncers(self) -> bool:
        return self.syncers_at == "sites"

    @property
    def site_vectors(self) -> float:
        is_lean = self.fragments is None and self.encoding(MethodState()).keeps_error
        return 2.5 if is_lean else super().site_vectors  # two, and the fragments under way

    @property
    def moves_fragments(self) -> bool:
        are_spread = self.spreads_syncers and self.syncers > 1
        is_default_rule = self._due_steps(self.quorum) is None
        return are_spread and is_default_rule

    def fixes_workers(self) -> str | None:
        # Copies have a column for each planned learner.
        return None if self.syncers_divide == "fragments" else 'syncers_divide = "learners"'

    @property
    def ends_by_tokens(self) -> bool:
        return True

    def is_asynchronous(self, num_workers: int) -> bool:
        # One worker alone has K = 1, the default, and others may come, whom it must not wait for.
        needs_all = num_workers > 1 and self.quorum == num_workers
        waits = needs_all if self.waits is None else self.waits
        return not waits

    def unmerged_steps(self, state: MethodState) -> int:
        return int(state_of(LearnerState, state).steps.max())  # until all fragments have them

    def anchored(
        self, state: MethodState, layout: ParameterLayout, num_workers: int
    ) -> Anchored | None:
        if self._due_steps(num_workers) is not None:
            return None
        own = state_of(LearnerState, state)
        ranges = [[(s.start, s.stop) for s in part.slices] for part in self.cut(layout)]
        counts = own.versions.tolist(), own.steps.tolist(), own.tokens.tolist()
        return Anchored(MergeRecord(ranges, self.inner_steps, *counts, own.stale_steps), own.anchor)

    def validate_for(self, layout: ParameterLayout, num_workers: int) -> None:
        count = len(self.cut(layout))
        if self._due_steps(num_workers) is not None:
            Schedule(count, self.inner_steps).check_one_at_a_time()
        most_syncers = (count, "the fragments")
        if self.syncers_divide == "learners":
            most_syncers = (min(num_workers, LEARNERS_MAX), "the workers")
        if self.moves_fragments:  # those without a fragment stand by
            most_syncers = (self.syncers, "")
        for name, value, most, what in (
            ("quorum", self.quorum, num_workers, "the workers"),
            ("syncers", self.syncers, *most_syncers),
            ("due_steps", self.due_steps or 0, self.inner_steps - 1, "a cycle's steps but one"),
        ):
            if value > most:
                raise ConfigError(f"method.{name}: at most {most}, {what}; got {value}")
        self.check_syncer_sites(num_workers)
        self._check_merge_momentum(num_workers)

    def _check_merge_momentum(self, num_workers: int) -> None:
        if self.merge_momentum is None:
            return
        has_momentum = self.outer == "fixed" and self.outer_momentum
        if has_momentum or not self._may_merge_often(num_workers):
            raise ConfigError(
                'method.merge_momentum: needs frequent merges (merge_every = "auto"), but with '
                "these settings merges come once in a round; give outer_momentum instead"
            )

    def num_fragments(self, num_values: float) -> int:
        """Return the number of fragments of a model of this size that has enough tensors."""
        if self.fragments or self._due_steps(self.quorum) is not None:
            return self.fragments or min(PAPER_FRAGMENTS, self.inner_steps)
        syncers = self.syncers if self.syncers_divide == "fragments" else 1
        return count_for_size(num_values, syncers)

    def standing_for(self, layout: ParameterLayout, num_values: float) -> DecoupledDiLoCo:
        return self.model_copy(update={"fragments": self._count(layout, num_values)})

    @property
    def splits_tensors(self) -> bool:
        """True under the default rule with plain averages, which treat each value alone."""
        is_default_rule = self._due_steps(self.quorum) is None
        is_plain = self.merge == "average" and self.fragmentation == "balanced"
        return is_default_rule and is_plain

    def _count(self, layout: ParameterLayout, num_values: float) -> int:
        unsplit = most_fragments(layout, scheme=self.fragmentation)
        most = layout.numel if self.splits_tensors else unsplit
        return self.fragments or min(self.num_fragments(num_values), most)

    def cut(self, layout: ParameterLayout) -> tuple[Fragment, ...]:
        """Return the model's fragments."""
        count = self._count(layout, layout.numel)
        if self.splits_tensors:
            return equal_fragments(layout, count)
        return fragments_of(layout, count, scheme=self.fragmentation)

    def _due_steps(self, num_workers: int) -> int | None:
        """Return tau of the paper's rule; None with the default rule."""
        needs_due_time = not self.is_asynchronous(num_workers) or self.grace != SAFETY
        if self.due_steps is None and needs_due_time:
            return min(PAPER_DUE_STEPS, self.inner_steps - 1)
        return self.due_steps

    def _rule(self, ctx: Context) -> MergeRule:
        is_frequent = self.merges_often(ctx.num_workers)
        return MergeRule(
            schedule=Schedule(len(self.cut(ctx.replica.layout)), self.inner_steps),
            due_steps=self._due_steps(ctx.num_workers),
            # A merge without a slow learner would give that learner's share to the others.
            quorum=self.quorum if ctx.data_weights is None else ctx.num_workers,
            grace=self.grace,
            blend=self.blend,
            in_step=not self.is_asynchronous(ctx.num_workers),
            beside=self.syncers_divide == "learners",
            moves_fragments=self.moves_fragments,
            has_data_weights=ctx.data_weights is not None,
            tells_speedup=self.scales_steps,
            tells_rates=is_frequent or self.scales_steps,
            is_frequent=is_frequent,
            outer=self._outer_rule(ctx),
        )

    def _outer_rule(self, ctx: Context) -> OuterRule:
        if not self.merges_often(ctx.num_workers):
            return FixedRule(OuterValues(self.outer_learning_rate, self.outer_momentum))
        run_steps = ctx.num_rounds * self.inner_steps
        batch_divisor = max(self.batch_divisor, ctx.batch_divisor)
        rule = IntervalRule.of_run(
            ctx.num_workers,
            run_steps,
            share_of_long_run=ctx.num_rounds / MERGES_PER_RUN,
            is_divided=batch_divisor > 1 and self.scales_steps,
        )
        rule = rule.through_syncer(batch_divisor)
        if self.merge_momentum is not None:
            rule = replace(rule, momentum=self.merge_momentum)
        return replace(rule, rate=self.outer_learning_rate)

    @property
    def always_scales(self) -> bool:
        if self.step_factor == "auto":
            return self.merges_often(self.quorum)
        return super().always_scales

    @property
    def divides_batch(self) -> bool:
        return self.merge_every == "auto" or super().divides_batch

    def with_batch_divisor(self, divisor: int) -> Self:
        """Lengthen the rounds, so that they and all that counts in them take as long as before."""
        if self.merge_every != "auto":  # the user has asked for a merge every `inner_steps`
            divisor = 1
        if divisor == self.batch_divisor:
            return self
        inner_steps = max(1, self.inner_steps // self.batch_divisor) * divisor
        return self.model_copy(update={"inner_steps": inner_steps, "batch_divisor": divisor})

    def merges_often(self, num_workers: int) -> bool:
        return self._may_merge_often(num_workers) and not self.outer_momentum

    def _may_merge_often(self, num_workers: int) -> bool:
        return self.merge_every == "auto" and self._due_steps(num_workers) is None

    def outer_for(self, num_workers: int, num_rounds: int) -> OuterValues:
        if self._may_merge_often(num_workers):
            return OuterValues(1.0, 0.0)  # see `IntervalRule`
        return super().outer_for(num_workers, num_rounds)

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
        if ctx.data_weights is not None and self.merge == "rda":
            text = (
                'with data weights, merges take the weighted average: merge = "rda" and its '
                "settings do not apply, as they would favour the site with the largest weight"
            )
            notify_once("merges_averaged", text, severity="info")
        rule = self._rule(ctx)
        given = ctx, state_of(LearnerState, state), rule, self.cut(ctx.replica.layout)
        if rule.due_steps is None:
            await DefaultLearner(*given).run()
            return
        is_background = ctx.rules.works_beside_steps and not rule.in_step
        copy = None
        if not ctx.rules.answers_between_steps:
            copy = await ctx.compute(ctx.replica.parameters.clone)
        await (BackgroundLearner if is_background else PaperLearner)(*given, copy).run()

    def init_syncer(self, replica: Replica, num_workers: int) -> SyncerState:
        start = replica.parameters
        count = len(self.cut(replica.layout))
        return SyncerState(
            point=lazy_copy(start),
            momentum=lazy_zeros_like(start),
            versions=torch.zeros(count, dtype=torch.int64, device="cpu"),
            merged_in=torch.zeros(count, num_workers, dtype=torch.int64, device="cpu"),
            merged_tokens=torch.zeros(count, num_workers, dtype=torch.int64, device="cpu"),
        )

    def lent_fragments(self, layout: ParameterLayout) -> tuple[Fragment, ...]:
        return self.cut(layout)

    def starts_from_syncers(self, num_workers: int) -> bool:
        return self._due_steps(num_workers) is None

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
        parts = {}
        for part, version in zip(self.cut(layout), versions, strict=True):
            is_elsewhere = self.moves_fragments and version == LOST
            parts[f"fragment-{part.index}-{version}"] = () if is_elsewhere else part.slices
        return parts

    async def run_syncer(self, ctx: Context, state: MethodState) -> None:
        ctx = with_letters(ctx)
        state = state_of(SyncerState, state)
        rule = self._rule(ctx)
        fragments = self._fragments_in(ctx, state)
        averagings = [self._averaging(ctx, part) for part in fragments]
        syncer = DefaultSyncer if rule.due_steps is None else PaperSyncer
        await syncer(ctx, state, rule, fragments, averagings).run()

    def _averaging(self, ctx: Context, part: Fragment) -> Averaging:
        is_direct = [ctx.data_weights is not None or self._is_plain(slot) for slot in part.slots]
        return Averaging(is_direct, part.rows if self.merge_norm == "row" else None)

    def _is_plain(self, slot: Slot) -> bool:
        """Return whether a tensor is merged by the plain weighted average."""
        if self.merge == "average":
            return True
        if self.averaged == EMBEDDINGS and slot.is_embedding:
            return True
        return any(slot.matches(pattern) for pattern in self.averaged)
