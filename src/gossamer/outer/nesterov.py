"""Outer Nesterov momentum, in the form of PyTorch's `SGD(nesterov=True, dampening=0)`.

In the *delayed* form outer gradients count at once, and their momentum once in n of them. Source:
B. Liu et al., "Asynchronous Local-SGD Training for Language Modeling", 2024, arXiv:2401.09135, with
its c = 0 (known from summaries).
"""

from collections.abc import Sequence

import torch
from torch import Tensor

from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.profiling import profiled
from gossamer.core.tensors.values import as_one_call
from gossamer.outer.fused import fused_add_
from gossamer.training.layout import blocks_of, pieces_in
from gossamer.training.sharding import elementwise


@profiled("outer_step")
@as_one_call
def nesterov_step_(
    point: Tensor,
    velocity: Tensor,
    delta: Tensor,
    *,
    learning_rate: float,
    momentum: float,
    copy_to: Tensor | None = None,
    frozen: Sequence[slice] = (),
    portable: bool = False,
) -> None:
    """Do one outer step in place: `v <- mu v + Delta; z <- z - lr (Delta + mu v)`.

    Args:
        point: z, [P], the point the step is taken from; overwritten with the result.
        velocity: v, [P], zero before the first step; overwritten.
        delta: Delta, [P], outer gradient, start minus end, so that it is subtracted; kept.
        learning_rate: lr, outer learning rate. The effective rate is lr / (1 - mu).
        momentum: mu in [0, 1).
        copy_to: [P], receives the new z too, while it is in the cache.
        frozen: slices that this worker does not train now. Those that no worker has changed lose
            their velocity, and stay where they are.
        portable: give the same bits on every CPU, for copies that are compared by checksums.
    """
    if point.is_meta:  # nothing to compute, and torch works out shapes at length
        return
    for piece in frozen:
        _stop_if_unchanged(velocity, delta, piece)
    copies = () if copy_to is None else (copy_to,)
    _step_((point, velocity, delta, *copies), learning_rate, momentum, portable=portable)


@profiled("outer_step")
def nesterov_step_towards_(
    point: Tensor,
    velocity: Tensor,
    end: Tensor,
    *,
    learning_rate: float,
    momentum: float,
    frozen: Sequence[slice] = (),
) -> None:
    """Do `nesterov_step_` with Delta = `point - end` and `copy_to=end`, in one pass."""
    if point.is_meta:
        return
    for piece in frozen:
        if torch.equal(point[piece], end[piece]):
            velocity[piece].zero_()
    _step_((point, velocity, end, end), learning_rate, momentum, portable=False, subtracts=True)


@elementwise()
def _step_(
    vectors: Sequence[Tensor],
    learning_rate: float,
    momentum: float,
    *,
    portable: bool,
    subtracts: bool = False,
) -> None:
    add_ = fused_add_ if portable else _add_
    for z, v, d, *others in blocks_of(*vectors):
        if subtracts:
            torch.sub(z, d, out=d)
        add_(z, d, -learning_rate)
        if momentum:
            add_(z, v.mul_(momentum).add_(d), -learning_rate * momentum)
        else:  # v = Delta, with the same signs of zeros
            torch.add(d, v, alpha=0, out=v)
        for other in others:
            other.copy_(z)


def _add_(values: Tensor, other: Tensor, alpha: float) -> None:
    values.add_(other, alpha=alpha)


@profiled("outer_step")
@as_one_call
def nesterov_step_on_(
    point: Tensor,
    velocity: Tensor,
    slices: Sequence[slice],
    delta: Tensor,
    *,
    learning_rate: float,
    momentum: float,
    frozen: Sequence[slice] = (),
    portable: bool = False,
) -> None:
    """Do `nesterov_step_` on `slices` of z and v only; `delta` is as `gather` gives it."""
    if point.is_meta:
        return
    for piece, part in pieces_in(slices, delta):
        own = velocity[piece]
        for each in frozen:
            start, stop = max(each.start, piece.start), min(each.stop, piece.stop)
            if start < stop:
                _stop_if_unchanged(own, part, slice(start - piece.start, stop - piece.start))
        _step_((point[piece], own, part), learning_rate, momentum, portable=portable)
        beat()


def _stop_if_unchanged(velocity: Tensor, delta: Tensor, piece: slice) -> None:
    if float(torch.linalg.vector_norm(delta[piece])) == 0:
        velocity[piece].zero_()


@profiled("outer_step")
def delayed_nesterov_step_(
    point: Tensor,
    velocity: Tensor,
    pending: Tensor,
    delta: Tensor,
    *,
    learning_rate: float,
    momentum: float,
    delay: int,
    arrival: int,
) -> None:
    """`z <- z - lr Delta / n; A <- A + Delta`, and on every n-th arrival the momentum, in place:

        v <- mu v + A / n;  z <- z - lr mu v;  A <- 0

    So n arrivals are one Nesterov step on their mean; with n = 1 each is, bit for bit.

    Args:
        point: z, [P]; overwritten.
        velocity: v, [P], zero before the first arrival; overwritten.
        pending: A, [P], zero before the first arrival; overwritten.
        delta: Delta, [P], outer gradient, start minus end, so that it is subtracted; kept.
        learning_rate: lr.
        momentum: mu in [0, 1).
        delay: n, at least 1.
        arrival: which one this is, counted from 1.
    """
    if point.is_meta:  # nothing to compute, and torch works out shapes at length
        return
    point.add_(delta, alpha=-learning_rate / delay)
    pending.add_(delta)
    if arrival % delay == 0:
        velocity.mul_(momentum).add_(pending, alpha=1 / delay)
        point.add_(velocity, alpha=-learning_rate * momentum)
        pending.zero_()
