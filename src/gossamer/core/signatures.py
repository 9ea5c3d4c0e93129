"""The signatures of a user's or a library's functions."""

import inspect
from annotationlib import Format
from collections.abc import Callable


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Return a function's signature, also if its annotations have names only for type checkers."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)
