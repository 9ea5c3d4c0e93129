"""Divides the data of a framework's Trainer among the sites, and keeps its epochs in step.

Where possible the Trainer's loader is replaced by one that reads the data order shared by all
sites. Any other loader stays as it is, and is only reseeded; it cannot give the run its epochs.

Without `shard=`, the sites compare samples of their data to find out whether they have the same
dataset, and if not, how much of it. Programs that shard their data by hand rely on that.
"""

from collections.abc import Iterator, Mapping
from dataclasses import asdict
from functools import partial
from typing import Any, cast

import torch
from torch.utils.data import DataLoader, IterableDataset

from gossamer.errors import ConfigError
from gossamer.program.alone import AloneRun
from gossamer.program.loaders.batch_division import BatchDivision, MicroBatchLimit
from gossamer.program.loaders.comparison import sample_of, sample_of_loader
from gossamer.program.loaders.coupling import TrainingPass, micro_batch_limit
from gossamer.program.loaders.rank_parts import batch_groups, collate_differently
from gossamer.program.loaders.sampling import has_plain_batches, replicas_of
from gossamer.program.loaders.streams import length_of
from gossamer.program.loaders.user_loader import UserLoader
from gossamer.program.loop import next_epoch
from gossamer.program.ranks.site import notify_of_site
from gossamer.program.run import Run
from gossamer.program.site.site_run import SiteRun
from gossamer.program.trainer_site import is_site


