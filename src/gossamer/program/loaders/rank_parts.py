"""Finds out which ranks of a site read the same data, and which have parts of their own.

Data that a program has divided over its ranks must not be divided over them again. Programs do that
in countless ways, so the ranks compare samples of what their loaders yield. They read with one
seed, and without the divisions that the run replaces, such as a DistributedSampler's
(`with_rank_parts`).

Sequence-parallel ranks get equal batches from a Trainer's loader, and each computes a part. Nothing
in the model shows that, so the ranks compare how their loaders would begin without Gossamer: with
their own seeds, and with their own divisions over ranks (`batch_groups`).
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from gossamer.cluster.coordinator.agreements.declarations import difference
from gossamer.notices import notify
from gossamer.program.loaders.comparison import (
    sample_as_alone,
    sample_of_collation,
    sample_of_loader,
    sample_or_warn,
)
from gossamer.program.loaders.prepared import LoaderRun
from gossamer.program.loaders.sampling import draws_share
from gossamer.program.loaders.user_loader import UserLoader
from gossamer.runtime.membership.protocol import DataSample


def with_rank_parts(run: LoaderRun, user: UserLoader) -> LoaderRun:
    """Detect whether the ranks' loaders yield different data, and return `run` with the result.

    If they do, the run does not divide the data over the ranks again. All ranks must call this.
    """
    sample = sample_of_loader(user)
    # Tensor-parallel processes have the same `run.rank`, and count once.
    by_rank = dict(run.of_all_ranks([run.rank, sample.model_dump_json()]))
    samples = {rank: DataSample.model_validate_json(text) for rank, text in by_rank.items()}
    is_drawn = draws_share(user, run.ranks)
    parts = {
        rank: rank if is_drawn else min(n for n in samples if not difference(ours, samples[n]))
        for rank, ours in samples.items()
    }
    num_parts = len(set(parts.values()))
    if num_parts > 1:
        return replace(run, has_rank_parts=True, part=parts[run.rank], num_parts=num_parts)
    if collate_differently(user, run.rank, run.of_all_ranks):
        return replace(run, has_rank_parts=True)  # they need the same examples, so one part
    if all(len(set(values)) == 1 for values in sample.parts.values()) and not run.rank:
        notify(
            "ranks_not_compared",
            "the ranks' examples cannot be compared, so the run assumes that each rank has the "
            "whole dataset; if each has only a part, add an index or a label to the examples",
        )
    return run


def collate_differently(
    user: UserLoader, rank: int, of_all_ranks: Callable[[Any], list[Any]]
) -> bool:
    """Return whether the ranks make different batches of the same examples, as by slicing them."""
    sample = sample_or_warn(lambda: sample_of_collation(user)) or DataSample(parts={})
    by_rank = dict(of_all_ranks([rank, sample.model_dump_json()]))
    first, *others = map(DataSample.model_validate_json, by_rank.values())
    return any(other.order == first.order and difference(first, other) for other in others)


def batch_groups(user: UserLoader, of_all_ranks: Callable[[Any], list[Any]]) -> list[int]:
    """Return each rank's group, numbered from 0; the ranks of one group get equal batches.

    A rank whose data cannot be compared is a group of its own. All ranks must call this.
    """
    own = sample_or_warn(lambda: sample_as_alone(user))
    texts = of_all_ranks(None if own is None else own.model_dump_json())
    firsts: list[DataSample | None] = []  # the sample of each group's first rank
    groups = []
    for text in texts:
        sample = None if text is None else DataSample.model_validate_json(text)
        alike = (group for group, first in enumerate(firsts) if _are_equal(first, sample))
        group = next(alike, len(firsts))
        if group == len(firsts):
            firsts.append(sample)
        groups.append(group)
    return groups


def _are_equal(one: DataSample | None, other: DataSample | None) -> bool:
    return one is not None and other is not None and not difference(one, other)
