"""What a user's or a library's object offers: a protocol's members, a function's parameters."""

import inspect
from annotationlib import Format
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


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Return a function's signature, also if its annotations have names only for type checkers."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)
