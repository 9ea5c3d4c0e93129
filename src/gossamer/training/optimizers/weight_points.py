"""Finds an optimizer's copies of the weights, and moves them when a method moves the weights.

Lookahead's slow weights, Schedule-Free's `z`, MADGRAD's `x0` and master copies are such points. If
they stayed behind, the optimizer would pull the weights back to them and undo the outer step. They
are moved by as much as the weights, so that the optimizer continues as if nothing had happened.

A point is recognised by its values: it lies near the weights at some time, as no moment does.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, TypeGuard

import torch
from torch import Tensor

NEAR = 0.5  # the largest distance of a point from the weights, relative to their length
SAMPLED = 256  # values of a tensor that are compared
COMPARED = 8  # tensors at either end of the model that are compared

_DEPTH = 4  # of containers that are searched; they may contain themselves
_IN_ATTRIBUTE = "attribute"
# Usual names of what may lie near the weights, but does not pull them back: ASGD's average, moments
# that begin at one as normalisations do, and the velocity of a model that begins at zero.
_NO_POINTS = (" ax", " exp_avg_sq", " square_avg", " sum", " momentum_buffer", " velocity")

Pairs = list[tuple[Tensor, Tensor]]
"""Parameters, each with a tensor of the optimizer that has as many values."""


def is_pytorchs(optimizer: object) -> bool:
    """Return whether an optimizer's class is one of `torch.optim`, and no subclass."""
    return type(optimizer).__module__.split(".")[:2] == ["torch", "optim"]


class WeightPoints:
    """The points of an optimizer. Call `mark` after its steps, and `follow` before the next.

    Args:
        layers: the optimizer and those that it wraps.

    Attributes:
        kinds: the places that have been seen to hold points, such as "0 state slow". The tensors of
            all parameters in a place are judged together, as some begin at zero.
        marked: a copy of the weights that the points belong to, by parameter.
        moved_by_others: returns tensors to leave alone.
    """

    def __init__(self, layers: Sequence[Any]) -> None:
        self._layers = layers
        self.is_watched = not all(map(is_pytorchs, layers))
        self.kinds: set[str] = set()
        self.marked: dict[Tensor, Tensor] = {}
        self.moved_by_others: Callable[[], Iterable[Tensor]] = tuple

    def observe(self) -> None:
        """Add the places whose tensors now lie near the weights to `kinds`."""
        for kind, pairs in self._candidates().items():
            if kind not in self.kinds and not kind.endswith(_NO_POINTS) and _are_near(pairs):
                self.kinds.add(kind)

    def mark(self) -> None:
        """Remember the weights that have points."""
        parameters = dict.fromkeys(parameter for parameter, _ in self._points())
        self.marked = {parameter: parameter.detach().clone() for parameter in parameters}

    def follow(self) -> None:
        """Move the points by as much as the weights have moved since `mark`."""
        for parameter, point in self._points() if self.marked else ():
            if parameter in self.marked:
                own = _local(point)
                wide = torch.promote_types(own.dtype, torch.float32)
                now, then = (
                    _local(each).to(own.device, wide).reshape(own.shape)
                    for each in (parameter, self.marked[parameter])
                )
                own.add_(now - then)
        self.marked = {}

    def in_attributes(self) -> dict[Tensor, dict[str, Tensor]]:
        """Return the tensors that neither `state` nor the groups hold, by parameter and kind.

        They may be points or moments.
        """
        found: dict[Tensor, dict[str, Tensor]] = {}
        for kind, pairs in self._candidates().items():
            for parameter, tensor in pairs if kind.split()[1] == _IN_ATTRIBUTE else ():
                found.setdefault(parameter, {})[kind] = tensor
        return found

    def _points(self) -> Pairs:
        found = self._candidates() if self.kinds else {}
        return [pair for kind, pairs in found.items() if kind in self.kinds for pair in pairs]

    def _candidates(self) -> dict[str, Pairs]:
        """Return the tensors that have the size of their parameter, by kind; each memory once."""
        if not self.is_watched:
            return {}
        groups = [group for layer in self._layers for group in layer.param_groups]
        parameters = [parameter for group in groups for parameter in group["params"]]
        others = filter(is_ordinary, (*parameters, *self.moved_by_others()))
        seen = set(map(_memory, others))
        found: dict[str, Pairs] = {}
        for place, value, scope in self._places():
            for kind, parameter, tensor in _owned(place, value, scope):
                size = _local(tensor).numel()  # 0 on a process of a site that has no row of it
                fits = tensor.numel() == parameter.numel() and size == _local(parameter).numel()
                if fits and (not size or _memory(tensor) not in seen):
                    seen.add(_memory(tensor))
                    found.setdefault(kind, []).append((parameter, tensor))
        return found

    def _places(self) -> Iterator[tuple[str, Any, list[Tensor]]]:
        """Yield name and value of all that the layers hold, and the parameters it may be about."""
        for number, layer in enumerate(self._layers):
            own = [parameter for group in layer.param_groups for parameter in group["params"]]
            yield f"{number} state", getattr(layer, "state", None), own
            for group in layer.param_groups:
                for key, value in group.items():
                    if key != "params":
                        yield f"{number} group {key}", value, group["params"]
            for key, value in vars(layer).items():
                if key not in ("state", "param_groups"):
                    yield f"{number} {_IN_ATTRIBUTE} {key}", value, own


