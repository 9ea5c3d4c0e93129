"""A site's agreement with the others, before training, on the data, the batch and the length.

When the run starts, a site declares its data loader and training length, and waits until all sites
agree.

A site with a dataset of its own also counts its examples and describes them to the coordinator, so
that it can be weighted by size (`train.data_weights = "size"`).
"""

import os
from collections.abc import Sequence
from dataclasses import replace
from fractions import Fraction
from functools import partial
from typing import Any

from gossamer.cluster.process.data.position import ENDLESS, DataPlan, Position, reads_by_cursor
from gossamer.cluster.program_fingerprint import PROGRAM_VARIABLE
from gossamer.errors import ConfigError
from gossamer.methods.base import Method
from gossamer.notices import notify
from gossamer.program.loaders.batch_division import ENOUGH_EXAMPLES, BatchDivision
from gossamer.program.loaders.comparison import Marker, drawn_contents, sample_or_warn
from gossamer.program.loaders.streams import length_of
from gossamer.program.loaders.user_loader import UserLoader
from gossamer.program.preparing import ProgramInputs
from gossamer.program.ranks.site import Site, notify_of_site
from gossamer.program.ranks.tensor_parallel import data_rank
from gossamer.program.schedule.lengths import check_pace
from gossamer.program.schedule.loop_rates import LoopRates
from gossamer.program.site import declaring
from gossamer.program.site.declaring import batch_divisor_of, plan_of_program
from gossamer.program.site.given import GivenProgram
from gossamer.program.site.reservation import Reservation
from gossamer.program.state.zero_engines import set_accumulation
from gossamer.runtime.identity.description import frozen_names
from gossamer.runtime.membership.protocol import (
    DataMarks,
    DataSample,
    Declaration,
    Length,
    OwnData,
    SiteData,
    Stage,
)
from gossamer.runtime.order.division import Batching
from gossamer.training.data_shares import DataWeights
from gossamer.training.scaling.step_plan import StepPlan
from gossamer.training.scaling.whole_batch import RecentParts

_SIZE_UNKNOWN = (
    "the size of this site's data is unknown; give `run.prepare` or `state=` one loader whose "
    'dataset has a `len`, or set train.data_weights to "equal" or a list such as [3, 1]'
)


def examples_in(loaders: Sequence[object], *, ranks: int) -> int | None:
    """Return the number of examples that all ranks of a site read from its data loader.

    Returns None unless there is exactly one loader, and its length is known.
    """
    if len(loaders) != 1:
        return None
    (loader,) = loaders
    sampler = getattr(loader, "sampler", None)
    count = length_of(sampler) or length_of(getattr(loader, "dataset", loader))
    return count * (ranks if hasattr(sampler, "num_replicas") else 1) if count else None


def described_own_data(
    examples: int | None, weights: DataWeights | None, method: Method, *, is_implied: bool
) -> tuple[OwnData, str | None]:
    """Return the size of a site's dataset as a record for the coordinator, and any warning.

    `is_implied` means that weighting by size follows only from the program; if it is impossible,
    a warning is returned. Raises `ConfigError` if `weights` is "size" and the size is unknown.
    """
    if weights == "size" and not examples:
        raise ConfigError(f'train.data_weights = "size": {_SIZE_UNKNOWN}')
    if is_implied and not method.takes_data_weights:
        text = f"{method.name} has no data weights, so a slow site's own data may not be learnt"
        return OwnData(examples=examples), text
    is_assumed = is_implied and not examples
    text = f"this site gets an average share of the model, as {_SIZE_UNKNOWN}"
    return OwnData(examples=examples, implies_size=is_implied), text if is_assumed else None