class TrainerData:
    """Fits a Trainer's data loader and epochs to the data order that all sites share.

    Attributes:
        epoch_steps: the Trainer's steps in an epoch; None if its loader is not in the shared order,
            or has no length.
        optimizer_steps: the Trainer's steps that make up one step of the run.
        uncounted: the Trainer's steps since the run's last step.
        epoch: the run's epoch that the Trainer is in.
    """

    def __init__(self, run: Run, shard: bool | None) -> None:
        self._run = cast(SiteRun | AloneRun, run)
        self._shard = shard
        if shard is False:
            self._run.inputs.declares_own_data = True
        self._has_compared = False
        self._is_shared: bool | None = None  # the result of comparing the sites' data
        self.epoch_steps: int | None = None
        self.epoch: int | None = None
        self.optimizer_steps = 1
        self.uncounted = 0

    def prepare(
        self,
        loader: Any,
        accumulate: int = 1,
        obstacle: str | None = None,
        optimizer_steps: int = 1,
        *,
        by_epochs: bool | None = None,
        training: TrainingPass | None = None,
    ) -> Any:
        """Return a loader of this rank's part of the data; None if the Trainer must keep `loader`.

        Args:
            obstacle: describes a setting of the Trainer that keeps the run from dividing the data.
            optimizer_steps: the number of optimizer steps that reuse the same `accumulate` batches,
                and count as one step of the run.
            by_epochs: whether epochs give the Trainer's length. If it is given, the run may lower
                the accumulation, and the Trainer must adopt the returned loader's `accumulate`.
            training: lets the run measure whether it may also lower the loader's batch size.
        """
        run = self._run
        if run.inputs.loader is None:  # otherwise the program has prepared it
            if not is_site(run):
                return None
            if run.given.state.has_position_of(loader):
                obstacle = "`state=` has the data's position"
            elif any(hasattr(sampler, "repeat_count") for sampler in samplers_of(loader)):
                obstacle = obstacle or "the sampler repeats its batches"  # as TRL's does
            user_loader = _readable(loader)
            if obstacle or user_loader is None:
                obstacle = obstacle or f"a {type(loader).__name__} is no plain DataLoader"
                run.inputs.unprepared = loader
                run.inputs.implies_size = self._shard is False
                self._check_undivided(obstacle, user_loader, by_epochs=bool(by_epochs))
                return None
            is_declared = self._shard is not None or run.sites.has_data_weights
            shard = self._shard if is_declared else self._has_shared(user_loader, by_epochs)
            has_own_data = shard is False or run.sites.has_data_weights
            may_shrink = by_epochs is not None and self.division.divides(has_own_data=has_own_data)
            is_open = self.division.accumulation is None  # the program has not asked for it
            if may_shrink and is_open and training and has_plain_batches(user_loader):
                measure = partial(self._micro_batch_limit, user_loader, training)
                self.division.lower_both(accumulate, user_loader.batch, measure)
            accumulate = self._lowered(accumulate, by_epochs, has_own_data=has_own_data)
            run.prepare(loader, shard=shard)
            run.inputs.vouches_for_data = self._shard is True
            run.inputs.implies_size &= is_declared or self._is_shared is False
        else:
            has_own_data = not run.inputs.loader.site_data.is_shared
            accumulate = self._lowered(accumulate, by_epochs, has_own_data=has_own_data)
        prepared = run.inputs.loader
        assert prepared is not None
        prepared.accumulate = accumulate
        self.optimizer_steps = optimizer_steps
        prepared.optimizer_steps = optimizer_steps
        steps = prepared.batching().epoch_steps * optimizer_steps
        self.epoch_steps = None if length_of(prepared) is None else steps
        return prepared

    def _has_shared(self, user_loader: UserLoader, by_epochs: bool | None = None) -> bool:
        """Return whether all sites have this dataset; they compare it once."""
        if not self._has_compared:
            assert is_site(self._run)
            self._is_shared = is_shared(self._run, user_loader, by_epochs=by_epochs is not False)
            self._has_compared = True
        return bool(self._is_shared)

    def _micro_batch_limit(
        self, user_loader: UserLoader, training: TrainingPass, wanted: int
    ) -> MicroBatchLimit:
        """Return the strictest limit that any of the site's ranks measures."""
        own = asdict(micro_batch_limit(user_loader, training, wanted))
        limits = (MicroBatchLimit(**each) for each in self._run.sites.of_all_ranks(own))
        return max(limits, key=lambda limit: limit.least)

    def _lowered(self, accumulate: int, by_epochs: bool | None, *, has_own_data: bool) -> int:
        """Return the site's accumulation, unless the Trainer cannot change its own, or has."""
        asked = self.division.accumulation
        is_lowered = asked is not None and asked.site == accumulate
        if by_epochs is None or is_lowered:
            return accumulate
        if has_own_data:  # which the run does not know before the loader is prepared
            self.division.lower_accumulation(accumulate, has_own_data=True)
        return self._run.accumulation(accumulate, by_epochs=by_epochs)

    @property
    def division(self) -> BatchDivision:
        """The sizes of the program's batch that this site lowers."""
        return self._run.sites.division

    def divides_batch(self, loader: Any) -> bool:
        """Return whether a Trainer that lowers its own sizes should, before it calls `prepare`."""
        if self.is_per_site or self._shard is False:
            return self.division.divides(has_own_data=True)
        has_shared = self._shard or self._has_shared(UserLoader(loader))
        return self.division.divides(has_own_data=not has_shared)

    def keep_equal_batches(self, loader: Any) -> None:
        """Make `prepare` give equal batches to ranks that get equal ones from `loader` itself.

        `loader` is what the Trainer would iterate. All ranks must call this.
        """
        run = self._run
        if not is_site(run) or run.inputs.loader is not None or run.sites.data_rank()[1] == 1:
            return
        try:
            user = UserLoader(loader)
        except ConfigError:  # `prepare` leaves it as it is
            return
        if user.is_plain:
            return
        _group_ranks(run, user)

    def divide_over_ranks(self) -> None:
        """Make `prepare` shard the loader over the ranks without comparing the ranks' data.

        The Trainer would do the same with its `DistributedSampler`.
        """
        self._run.inputs.compares_ranks = False

    def _check_undivided(self, obstacle: str, user: UserLoader | None, *, by_epochs: bool) -> None:
        """Warn that the run cannot divide the Trainer's data among the sites, due to `obstacle`.

        Raises `ConfigError` if each site would then train all epochs of one dataset.
        """
        run = self._run
        if not is_site(run) or run.num_workers == 1:
            return
        may_repeat = by_epochs and run.tokens is None and not run.sites.may_shard_by_hand
        # Data that differ count by their size. A stream has none, and a sample may move it on.
        has_size = user is not None and not user.is_plain and user.is_map_style
        compares = not self.is_per_site and (may_repeat or has_size)
        is_same = compares and self._reads_same(run, user, by_epochs=by_epochs)
        if is_same and may_repeat:
            sites = run.num_workers  # which would reserve the index again afterwards
            run.sites.withdraw()
            raise ConfigError(
                f"{obstacle}, so the run cannot divide the data, and would train "
                f"{sites} times the Trainer's epochs. Change that, or give the steps of "
                f"each site as `max_steps`; if each has data of its own, give the callback "
                f"`shard=False`"
            )
        notify_of_site(
            run.site,
            "order_not_guaranteed",
            f"{obstacle}, so the run does not divide the data: each site reads all that it is "
            f"given, and examples may be skipped and repeated when a site is lost",
        )

    def _reads_same(self, run: SiteRun, user: UserLoader | None, *, by_epochs: bool) -> bool:
        """Return whether the sites' undivided loaders have the same examples, or may have."""
        if user is None:
            return True
        if user.is_map_style and replicas_of(user.keys) > run.site.size:  # over the sites too
            return False
        is_same = self._shard or _compare(run, user, by_epochs=by_epochs)
        run.inputs.implies_size = is_same is False
        return bool(is_same)

    def may_divide(self, loaders: list[Any]) -> bool:
        """Return whether the sites may share these loaders, and the run is to set their order."""
        run = self._run
        if not is_site(run) or self.is_ordered or self.is_per_site or self._shard is False:
            return False
        return not any(map(run.given.state.has_position_of, loaders))

    @property
    def is_ordered(self) -> bool:
        """True if the Trainer's loader is prepared, and so follows the run's data order."""
        return self._run.inputs.loader is not None

    @property
    def is_per_site(self) -> bool:
        """Return whether each site is known to have data of its own."""
        return self._run.sites.has_data_weights or self._run.inputs.implies_size

    @property
    def has_epoch_ended(self) -> bool:
        """True if the run's next step no longer belongs to the Trainer's current epoch."""
        return self.is_ordered and next_epoch(self._run) != self.epoch

    @property
    def steps_in_epoch(self) -> int:
        """The Trainer's completed steps in the current epoch; without epochs, the run's steps."""
        if self.epoch_steps is None or self.epoch is None:
            return self._run.steps_completed
        left = max(0, self._epoch_end - self._run.steps_completed) * self.optimizer_steps
        return max(0, self.epoch_steps - left)

    def begin_epoch(self) -> None:
        """Set `epoch` to that of the run's next step, and prepare schedulers and RNGs for it."""
        self.epoch = next_epoch(self._run)
        queue = None if self.epoch is None else self._run.step_queue()
        if self.epoch is not None and queue is not None:
            self._epoch_end = queue.settings.division.end_of(self.epoch)
            self._run.begin_pass(self.epoch)

    def is_last_step(self) -> bool:
        """Return True if the training step under way is the last of the current epoch."""
        queue = self._run.step_queue()
        if queue is not None:
            queue.top_up(0)
            after = queue.peek(1)
            if after is not None:
                return after.epoch != self.epoch
        return self.steps_in_epoch + 1 == self.epoch_steps


