"""Functions of vectors that a site runs as one command, each rank on its own elements."""

from collections.abc import Callable, Iterable, Iterator
from functools import wraps
from typing import Any

from torch import Tensor

from gossamer.core.tensors.values import as_one_call
from gossamer.training.sharding.group import ShardGroup, on_ranks
from gossamer.training.sharding.placement import LocalShard
from gossamer.training.sharding.tensor import ShardedTensor


def elementwise[**P, R](
    combine: Callable[[list[Any]], Any] | None = None,
) -> Callable[[Callable[P, R]], Callable[P, R]]:
    """Decorator for a function that treats all positions of its vectors alike and separately.

    It is `as_one_call`. If the vectors are sharded alike, each rank calls the function on its own
    parts. Otherwise it gets the handles, and each of its operations moves a block's operands.

    The function is one of a module. Its arguments are vectors of one length, lists of these, and
    JSON; it writes in place.

    Args:
        combine: makes the result from the list of the ranks' results, such as `all`. Without it
            the function returns nothing, and rank 0 does not wait for the others.
    """

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        whole: Callable[..., R] = as_one_call(function)

        @on_ranks
        @wraps(function)
        def on_own_parts(group: ShardGroup, args: list[Any], named: dict[str, Any]) -> Any:
            return whole(*_own(args), **{name: _own(value) for name, value in named.items()})

        @wraps(function)
        def anywhere(*args: P.args, **named: P.kwargs) -> Any:
            group = _common_group(_tensors_in((*args, *named.values())))
            if group is None:
                return whole(*args, **named)
            if combine is None:
                return group.post(on_own_parts, args, named)
            return combine(group.call(on_own_parts, args, named))

        return anywhere

    return decorate


def _tensors_in(values: Iterable[Any]) -> Iterator[Tensor]:
    for value in values:
        if isinstance(value, Tensor):
            yield value
        elif isinstance(value, list | tuple):
            yield from _tensors_in(value)


def _common_group(vectors: Iterator[Tensor]) -> ShardGroup | None:
    """Return the group of vectors that are sharded alike; None for any others."""
    first = next(vectors, None)
    if not isinstance(first, ShardedTensor):
        return None
    return first.group if all(map(first.lies_like, vectors)) else None


def _own(value: Any) -> Any:
    if isinstance(value, LocalShard):
        return value.local
    return [_own(each) for each in value] if isinstance(value, list) else value
