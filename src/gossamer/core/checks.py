"""Checks of the numbers and files that users give, and the limits on them.

docs/reference/what-works.md lists the limits. Each is well above real use, and is checked before
anything of that size is built. So a slip of the finger gets one line at once, and not a machine
without memory.
"""

import math
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from gossamer.errors import ConfigError

WORKERS_MAX = 10_000  # of a simulation, with those that join later
CLUSTER_WORKERS_MAX = 3_000  # of a run between real processes
SYNCERS_MAX = 64  # of such a run
CERTIFICATES_MAX = 4_000  # of its workers, and of the thousand that may join later
LOCAL_WORKERS_MAX = 512  # that `gossamer launch` starts on one machine
PROBED_SITES_MAX = 64
PLANNED_SITES_MAX = 256
GRAPH_WORKERS_MAX = 4_096  # of `gossamer topology`, which decomposes a dense matrix
FAULTS_PER_HOUR_MAX = 1_000_000  # of one kind, that are drawn at random

RUNS_MAX = 10_000  # of a comparison: methods times points times seeds, and the trials of a tuning
JOBS_MAX = 1_024  # of these runs at a time
PLAN_POINTS_MAX = 256  # values of a plan's sweep
GOODPUT_STEPS_MAX = 100_000_000  # of one cell of `gossamer plan goodput`

BATCH_SIZE_MAX = 1 << 24
SAMPLES_MAX = 1_000  # texts that are written at each evaluation
SAMPLE_LENGTH_MAX = 1_000_000  # tokens
LAYERS_MAX = 1_000  # in a config.json; each is a module to build
EXPERTS_MAX = 100_000
WHOLE_NUMBER_MAX = (1 << 64) - 1  # of any other setting

NESTING_MAX = 64  # lists and tables within each other
FILE_BYTES_MAX = 16 << 20  # of a recipe, a plan or a list of edges
RECORD_MAX = 1 << 26  # characters in a row of training data; a long novel has 3 million
RECORD_LINES_MAX = 1_000_000  # in such a row of CSV
JSON_BYTES_MAX = 256 << 20  # of a config.json or a tokenizer.json

_REPEATS = re.compile(r"(.*_)?(layers?|blocks|depth|experts)")
_TOO_MANY_DIGITS = "a number has hundreds of digits; give a smaller one"


def check_limit(given: int, most: int, what: str, advice: str = "give fewer") -> None:
    """Raise `ConfigError` if `given` is above `most`.

    Args:
        what: the option or setting, a colon, and the things that are counted.
    """
    if given > most:
        where, _, things = what.partition(": ")
        got = f"{given:,}" if given <= WHOLE_NUMBER_MAX else "far more"
        raise ConfigError(f"{where}: at most {most:,} {things}; got {got}; {advice}")


def check_model_size(config: object) -> None:
    """Raise `ConfigError` for a `config.json`'s content with too many layers or experts."""
    if isinstance(config, dict):
        for key, value in config.items():
            most = EXPERTS_MAX if key.endswith("experts") else LAYERS_MAX
            if _REPEATS.fullmatch(key) and isinstance(value, int) and value > most:
                raise ConfigError(f"{key} is {value}, and at most {most} can be built; give fewer")
            check_model_size(value)
    elif isinstance(config, list):
        for item in config:
            check_model_size(item)


class NestedTooDeeply(ValueError):
    """A document with more than `NESTING_MAX` levels of lists and tables."""

    def __init__(self) -> None:
        super().__init__(f"lists and tables are nested more than {NESTING_MAX} deep; flatten them")


def parse_nested(parse: Callable[[Any], Any], text: object) -> Any:
    """Return the document that a parser, such as `json.loads`, finds in a text.

    Raises the parser's own errors, `NestedTooDeeply`, and `ValueError` for a number that no float
    can hold.
    """
    try:
        document = parse(text)
    except RecursionError:
        raise NestedTooDeeply from None
    except ValueError as error:
        if "integer string conversion" in str(error):  # Python's advice is for programmers
            raise ValueError(_TOO_MANY_DIGITS) from None
        raise
    level = [document]
    for _ in range(NESTING_MAX + 1):
        if any(type(item) is int and abs(item) > sys.float_info.max for item in level):
            raise ValueError(_TOO_MANY_DIGITS)
        nested = [item for item in level if isinstance(item, (dict, list))]
        if not nested:
            return document
        level = [item for it in nested for item in (it.values() if isinstance(it, dict) else it)]
    raise NestedTooDeeply


def shortened(text: str, length: int = 80) -> str:
    """Return the beginning of a text that is too long to be quoted in a message."""
    return text if len(text) <= length else text[:length] + "..."


LOGINS_AT_ONCE = 8
"""The launcher's logins at a time: by default the sshd of a jump host drops those beyond ten."""

PARALLEL_FETCH_BYTES_MIN = 1 << 23
"""The size from which a file is worth further logins, to fetch it from several hosts."""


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
