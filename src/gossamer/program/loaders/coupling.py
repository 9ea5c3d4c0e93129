"""Measures whether the examples of a micro-batch affect each other, before a site trains on parts.

The program's first micro-batch is collated and trained once whole and once in parts, without
randomness, and without a trace in the model. Three things can come out:

- The whole gradient is a multiple of the parts' sum. Any smaller micro-batch then trains alike.
- It is a sum with unequal weights, as for a mean over tokens. A few examples would be biased.
- It is neither, as with batch normalisation or a contrastive loss. Micro-batches stay whole.

A seed would not take the randomness out, as an example's dropout mask or noise depends on its place
in the batch. So under `_FixedNoise` nothing is dropped, and each other distribution gives one
value. Choices among several things, as by `randperm`, stay random.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from gossamer.cluster.process.timing.scratch import (
    NoTrial,
    WriteGuard,
    preserved_generators,
    scratch_state,
)
from gossamer.program.loaders.batch_division import ENOUGH_EXAMPLES, MicroBatchLimit
from gossamer.program.loaders.comparison import first_batch
from gossamer.program.loaders.sampling import seeded, spare_copy
from gossamer.program.loaders.user_loader import UserLoader
from gossamer.training.batches import mapped
from gossamer.training.devices import uncompiled

_OF_FUSED_DROPOUT = ("dropout_p", "dropout")  # arguments of attention and RNNs, and their backward
_DEVIATION = 0.5  # of a normal value; with none, a noise's scale would get no gradient
_EXAMPLES_MAX = 32  # of the whole, which bounds the trial's time and memory
_PART_MAX = 4  # examples; the statistics of larger parts differ too little from the whole's
_VALUES_MAX = 1 << 20  # of a gradient, evenly spread
# Of the gradient's norm. Kernels round differently for each shape.
_ROUNDING = 0.005
_ROUNDING_IN_HALF_PRECISION = 0.05


class _FixedNoise(TorchDispatchMode):  # type: ignore[no-untyped-call]  # torch leaves it untyped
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


@dataclass(frozen=True)
class TrainingPass:
    """A model, and a function that gives its parameters the gradients of one collated batch.

    The function may raise `NoTrial`. It runs on all ranks, and changes nothing but the model.
    """

    model: nn.Module
    train: Callable[[Any], None]


def micro_batch_limit(user: UserLoader, training: TrainingPass, wanted: int) -> MicroBatchLimit:
    """Return how far a loader's batches may shrink, for a site that wants `wanted` examples."""
    noise = _FixedNoise()  # type: ignore[no-untyped-call]
    try:
        whole, *parts = _gradients(user, training, wanted, noise)
    except NoTrial as obstacle:
        reason = f"it is not measured whether their examples affect each other ({obstacle})"
        return MicroBatchLimit(user.batch, reason, is_measured=False)
    rounding = _ROUNDING_IN_HALF_PRECISION if noise.has_half_precision else _ROUNDING
    if _unexplained(whole, [torch.stack(parts).sum(0)]) <= rounding:
        return MicroBatchLimit()
    difference = _unexplained(whole, parts)
    if difference <= rounding:
        reason = "the loss is a mean over a count that varies, such as a batch's tokens"
        return MicroBatchLimit(min(user.batch, ENOUGH_EXAMPLES), reason)
    return MicroBatchLimit(
        user.batch,
        f"their examples affect each other: the gradient of a whole one is {difference:.0%} off "
        f"that of its parts, as with BatchNorm or a contrastive loss",
    )


def _unexplained(whole: Tensor, parts: Sequence[Tensor]) -> float:
    """Return the share of a gradient's norm that no weighted sum of `parts` has."""
    columns = torch.stack(list(parts), dim=1)
    weights = torch.linalg.lstsq(columns, whole[:, None], driver="gelsd").solution
    return float((whole - columns @ weights[:, 0].clamp(min=0)).norm() / whole.norm())


def _gradients(
    user: UserLoader, training: TrainingPass, wanted: int, noise: _FixedNoise
) -> list[Tensor]:
    """Return samples of the gradients of a micro-batch and then of its parts. Raises `NoTrial`."""
    if user.is_wrapped:
        raise NoTrial("a wrapper makes the loader's batches")
    _check_model(training.model)
    devices = (parameter.device for parameter in training.model.parameters())
    try:
        with preserved_generators(torch.device("cpu"), *devices), torch.enable_grad(), uncompiled():
            examples = (first_batch(user, list, rank=0) or [])[:_EXAMPLES_MAX]
            size = min(wanted, _PART_MAX, len(examples) // 2)
            if not size:
                raise NoTrial("the first batch has no two examples")
            parts = [examples[end - size : end] for end in range(size, len(examples) + 1, size)]
            whole = examples[: len(parts) * size]
            gradients = [_gradient(user, training, each, noise) for each in (whole, *parts)]
    except NoTrial:
        raise
    except Exception as error:  # of the user's code, which may well train whole batches
        raise NoTrial(f"a trial has raised {type(error).__name__:.40}") from error
    finally:
        torch.cuda.empty_cache()
    if not (gradients[0].any() and all(each.isfinite().all() for each in gradients)):
        raise NoTrial("the first batch's gradient is zero or not finite")
    return gradients


def _check_model(model: nn.Module) -> None:
    """Raise `NoTrial` if a backward pass would do more than give this process gradients."""
    for parameter in model.parameters():
        if hasattr(parameter, "to_local") or hasattr(parameter, "ds_id"):
            raise NoTrial("the model is sharded")
        if parameter._backward_hooks or parameter._post_accumulate_grad_hooks:
            raise NoTrial("hooks on the gradients would see a trial")


def _gradient(
    user: UserLoader, training: TrainingPass, examples: list[Any], noise: _FixedNoise
) -> Tensor:
    trained = [parameter for parameter in training.model.parameters() if parameter.requires_grad]
    with noise:
        batch = spare_copy(user.loader.collate_fn)(seeded(deepcopy(examples), 0))
    with (
        _without_gradients(trained),
        WriteGuard(has_all_ranks=True),
        scratch_state(training.model, keeps_hooks=True),
        noise,
    ):
        training.train(mapped(batch, Tensor.clone))  # the guard lets it change this copy
        stride = sum(parameter.numel() for parameter in trained) // _VALUES_MAX | 1
        return torch.cat([_sampled_gradient(parameter, stride) for parameter in trained])


def _sampled_gradient(parameter: Tensor, stride: int) -> Tensor:
    gradient = torch.zeros_like(parameter) if parameter.grad is None else parameter.grad.to_dense()
    return gradient.reshape(-1)[::stride].real.to("cpu").double()


@contextmanager
def _without_gradients(parameters: Sequence[Tensor]) -> Iterator[None]:
    with ExitStack() as stack:
        for parameter in parameters:
            stack.callback(setattr, parameter, "grad", parameter.grad)
            parameter.grad = None
        yield
