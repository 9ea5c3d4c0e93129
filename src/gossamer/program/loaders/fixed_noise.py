"""Takes the randomness out of a model's passes, so that batches of different sizes can be compared.

A seed does not suffice, as an example's dropout mask or noise depends on its place in the batch.
So nothing is dropped, and each other distribution gives one value. Choices among several things,
as by `randperm`, stay random.
"""

from typing import Any

import torch
from torch import Tensor
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

_OF_FUSED_DROPOUT = ("dropout_p", "dropout")  # arguments of attention and RNNs, and their backward
_DEVIATION = 0.5  # of a normal value; with none, a noise's scale would get no gradient


class FixedNoise(TorchDispatchMode):  # type: ignore[no-untyped-call]  # torch leaves it untyped
    """Replaces PyTorch's random values in this thread, and in its backward passes.

    Attributes:
        has_half_precision: an operation has given 16-bit floats.
    """

    has_half_precision = False

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # nothing is compiled here, and PyTorch would take seconds to import Dynamo

    def __torch_dispatch__(
        self, function: Any, types: Any, positional: Any = (), named: Any = None
    ) -> Any:
        names = [argument.name for argument in function._schema.arguments]
        given = dict(zip(names, positional, strict=False)) | (named or {})
        kind = function.overloadpacket.__name__.removesuffix("_").removesuffix("_like")
        rates = ("p",) if kind == "native_dropout" else _OF_FUSED_DROPOUT
        given |= {name: 0.0 for name in rates if isinstance(given.get(name), float)}
        in_order = [given[name] for name in names[: len(positional)]]
        result = function(*in_order, **{name: given[name] for name in named or ()})
        value = _fixed_value(kind, given, is_in_place=function._schema.is_mutable)
        if isinstance(value, Tensor):
            result.copy_(value)
        elif value is not None:
            result.fill_(value)
        dtypes = (each.dtype for each in tree_leaves(result) if isinstance(each, Tensor))
        self.has_half_precision |= any(own in (torch.float16, torch.bfloat16) for own in dtypes)
        return result


def _fixed_value(kind: str, given: dict[str, Any], *, is_in_place: bool) -> Any:
    """Return what stands for the values of a distribution; None for any other operation."""
    match kind:
        case "bernoulli":
            return given.get("p", 0.5 if is_in_place else given["self"]) > 0
        case "rand" | "uniform":
            return (given.get("from", 0) + given.get("to", 1)) / 2
        case "randn" | "normal":
            return given.get("mean", 0) + _DEVIATION * given.get("std", 1)
        case "randint":
            return (given.get("low", 0) + given["high"]) // 2
    return None