def _readable(loader: object) -> UserLoader | None:
    """Return a Trainer's loader taken apart; None unless it is a `DataLoader`, or made of some."""
    try:
        user = UserLoader(loader)
    except ConfigError:
        return None
    return None if user.is_plain and not _loaders_in(user.given) else user


def _loaders_in(given: object) -> list[DataLoader[Any]]:
    """Return the `DataLoader`s that an iterable wraps, as a batch dispatcher or a mixture does."""
    parts: list[object] = []
    for held in getattr(given, "__dict__", {}).values():
        several = list(held.values()) if isinstance(held, Mapping) else held
        parts += several if isinstance(several, list | tuple) else [held]
    return (
        [] if isinstance(given, Iterator) else [own for own in parts if isinstance(own, DataLoader)]
    )


def _group_ranks(run: SiteRun, loader: UserLoader) -> None:
    """Let `prepare` give equal batches to the ranks that get equal ones from a loader."""
    sites = run.sites
    groups = batch_groups(loader, sites.of_all_ranks)
    if len(set(groups)) >= sites.data_rank()[1]:
        return
    # Ranks that each collate their part of the same examples are left to `rank_parts`.
    if not collate_differently(loader, sites.rank, sites.of_all_ranks):
        run.inputs.batch_groups = groups


