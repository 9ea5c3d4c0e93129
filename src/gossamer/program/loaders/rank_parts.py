"""Data that a program has divided over its ranks must not be divided over them again.

Programs do that in countless ways, so the ranks compare samples of what their loaders yield. They
read with one seed, and without the divisions that the run replaces, such as a DistributedSampler's.
"""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from gossamer.cluster.coordinator.declarations import difference
from gossamer.notices import notify
from gossamer.program.loaders.comparison import (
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
