"""Checks of arguments, and the name of the setting that an error belongs to."""

import math
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from gossamer.errors import ConfigError


@contextmanager
def prefixed(setting: str, kind: type[Exception] = ConfigError) -> Iterator[None]:
    """Raise an error of this kind from the block as a `ConfigError` that begins with `setting`."""
    try:
        yield
    except kind as error:
        raise ConfigError(f"{setting}: {error}") from None


def check_positive(sizes: Mapping[str, int]) -> None:
    """Raise `ConfigError` if a size is below 1."""
    for name, size in sizes.items():
        if size < 1:
            raise ConfigError(f"{name} must be at least 1, got {size}")


def check_not_negative(values: Mapping[str, float]) -> None:
    """Raise `ConfigError` if a value is negative, infinite or NaN."""
    for name, value in values.items():
        if not 0 <= value < math.inf:
            raise ConfigError(f"{name} must be finite and not negative, got {value}")
