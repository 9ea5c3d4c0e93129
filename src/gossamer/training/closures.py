"""The closure among the arguments of an optimizer's `step`, for hooks that precede the step."""

from collections.abc import Callable
from functools import partial
from typing import Any


def with_wrapped_closure(
    positional: tuple[Any, ...], named: dict[str, Any], wrapper: Callable[..., Any]
) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
    """Return arguments with which a step calls `wrapper(closure)`; None if it has no closure.

    As in a hook, `positional` begins with the optimizer.
    """
    if callable(named.get("closure")):
        return positional, named | {"closure": partial(wrapper, named["closure"])}
    if len(positional) == 2 and callable(positional[1]):
        optimizer, closure = positional
        return (optimizer, partial(wrapper, closure)), named
    return None