def _owned(place: str, value: Any, scope: list[Tensor]) -> Iterator[tuple[str, Tensor, Tensor]]:
    """Yield kind, parameter and tensor for the floating-point tensors in a value.

    A tensor belongs to the parameter that it is kept under, or else to the one at its position.
    """
    if not isinstance(value, Mapping | list | tuple):
        return
    loose: dict[str, list[Tensor]] = {}
    by_id = {id(parameter): parameter for parameter in scope}
    for key, part in value.items() if isinstance(value, Mapping) else enumerate(value):
        parameter = by_id.get(key if isinstance(key, int) else id(key))
        if parameter is not None:
            yield from ((kind, parameter, tensor) for kind, tensor in _tensors(place, part))
        else:
            for kind, tensor in _tensors(place, part):
                loose.setdefault(kind, []).append(tensor)
    for kind, tensors in loose.items():
        for parameters in (scope, [each for each in scope if each.requires_grad]):
            if [each.numel() for each in parameters] == [each.numel() for each in tensors]:
                yield from ((kind, *pair) for pair in zip(parameters, tensors, strict=True))
                break


def _tensors(kind: str, value: Any, depth: int = _DEPTH) -> Iterator[tuple[str, Tensor]]:
    if isinstance(value, Tensor):
        if is_ordinary(value) and value.is_floating_point():
            yield kind, value
    elif isinstance(value, Mapping) and depth:
        for key, part in value.items():
            yield from _tensors(f"{kind} {key}" if isinstance(key, str) else kind, part, depth - 1)
    elif isinstance(value, list | tuple | deque) and depth:
        for part in value:
            yield from _tensors(kind, part, depth - 1)


def _are_near(pairs: Pairs) -> bool:
    """Return whether most of these tensors lie near their parameters.

    Tensors of equal values say little: zeros may be the start of anything, and ones are near the
    weights of any normalisation. They count only if there are no others. The near ones must also
    have most of the weights' length, since a layer that began at zero is near its first updates.
    """
    pairs = [pair for pair in pairs if _local(pair[0]).numel()]
    if not pairs:
        return False
    rows = []
    for pair in pairs if len(pairs) <= 2 * COMPARED else pairs[:COMPARED] + pairs[-COMPARED:]:
        weights, own = (sample_of(tensor).to(pairs[0][0].device) for tensor in pair)
        rows.append(torch.stack([(own - weights).norm(), weights.norm(), own.min(), own.max()]))
    varied, constant = [], []
    balance = 0.0  # the length of the weights that have a near tensor, less that of the others
    for distance, length, least, most in torch.stack(rows).tolist():
        is_near = distance < NEAR * length
        balance += length if is_near else -length
        if least != most:
            varied.append(is_near)
        elif most != 0:
            constant.append(is_near)
    if balance <= 0:
        return False
    return 2 * sum(varied) >= len(varied) if varied else bool(constant) and all(constant)


def sample_of(tensor: Tensor) -> Tensor:
    """Return some values of this process's part of a tensor, in fp32."""
    values = _local(tensor).reshape(-1)
    return values[:: 1 + values.numel() // SAMPLED].real.float()


def is_ordinary(value: object) -> TypeGuard[Tensor]:
    """Return whether a value is a dense tensor that its elements describe completely.

    PyTorch asks subclasses that consist of several tensors, such as quantised moments with their
    scales, for `__tensor_flatten__`.
    """
    local = value.to_local() if hasattr(value, "to_local") else value
    if not isinstance(local, Tensor) or hasattr(local, "__tensor_flatten__"):
        return False
    return local.layout is torch.strided and not local.is_quantized


def _local(tensor: Tensor) -> Tensor:
    local: Tensor = tensor.to_local() if hasattr(tensor, "to_local") else tensor
    return local.data


def _memory(tensor: Tensor) -> tuple[torch.device, int]:
    local = _local(tensor)
    return local.device, local.data_ptr()
