"""A Trainer's data: its epochs in the run's order, and loaders that stay outside the order.

Without `shard=` the sites' samples decide whether all have the same, as released programs with
shards made by hand rely on that.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from gossamer.cluster.join.declaring import declare
from gossamer.cluster.join.loaders.comparison import sample_of, sample_of_loader
from gossamer.cluster.join.loaders.streams import length_of
from gossamer.cluster.join.loaders.user_loader import UserLoader
from gossamer.cluster.join.ranks.site import notify_of_site
from gossamer.cluster.join.run import Run
from gossamer.cluster.join.site_run import SiteRun, is_site
from gossamer.errors import ConfigError
from gossamer.membership.protocol import Declaration, Stage


class TrainerData:
    """A Trainer's loader and epochs in the run's data order.

    Attributes:
        epoch_steps: the Trainer's in an epoch of the run's order; None without one, or a length.
        optimizer_steps, uncounted: the Trainer's steps in one of the run's, and since the last.
        epoch: the run's epoch that the Trainer is in.
    """

    def __init__(self, run: Run, shard: bool | None) -> None:
        self._run, self._shard = run, shard
        self.epoch_steps: int | None = None
        self.epoch: int | None = None
        self.optimizer_steps, self.uncounted = 1, 0

    def prepare(
        self,
        loader: Any,
        accumulate: int = 1,
        obstacle: str | None = None,
        optimizer_steps: int = 1,
    ) -> Any:
        """Return a loader in the run's data order; None if the Trainer has to keep its own.

        Args:
            obstacle: a setting of the Trainer that the run's order does not allow.
            optimizer_steps: that reuse `accumulate` batches, and are one step of the run.
        """
        run = self._run
        if run._loader is None:  # otherwise the program has prepared it
            if not is_site(run):
                return None
            if run._state.has_position_of(loader):
                obstacle = "`state=` has the data's position"
            elif any(hasattr(sampler, "repeat_count") for sampler in samplers_of(loader)):
                obstacle = obstacle or "the sampler repeats its batches"  # as TRL's does
            try:
                is_other = (user := UserLoader(loader)).is_plain and (
                    run._began_before_0_7() or not _reads_one_loader(loader)
                )
            except ConfigError:
                is_other = True
            if is_other:
                obstacle = obstacle or f"a {type(loader).__name__} is no single, plain DataLoader"
            if obstacle:
                run._unprepared, run._implies_size = loader, self._shard is False
                self.warn_of_own_order(obstacle)
                return None
            is_declared = self._shard is not None or run._has_data_weights
            run.prepare(loader, shard=self._shard if is_declared else is_shared(run, user))
            run._implies_size &= is_declared  # data that merely differ may be one dataset's shards
        prepared = run._loader
        assert prepared is not None
        prepared.accumulate = accumulate
        self.optimizer_steps = prepared.optimizer_steps = optimizer_steps
        steps = prepared.batching().epoch_steps * optimizer_steps
        self.epoch_steps = None if length_of(prepared) is None else steps
        return prepared

    def divide_over_ranks(self) -> None:
        """Make `prepare` divide a loader even if the ranks' data differs, as the Trainer would."""
        self._run._compares_ranks = False

    @property
    def began_before_0_7(self) -> bool:
        """Return whether the run keeps an earlier release's division of the data."""
        return self._run._began_before_0_7()

    def warn_of_own_order(self, obstacle: str) -> None:
        """Tell the user that the run does not divide the Trainer's data."""
        if is_site(self._run) and self._run.num_workers > 1:
            notify_of_site(
                self._run._site,
                "order_not_guaranteed",
                f"{obstacle}, so the run does not divide the data: each site reads all that it is "
                f"given, and examples may be skipped and repeated when a site is lost",
            )

    @property
    def is_ordered(self) -> bool:
        """Return whether the Trainer reads the run's data order."""
        return self._run._loader is not None

    @property
    def is_per_site(self) -> bool:
        """Return whether the user has said that each site has data of its own."""
        return self._run._has_data_weights or self._run._implies_size

    @property
    def has_epoch_ended(self) -> bool:
        """Return whether the next step is in another epoch of the run's order."""
        return self.is_ordered and self._run._epoch() != self.epoch

    @property
    def steps_in_epoch(self) -> int:
        """The Trainer's steps that are done in `epoch`."""
        if self.epoch_steps is None or self.epoch is None:
            return self._run.steps_completed
        left = max(0, self._epoch_end - self._run.steps_completed) * self.optimizer_steps
        return max(0, self.epoch_steps - left)

    def begin_epoch(self) -> None:
        """Enter the epoch of the run's next step."""
        self.epoch = self._run._epoch()
        if self.epoch is not None and (queue := self._run._queue()) is not None:
            self._epoch_end = queue.settings.division.end_of(self.epoch)
            self._run._begin_pass(self.epoch)

    def is_last_step(self) -> bool:
        """Return whether the step under way is the last of `epoch`."""
        if (queue := self._run._queue()) is not None:
            queue.top_up(0)
            if (after := queue.peek(1)) is not None:
                return after.epoch != self.epoch
        return self.steps_in_epoch + 1 == self.epoch_steps


