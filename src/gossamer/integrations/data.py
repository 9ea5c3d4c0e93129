"""A Trainer's data: whether all sites have the same, and loaders that stay outside the order.

The callbacks' `shard=` says which. Without it the sites' samples decide, as released programs with
shards made by hand rely on that.
"""

from __future__ import annotations

from typing import Any

import torch
from torch.utils.data import IterableDataset

from gossamer.cluster.join.declaring import declare
from gossamer.cluster.join.loaders.comparison import (
    sample_of,
    sample_of_keys,
    sample_of_map,
    sample_of_stream,
)
from gossamer.cluster.join.loaders.sampling import EndlessSampler, Sampling
from gossamer.cluster.join.loaders.shards import shards_in
from gossamer.cluster.join.loaders.streams import length_of
from gossamer.cluster.join.loaders.user_loader import UserLoader
from gossamer.cluster.join.run import Run
from gossamer.cluster.join.site import notify_of_site
from gossamer.membership.protocol import Declaration, Stage


def is_shared(run: Run, user: UserLoader) -> bool:
    """Wait for the other sites, and return whether all have this dataset."""
    if run.num_workers == 1:
        return True
    if (shards := shards_in(user)) is not None:  # sites' own files may have the same names
        sample = sample_of(lambda: shards.open(0, 0)).model_copy(update={"order": shards.count})
    elif isinstance(user.dataset, IterableDataset):
        sample = sample_of_stream(user).model_copy(update={"order": length_of(user.dataset) or 0})
    elif length_of(user.keys) is None:
        sample = sample_of_keys(user, [0])
    else:
        try:
            sample = sample_of_map(user, Sampling(user, 0))
        except EndlessSampler:
            sample = sample_of_keys(user, [0])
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
    if run._state.has_position_of(loader):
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
