"""The size of a program's own data, by which `train.data_weights = "size"` weights its site."""

from __future__ import annotations

import math
from collections.abc import Sequence

from gossamer.cluster.join.loaders.streams import length_of
from gossamer.errors import ConfigError
from gossamer.membership.protocol import Length, OwnData, SiteData
from gossamer.methods.base import Method
from gossamer.training.data_shares import DataWeights

_SIZE_UNKNOWN = (
    "the size of this site's data is unknown; give `run.prepare` or `state=` one loader whose "
    'dataset has a `len`, or set train.data_weights to "equal" or a list such as [3, 1]'
)
_READ_LEAST = 0.9  # of a site's examples, without a warning


def examples_in(loaders: Sequence[object], *, ranks: int) -> int | None:
    """Return the examples that a site's ranks read with its only loader; None if unknown."""
    if len(loaders) != 1:
        return None
    (loader,) = loaders
    sampler = getattr(loader, "sampler", None)
    count = length_of(sampler) or length_of(getattr(loader, "dataset", loader))
    return count * (ranks if hasattr(sampler, "num_replicas") else 1) if count else None


def described(
    examples: int | None, weights: DataWeights | None, method: Method, *, is_implied: bool
) -> tuple[OwnData, str | None]:
    """Return a site's data for the coordinator, and a warning if an implied "size" cannot apply.

    Raises `ConfigError` if the setting itself cannot apply.
    """
    if weights == "size" and not examples:
        raise ConfigError(f'train.data_weights = "size": {_SIZE_UNKNOWN}')
    if not is_implied or (examples and method.takes_data_weights):
        return OwnData(examples=examples, implies_size=is_implied), None
    why = _SIZE_UNKNOWN if method.takes_data_weights else f"{method.name} has no data weights"
    return OwnData(examples=examples), f"`shard=False` cannot weight this site by size: {why}"


def unread_warning(data: SiteData | None, length: Length | None) -> str | None:
    """Return a warning if whole epochs of all sites together leave part of a large site unread."""
    if not (data and data.examples and length and length.epochs) or data.is_shared:
        return None
    read = length.steps * data.batch * data.accumulate / data.examples
    if length.epochs < 1 or read >= _READ_LEAST:
        return None
    return (
        f"an epoch is the sum of the sites' examples, so in {length} this site reads about "
        f"{read:.0%} of its {data.examples}; to read all, train {math.ceil(length.epochs / read)} "
        f"epochs, or give the sites batches in proportion to their data"
    )