def _reads_one_loader(given: object) -> bool:
    """Return whether an iterable passes on a `DataLoader`'s batches, as a dispatcher does."""
    loaders = [
        part for part in getattr(given, "__dict__", {}).values() if isinstance(part, DataLoader)
    ]
    return len(loaders) == 1 and not isinstance(given, Iterator)


def is_shared(run: SiteRun, user: UserLoader) -> bool:
    """Wait for the other sites, and return whether all have this dataset."""
    if run.num_workers == 1:
        return True
    sample = sample_of(lambda: user.given) if user.is_plain else sample_of_loader(user)
    asked = Declaration(worker=run.worker, stage=Stage.DATASET, sample=sample)
    agreement = declare(asked, run._options, run._site).agreement
    is_same = agreement.sites[0].is_shared if agreement.sites else agreement.has_one_dataset
    found = "the sites' training data differs"
    if is_same is None:  # programs up to 0.4.0 have shards and --rounds
        is_same, found = not run._has_given_rounds, "no other site is there to compare data with"
    if not is_same:
        notify_of_site(
            run._site,
            "own_data",
            f"{found}, so each site trains on all of its own in every epoch. If it is meant to be "
            f"one dataset, sort lists of files, seed each split and shuffle, and give the callback "
            f"`shard=True`: after an unseeded `train_test_split`, sites train on each other's test "
            f"rows, and the held-out loss is too low. If each has its own, give it `shard=False`",
        )
    return is_same


def samplers_of(loader: Any) -> list[Any]:
    """Return a loader's samplers, from the outermost on."""
    for name in ("batch_sampler", "sampler"):
        if (inner := getattr(loader, name, None)) is not None:
            return [inner, *samplers_of(inner)]
    return []


def shuffle_anew(run: Run, loader: Any, step: int) -> None:
    """Give a loader outside the run's order a seed of its site, and of the step it begins at."""
    if not is_site(run) or run._state.has_position_of(loader):
        return
    shift = step + (run.worker << 20)
    if shift:
        torch.manual_seed((torch.initial_seed() + shift) % (1 << 63))
    for sampler in samplers_of(loader) if shift else ():
        if hasattr(sampler, "initial_seed"):  # of Accelerate, which adds the epoch to it
            sampler.initial_seed += shift
        elif isinstance(generator := getattr(sampler, "generator", None), torch.Generator):
            generator.manual_seed((generator.initial_seed() + shift) % (1 << 63))
        elif isinstance(getattr(sampler, "seed", None), int):  # sites may divide one permutation
            sampler.seed += step if getattr(sampler, "num_replicas", 1) > run._site.size else shift
    if step and isinstance(getattr(loader, "dataset", None), IterableDataset):
        notify_of_site(
            run._site,
            "data_begins_anew",
            f"this worker resumes at step {step}, and its stream of data begins anew: "
            f"if it has trained before, it does so on the same data again. Keep its position "
            f'with `gm.join(..., state={{"data": stream}})`',
        )