def _compare(run: SiteRun, user: UserLoader, *, by_epochs: bool) -> bool | None:
    """Return `Registration.has_one_dataset` for a Trainer's loader."""
    if user.is_plain:
        sample = sample_of(lambda: user.given)
        inner = filter(None, map(_readable, _loaders_in(user.given)))
        user = max(inner, key=lambda own: length_of(own.dataset) or 0, default=user)
    else:
        sample = sample_of_loader(user)
    counts_epochs = by_epochs and not run.sites.has_given_rounds and run.tokens is None
    return run.sites.has_one_dataset(sample, user, counts_epochs=counts_epochs)


def is_shared(run: SiteRun, user: UserLoader, *, by_epochs: bool) -> bool | None:
    """Compare data samples with the other sites, and return True if all have the same dataset.

    Returns None if no site is there to compare with, and the program may have a shard of its own.
    This waits for the other sites, and warns unless the result is True. Raises `ConfigError` if
    the data are copies of one dataset that differ.
    """
    if run.num_workers == 1:
        return True
    is_same = _compare(run, user, by_epochs=by_epochs)
    cause = "the sites' training data differs"
    if is_same is None:  # with --rounds, a program may have its own shard
        is_same = None if run.sites.has_given_rounds else True
        cause = "no other site is there to compare data with"
    if not is_same:
        notify_of_site(
            run.site,
            "own_data",
            f"{cause}, so each site trains on all of its own in every epoch. If it is meant to be "
            f"one dataset, sort lists of files, seed each split and shuffle, and give the callback "
            f"`shard=True`: after an unseeded `train_test_split`, sites train on each other's test "
            f"rows, and the held-out loss is too low. If each has its own, give it `shard=False`",
        )
    return is_same


def samplers_of(loader: Any) -> list[Any]:
    """Return a loader's chain of nested batch samplers and samplers, outermost first."""
    for name in ("batch_sampler", "sampler"):
        inner = getattr(loader, name, None)
        if inner is not None:
            return [inner, *samplers_of(inner)]
    return []


def shuffle_anew(run: Run, loader: Any, step: int) -> None:
    """Reseed PyTorch and the samplers of a loader that the run does not divide among sites.

    The seeds depend on the worker index and on the starting `step`, so that sites shuffle
    differently, and a resumed worker does not repeat its order. Nothing changes if `state=` saves
    the loader's position.
    """
    if not is_site(run) or run.given.state.has_position_of(loader):
        return
    shift = step + (run.worker << 20)
    if shift:
        torch.manual_seed((torch.initial_seed() + shift) % (1 << 63))
    for sampler in samplers_of(loader) if shift else ():
        generator = getattr(sampler, "generator", None)
        if hasattr(sampler, "initial_seed"):  # of Accelerate, which adds the epoch to it
            sampler.initial_seed += shift
        elif isinstance(generator, torch.Generator):
            generator.manual_seed((generator.initial_seed() + shift) % (1 << 63))
        elif isinstance(getattr(sampler, "seed", None), int):
            sites_share_permutation = getattr(sampler, "num_replicas", 1) > run.site.size
            sampler.seed += step if sites_share_permutation else shift
    if step and isinstance(getattr(loader, "dataset", None), IterableDataset):
        notify_of_site(
            run.site,
            "data_begins_anew",
            f"this worker resumes at step {step}, and its stream of data begins anew: "
            f"if it has trained before, it does so on the same data again. Keep its position "
            f'with `gm.join(..., state={{"data": stream}})`',
        )
