"""The check whether a user's object has the members of a protocol."""

from collections.abc import Callable
from typing import TypeIs, cast, get_protocol_members


def implements[P](given: object, protocol: Callable[..., P]) -> TypeIs[P]:
    """Return whether an object implements a protocol, itself or through `__getattr__`.

    `isinstance` alone overlooks what a wrapper passes on, as a compiled model does.
    """
    kind = cast("type", protocol)  # mypy allows no protocol as a `type[P]`
    if isinstance(given, kind):
        return True
    return all(getattr(given, name, None) is not None for name in get_protocol_members(kind))
