"""Lets sites with datasets of their own be weighted by size (`train.data_weights = "size"`).

The functions count a site's examples, and describe them to the coordinator.
"""

from collections.abc import Sequence

from gossamer.errors import ConfigError
from gossamer.methods.base import Method
from gossamer.program.loaders.streams import length_of
from gossamer.runtime.membership.protocol import OwnData
from gossamer.training.data_shares import DataWeights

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


def described(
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
