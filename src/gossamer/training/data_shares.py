"""The setting `train.data_weights`, and the shares of the sites' data that follow from it."""

import math
from collections.abc import Sequence
from numbers import Real
from typing import Literal

from gossamer.core.checks import shortened

DataWeights = Literal["size", "equal"] | tuple[float, ...]
Shares = tuple[float, ...]
"""The share of each planned site's data in the objective, by worker index. The sum is 1."""

NO_NEWCOMERS = (
    "sites with their own data (train.data_weights, or `shard=False`) each have a planned weight, "
    "so no further site can join; plan the run with all of them, and cluster.min_workers if some "
    "come later"
)


def checked_weights(given: object) -> object:
    """Return a value of the setting. Raises `ValueError` unless it has an allowed form."""
    if given is None or (isinstance(given, str) and given in ("size", "equal")):
        return given
    if isinstance(given, list | tuple):
        numbers = [float(n) for n in given if isinstance(n, Real) and not isinstance(n, bool)]
        if len(numbers) == len(given) and 0 < sum(numbers) < math.inf and min(numbers) >= 0:
            return tuple(numbers)
    raise ValueError(
        f'"size", "equal" or a list such as [3, 1] is needed, of finite numbers that are not '
        f"negative and not all 0; got {shortened(repr(given))}"
    )


def shares_of(
    setting: str | Sequence[float] | None, examples: Sequence[int | None]
) -> Shares | None:
    """Return the sites' shares; None without the setting, or if "size" lacks a site's examples."""
    if setting is None or (setting == "size" and not all(examples)):
        return None
    if isinstance(setting, str):
        setting = [count if count and setting == "size" else 1 for count in examples]
    total = sum(setting)
    return tuple(weight / total for weight in setting)