class Registration:
    """The `Sites` of a run with a coordinator, and the plan that follows from their agreement.

    Attributes:
        method: the given one, with longer rounds once the sites have divided the batch.
        wanted: the program's steps, and its epochs if it has any.
    """

    is_alone = False

    def __init__(
        self,
        method: Method,
        site: Site,
        reservation: Reservation,
        given: GivenProgram,
        inputs: ProgramInputs,
    ) -> None:
        self.method = method
        self._site = site
        self._reservation = reservation
        self._given = given
        self._inputs = inputs
        self.wanted: tuple[int, float | None] | None = None
        self.declared_data: SiteData | None = None
        self._agreed: Length | None = None  # the sites' length, unless --rounds has overruled it
        self._made_division: BatchDivision | None = None

    def declare_start(self, *, has_folder: bool) -> tuple[Position | None, StepPlan]:
        """Describe the program to the coordinator; return its data position, if any, and plan."""
        position = None
        if self._has_step_queue:
            self._declare_length(self._given.program.values.layout.numel)
            if self._inputs.loader is not None and has_folder:
                has_cursor = self._inputs.loader.cursor or self._reservation.ask_checkpoint(
                    reads_by_cursor, default=False
                )
                self._given.state.add(self._inputs.loader.saved_objects() if has_cursor else {})
            data = self._data_plan()
            position = Position(data, self._site.broadcast, self._site.gather)
            plan = self._step_plan(data)
        else:
            self._declare_program()
            plan = StepPlan(sites=self.planned_sites(), batch_divisor=self._batch_divisor)
        self._warn_of_whole_batch(plan)
        self._begin_counts(plan)
        return position, plan

    @property
    def asked_length(self) -> float:
        """The run's length as the user has given it: in rounds, epochs or steps."""
        if self.has_given_rounds or self.wanted is None:
            return self.num_rounds
        steps, epochs = self.wanted
        return epochs or steps

    def steps_with(self, position: Position | None, offset: int | None) -> int:
        """Return the run's steps, for a data position and a `WorkerState.step_offset`."""
        if position is not None and self.tokens is None:
            if position.queue is not None:
                return position.queue.settings.last_step
            return position.data_plan.steps or self.planned_steps
        if offset is None:
            return self.planned_steps
        return self.num_rounds * self.method.inner_steps + offset

    def note_shards(self) -> None:
        """Record the number of data shards if there is no prepared loader; warn if they overlap.

        Such a program may shard its data by `run.num_workers`, which is larger on an added site.
        """
        if self._inputs.loader is not None:
            return
        self._given.state.num_shards = self.num_workers
        planned = self._reservation.reserved().num_workers
        if self.num_workers > planned and self._site.is_leader:
            notify(
                "shards_overlap",
                f"this added site has `run.worker` = {self.worker}, which is beyond the original "
                f"sites' `run.num_workers` = {planned}, so shards by these numbers overlap. "
                f"`run.prepare(loader)` gives an added site examples of its own",
            )

    @property
    def worker(self) -> int:
        return self._reservation.reserved().worker

    @property
    def num_workers(self) -> int:
        return max(self._reservation.reserved().num_workers, self.worker + 1)

    @property
    def seed(self) -> int:
        return self._reservation.settings().seed

    @property
    def num_rounds(self) -> int:
        if not self.known_rounds:
            raise ConfigError(declaring.LENGTH_UNKNOWN)
        return self.known_rounds

    @property
    def has_given_rounds(self) -> bool:
        return self._reservation.settings().has_given_rounds

    def frozen_in_checkpoint(self) -> list[str]:
        """Return the parameters that a resumed run does not exchange; called on all ranks."""
        return self._reservation.ask_checkpoint(
            lambda label: frozen_names(label.get("model") or {}), default=[]
        )

    @property
    def division(self) -> BatchDivision:
        if self._made_division is None:
            run = self._reservation.settings()
            self._made_division = BatchDivision(
                run.global_batch,
                self.planned_sites(),
                by_default=self.method.divides_batch,
                has_given_length=run.has_given_rounds or run.tokens is not None,
            )
        return self._made_division

    def give_accumulation(self, model: object) -> None:
        """Set a DeepSpeed engine to this site's accumulation, if the program has asked for that."""
        division = self._made_division  # as making it would reserve an index
        if division is not None and division.accumulation is not None:
            set_accumulation(model, division.accumulation.site)

    @property
    def _batch_divisor(self) -> Fraction:
        """The batch of the program alone divided by a site's; see `StepPlan`."""
        if self._inputs.loader is None:
            return self.division.divisor
        return batch_divisor_of(self._inputs.loader.all_sites)

    def _step_plan(self, data: DataPlan) -> StepPlan:
        """Return the run's steps and batch, beside those of the program alone."""
        is_shared = None if self.declared_data is None else self.declared_data.is_shared
        return plan_of_program(data, self._batch_divisor, is_shared=is_shared)

    def _begin_counts(self, plan: StepPlan) -> None:
        """Let `mean_count` go by the whole batch, if the sites divide that."""
        if plan.batch_divisor > 1:
            self._inputs.counts = RecentParts(float(plan.batch_divisor))

    def warn_of_few_examples(self) -> None:
        """After a loop's first step, warn if its own sums over so small a step would be biased."""
        loader = self._inputs.loader
        if self._inputs.counts is None or loader is None or loader.counts_batches:
            return
        has_called_mean_count = self._inputs.counts.rows is not None
        examples = loader.site_batch * loader.accumulate
        if examples < ENOUGH_EXAMPLES and not (has_called_mean_count or self.division.is_measured):
            notify_of_site(
                self._site,
                "few_examples_in_step",
                f"the sites divide the batch, and a step here accumulates only {examples} of its "
                f"examples. If your loop divides its loss by a step's tokens, short examples now "
                f"count too much: divide by `run.mean_count(tokens)`. If it clips otherwise than "
                f"by `clip_grad_norm_`, set train.global_batch=grow",
            )

    def _warn_of_whole_batch(self, plan: StepPlan) -> None:
        """Warn if micro-batches could not shrink, or "keep" has found no size to lower."""
        division = self.division
        if cost := division.cost_of_limit(plan):
            notify_of_site(self._site, "whole_micro_batches", cost)
        is_whole = division.divisor == 1
        if division.setting == "keep" and is_whole and self.planned_sites() > 1:
            notify_of_site(
                self._site,
                "batch_not_divided",
                'train.global_batch = "keep" has no effect, as this program has no accumulation or '
                "batch size that the run can lower. Prepare a DataLoader with a `batch_size` above "
                "1, or accumulate `run.accumulation(k)` batches",
            )

    @property
    def has_data_weights(self) -> bool:
        return self._reservation.settings().data_weights is not None

    @property
    def has_own_data(self) -> bool:
        """True if the run or the program says that this site's data is its own.

        Nothing that may quote an example then reaches the coordinator or another site.
        """
        data = self.declared_data
        reads_unshared = data is not None and not data.is_shared
        return self.has_data_weights or self._inputs.declares_own_data or reads_unshared

    def describe_own_data(self, saved: Sequence[object]) -> OwnData:
        """Return the size of this site's dataset, and warn if it cannot be weighted.

        `saved` are the data loaders that the program has passed in `state=`.
        """
        data = self.declared_data
        weights = self._reservation.settings().data_weights
        if data is None or self._inputs.loader is None:
            loaders = saved if self._inputs.unprepared is None else [self._inputs.unprepared]
            examples = examples_in(loaders, ranks=self.data_rank()[1])
        else:
            examples = data.examples and data.examples * self._inputs.loader.parts_per_place
        is_shared = data is not None and data.is_shared
        is_implied = self._inputs.implies_size and not weights and not is_shared
        described, warning = described_own_data(
            examples, weights, self.method, is_implied=is_implied
        )
        if warning and self.num_workers > 1:
            notify_of_site(self._site, "data_not_weighted", warning)
        return described

    @property
    def known_rounds(self) -> int:
        """The run's number of rounds; 0 until --rounds or the program's length determines it."""
        if self.has_given_rounds or self._agreed:
            return self._reservation.settings().rounds
        return 0

    @property
    def planned_steps(self) -> int:
        """The run's total steps by the coordinator's plan, before this worker loads any state."""
        reserved = self._reservation.reserved()
        steps = self.num_rounds * self.method.inner_steps
        if self._has_step_queue and self.method.is_asynchronous(reserved.num_workers):
            return steps  # as in `Position.enter`: these sites share an end, but no offset
        return steps + reserved.step_offset

    @property
    def _has_step_queue(self) -> bool:
        """True if the program has given its length or loader, and so gets a `StepQueue`."""
        return self.wanted is not None or self._inputs.loader is not None

    @property
    def tokens(self) -> float | None:
        return self._reservation.reserved().tokens

    @property
    def rank(self) -> int:
        return self._site.rank

    def data_rank(self) -> tuple[int, int]:
        if self._inputs.batch_groups:
            return self._inputs.batch_groups[self._site.rank], len(set(self._inputs.batch_groups))
        return data_rank(self._given.model, self._site.rank, self._site.size)

    def of_all_ranks(self, value: Any) -> list[Any]:
        values = self._site.gather(value)
        return list(self._site.broadcast(lambda: {"values": values})["values"])

    def planned_sites(self) -> int:
        return self._reservation.reserved().num_workers

    def site_data(self, data: SiteData, *, is_final: bool = True) -> tuple[SiteData, ...]:
        """Declare this site's data loader, then wait for and return each planned site's.

        With `is_final`, also wait until all sites know their gradient accumulation.
        """
        self.declared_data = data
        stage = Stage.ACCUMULATION if is_final else Stage.BATCH
        declaration = Declaration(worker=self.worker, stage=stage, data=data)
        return self._reservation.declare(declaration).agreement.sites

    @property
    def may_shard_by_hand(self) -> bool:
        """True if the program may have chosen this site's data itself. All ranks must ask."""
        return self.has_given_rounds or any(self.of_all_ranks(self._inputs.has_asked_index))

    def has_one_dataset(
        self, sample: DataSample, loader: UserLoader, *, counts_epochs: bool
    ) -> bool | None:
        """Wait for the other sites, and return whether all have this dataset; None without any.

        If not, they measure the overlap of their `loader`s. Raises `ConfigError` for copies of one
        dataset with another split or order.
        """
        marker = Marker()
        declaration = Declaration(
            worker=self.worker, stage=Stage.DATASET, sample=sample, key=marker.public_key
        )
        agreement = self._reservation.declare(declaration).agreement
        if agreement.sites:
            return agreement.sites[0].is_shared
        if agreement.has_one_dataset is False:
            drawn = sample_or_warn(partial(drawn_contents, loader, self.worker))
            contents, size = drawn or ([], length_of(loader.dataset))
            by_partner = {key: marker.marks(contents, key) for key in agreement.partners}
            marks = DataMarks(size=size, counts_epochs=counts_epochs, by_partner=by_partner)
            measured = {"stage": Stage.OVERLAP, "marks": marks}
            self._reservation.declare(declaration.model_copy(update=measured))
        return agreement.has_one_dataset

    def _declare_program(self) -> None:
        """Under `launch` or `start`, send only the program's fingerprint, and wait for no site."""
        if self._site.broadcast(lambda: {"sends": PROGRAM_VARIABLE in os.environ})["sends"]:
            self._reservation.declare(Declaration(worker=self.worker, stage=Stage.PROGRAM))

    def _declare_length(self, num_values: int) -> None:
        """Agree with the other sites on the training length, and adopt the resulting rounds.

        Args:
            num_values: of the trained parameters; by it a syncer knows whether to compile kernels.
        """
        if self._inputs.loader is not None:
            self._inputs.loader.check_rank(*self.data_rank())
            self._inputs.loader.batching()  # which declares the data
        length = None
        if self.wanted is not None:
            self._lengthen_rounds(round(self._batch_divisor))
            length = declaring.length_of(*self.wanted, self.method, self.planned_sites())
        ends_within_epoch = length and length.epochs and length.epochs % 1
        if length and ends_within_epoch and self._inputs.loader is not None:
            length = length.model_copy(
                update={"epoch_steps": self._inputs.loader.batching().epoch_steps}
            )
        declaration = Declaration(
            worker=self.worker,
            stage=Stage.START,
            data=self.declared_data,
            sample=declaring.shared_sample(self._inputs.loader),
            length=length,
            yields_to_rounds=self._inputs.has_trainer,
            num_values=num_values,
        )
        answer = self._reservation.declare(declaration)
        if answer.data_warning:
            self._refuse_other_data(answer.data_warning)
        self._reservation.adopt(answer.settings)
        self._agreed = declaring.fitting_length(answer)
        if length and self._agreed and length.differs_only_in_divisor(self._agreed):
            length = self._agreed  # sites without loaders do not know each other's sizes
            self._lengthen_rounds(length.batch_divisor)
        overruled = length and declaring.overruled_warning(length, answer, self.planned_steps)
        if overruled:
            notify_of_site(self._site, "length_overruled", overruled)
        if not self.has_given_rounds and length is not None:
            check_pace(self._inputs.schedules.unprepared, self._site.size, lambda: length.steps)

    def _refuse_other_data(self, difference: str) -> None:
        """Raise `ConfigError`, unless the program says that the sites have the same examples."""
        if self._inputs.vouches_for_data:
            notify_of_site(self._site, "datasets_differ", difference)
            return
        self.withdraw()
        raise ConfigError(f"{difference}; if only their augmentation differs, `shard=True`")

    def withdraw(self) -> None:
        """Give back the index of a site that is refused, as a corrected attempt needs it."""
        self._reservation.release()

    def _lengthen_rounds(self, divisor: int) -> None:
        """Give rounds that follow from the program's length as many examples as whole batches."""
        if not self.has_given_rounds:
            self.method = self.method.with_batch_divisor(divisor)

    def fit_schedules(self, rates: LoopRates) -> None:
        """Set the pace at which the run advances the program's learning-rate schedulers."""
        if rates.schedule is None:
            return
        epochs = None if self.wanted is None else self.wanted[1]
        rates.pace(*self._inputs.schedules.fit(epochs, self._site.size))

    def _data_plan(self) -> DataPlan:
        steps = self._agreed.steps if self._agreed else None
        epochs = self._agreed.epochs if self._agreed else None
        num_workers = self._reservation.reserved().num_workers
        without_loader = DataPlan(
            batching=Batching(ENDLESS, (1,) * num_workers),
            size=1,
            prefetched=0,
            steps=steps if self.tokens is None else ENDLESS,
            rounds=self.num_rounds,
            inner_steps=self.method.inner_steps,
            is_by_epochs=epochs is not None and self.tokens is None,
            is_asynchronous=self.method.is_asynchronous(num_workers),
            shares_data=False,
            has_ranks=self._site.size > 1,
            keeps_steps=self.method.makes_own_steps or self.method.num_syncers > 0,
        )
        loader = self._inputs.loader
        if loader is None:
            return without_loader
        return replace(
            without_loader,
            batching=loader.batching(),
            size=loader.site_batch * loader.accumulate,
            prefetched=loader.prefetched_steps,
            counts_batches=loader.counts_batches,
            examples_per_place=loader.examples_per_place,
            shares_data=loader.cursor is None,
            cursor=loader.cursor,
            fixed_cursor=loader.fixed_cursor,
            shards=loader.dealt_shards,
        )
