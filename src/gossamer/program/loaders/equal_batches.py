"""Finds the ranks of a site that get equal batches from a Trainer's loader.

Sequence-parallel ranks each compute a part of the same batch. Nothing in the model shows that, so
the ranks compare how their loaders would begin without Gossamer: with their own seeds, and with
their own divisions over ranks.
"""

from collections.abc import Callable
from typing import Any

from gossamer.cluster.coordinator.declarations import difference
from gossamer.program.loaders.comparison import sample_as_alone, sample_or_warn
from gossamer.program.loaders.user_loader import UserLoader
from gossamer.runtime.membership.protocol import DataSample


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
