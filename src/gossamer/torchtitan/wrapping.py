"""Wraps functions of a library that has no hooks."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial, wraps
from typing import Any

from gossamer.core.private import get_private

Around = Callable[["partial[Any]"], Any]
"""Runs in place of a function. It gets the call, which it may make, also with other keywords."""


def wrapper[**P](function: Callable[P, Any], around: Around) -> Callable[P, Any]:
    """Return a function that passes each call of `function` to `around`."""

    @wraps(function)
    def call(*given: P.args, **named: P.kwargs) -> Any:
        return around(partial(function, *given, **named))

    return call


@contextmanager
def wrapped(owner: object, name: str, around: Around) -> Iterator[None]:
    """Wrap a function of a module, a class or an object for the length of a `with`."""
    function, is_inherited = get_private(owner, name), name not in vars(owner)
    setattr(owner, name, wrapper(function, around))
    try:
        yield
    finally:
        if is_inherited:
            delattr(owner, name)
        else:
            setattr(owner, name, function)
