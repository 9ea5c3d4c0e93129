"""Records whose fields have moved, and which still take them in their released order."""

import functools
from collections.abc import Callable
from typing import Any


def released_order[Record: type](names: str) -> Callable[[Record], Record]:
    """Let a dataclass take positional arguments in this order; spaces separate the names."""

    def decorate(record: Any) -> Any:
        by_name = record.__init__

        @functools.wraps(by_name)
        def _init(self: object, *values: object, **named: object) -> None:
            by_name(self, **dict(zip(names.split()[: len(values)], values, strict=True)), **named)

        record.__init__ = _init
        return record

    return decorate
