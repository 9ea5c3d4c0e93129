"""The start of a run, at which all workers take the first one's parameters and buffers.

A seed is not enough: programs may set none, and other versions of a library draw other weights
from it.

1. The first worker sends a description of its model, and a digest of each tensor.
2. Each other worker answers with what it lacks.
3. It fetches these parameters (`gossamer.comm.differing`), and says when it has them.
4. The first worker sends the buffers and small frozen parameters that differ.
"""

from __future__ import annotations

import json
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, TypeVar

import safetensors.torch
import torch
from pydantic import BaseModel, NonNegativeInt
from torch import Tensor

from gossamer.comm.checks import check_alike
from gossamer.comm.context import Context
from gossamer.comm.delivery import recv_until_delivered, send_until_delivered
from gossamer.comm.differing import (
    PIECE_VALUES,
    SEED_REMEDY,
    WantedPiece,
    differing,
    digest_of,
    digests_of,
    fetch_pieces,
    tensor_pieces,
)
from gossamer.comm.fetch import Fetcher, serve
from gossamer.comm.state import kept_from
from gossamer.comm.syncers.letters import NOTHING
from gossamer.comm.tags import Tag
from gossamer.comm.tasks import in_background
from gossamer.comm.traffic import CONTROL
from gossamer.comm.transfers import announced
from gossamer.errors import ConfigError, OutOfSync, PayloadCorrupt, PeerLost, TimedOut
from gossamer.printing import printable
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.identity.description import check_model
from gossamer.runtime.identity.small_frozen import likely_to_differ, small_differences
from gossamer.sharding import gathered
from gossamer.training.replica import Replica

KeepFrozen = Callable[[Sequence[str]], Awaitable[None]]
"""Adds the frozen parameters of these names to `Replica.kept`, now and from now on."""

_OFFER = Tag("start", 0)
_WANTS = _OFFER._replace(phase=1)
_FETCHED = _OFFER._replace(phase=2)
_BUFFERS = _OFFER._replace(phase=3)
_FROZEN = _OFFER._replace(phase=4)
_FETCH_DEADLINES = 3  # a lost answer is asked for again after each


class _Offer(BaseModel):
    """A worker's model, with the digests of its `tensor_pieces` and `_buffer_pieces`."""

    model: Any
    values: str  # the lengths and types of its vectors
    parameters: list[str]
    buffers: list[str]


class _Wants(BaseModel):
    """The missing parts at a worker: the parameters' size, buffer pieces and frozen tensors."""

    parameter_bytes: NonNegativeInt = 0
    buffers: list[int] = []
    frozen: list[str] = []


_Document = TypeVar("_Document", _Offer, _Wants)


async def share_start(
    ctx: WorkerContext, workers: Sequence[int], keep_frozen: KeepFrozen | None = None
) -> None:
    """Give all `workers` of the first round the first one's parameters and buffers.

    With `keep_frozen` they also get its small frozen parameters; see `identity.small_frozen`. Both
    sides then keep those that differed, for checkpoints and joiners.

    Raises `OutOfSync` where nothing comes, and `ConfigError` where the models differ.
    """
    replica = ctx.replica
    first, *others = workers
    if ctx.worker != first:
        await _take_start(ctx, first, takes_frozen=keep_frozen is not None)
    elif others:
        await _give_start(ctx, others, keep_frozen)
    elif keep_frozen is not None:
        await keep_frozen(likely_to_differ(replica.model, replica.layout.numel))


def _offer_of(replica: Replica) -> _Offer:
    vectors = replica.parameters, replica.buffers, replica.counters
    sizes = [f"{vector.numel()} values of {vector.dtype}" for vector in vectors if vector.numel()]
    return _Offer(
        model=replica.model,
        values=" and ".join(sizes),
        parameters=digests_of(replica.parameters, tensor_pieces(replica.layout)),
        buffers=[digest_of(piece) for piece in _buffer_pieces(replica)],
    )


def _buffer_pieces(replica: Replica) -> list[Tensor]:
    return [
        vector[start : start + PIECE_VALUES]
        for vector in (replica.buffers, replica.counters)
        for start in range(0, vector.numel(), PIECE_VALUES)
    ]


async def _send(ctx: Context, peer: int, tag: Tag, document: _Offer | _Wants) -> bool:
    text = json.dumps(dict(document))
    payload = torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8)
    return await send_until_delivered(ctx, peer, tag, payload, CONTROL)


def _parsed(payload: Tensor, expected: type[_Document], sender: int) -> _Document:
    try:
        return expected.model_validate(json.loads(bytes(payload.tolist())))
    except (TypeError, ValueError):
        raise PayloadCorrupt(f"worker {sender} has not described its initial weights") from None


# --------------------------------------------------------------------------------- the first worker


async def _give_start(
    ctx: WorkerContext, peers: Sequence[int], keep_frozen: KeepFrozen | None
) -> None:
    """Serve the peers until they have all that they lack, as training would change it."""
    replica = ctx.replica
    offer = await ctx.compute(_offer_of, replica)
    pieces = [[span] for span in tensor_pieces(replica.layout)]
    with in_background(serve(ctx.outside_method(), lambda: replica.parameters, pieces)):
        async with ctx.task_group() as tasks:
            asked = {peer: tasks.start(_wants_of(ctx, peer, offer)) for peer in peers}
        num_bytes = sum(wants.result().parameter_bytes for wants in asked.values())
        purpose = "sending the run's first weights"
        with announced(ctx, purpose, num_bytes, remedy=SEED_REMEDY) as transfer:
            async with ctx.task_group() as tasks:
                for peer, wants in asked.items():
                    tasks.start(_supply(ctx, peer, wants.result(), keep_frozen))
            transfer.advance(num_bytes)


async def _wants_of(ctx: Context, peer: int, offer: _Offer) -> _Wants:
    """Return what a peer lacks; nothing if it is gone."""
    if await _send(ctx, peer, _OFFER, offer):
        answer = await recv_until_delivered(ctx, peer, _WANTS)
        if answer is not None:
            return _parsed(answer, _Wants, peer)
    return _Wants()


async def _supply(ctx: Context, peer: int, wants: _Wants, keep_frozen: KeepFrozen | None) -> None:
    if wants.parameter_bytes:
        # No time limit: a peer whose fetch fails leaves the run, which ends this wait.
        receipt = await recv_until_delivered(ctx, peer, _FETCHED, timeout=math.inf)
        if receipt is None:
            return
    for part, piece in enumerate(_buffer_pieces(ctx.replica)):
        if part not in wants.buffers:
            continue
        if not await send_until_delivered(ctx, peer, _BUFFERS._replace(part=part), piece):
            return
    if wants.frozen and keep_frozen is not None:
        await keep_frozen(wants.frozen)
        payload = await ctx.compute(_kept_as_bytes, ctx.replica, wants.frozen)
        await send_until_delivered(ctx, peer, _FROZEN, payload)


def _kept_as_bytes(replica: Replica, names: Sequence[str]) -> Tensor:
    """Return some of a replica's kept tensors as a payload, in the safetensors format."""
    chosen = {
        name: gathered(tensor).to("cpu", copy=True).contiguous()
        for name, tensor in replica.kept.items()
        if name in names
    }
    return torch.frombuffer(bytearray(safetensors.torch.save(chosen)), dtype=torch.uint8)


# -------------------------------------------------------------------------------- the other workers


async def _take_start(ctx: WorkerContext, first: int, *, takes_frozen: bool) -> None:
    """Compare this worker's initial values with the first worker's, and take those that differ."""
    replica = ctx.replica
    own = await ctx.compute(_offer_of, replica)
    offer = _parsed(await _receive(ctx, first, _OFFER), _Offer, first)
    wants = _Wants()
    try:
        frozen = []
        if takes_frozen:
            frozen = small_differences(offer.model, replica.model, replica.layout.numel)
        check_model(offer.model, replica.model, f"worker {first}", frozen)
        _check_values(offer, own, first)
        pieces = differing(tensor_pieces(replica.layout), own.parameters, offer.parameters)
        buffers = enumerate(zip(own.buffers, offer.buffers, strict=False))
        wants = _Wants(
            parameter_bytes=sum(piece.numel for piece in pieces) * replica.parameters.itemsize,
            buffers=[part for part, (here, there) in buffers if here != there],
            frozen=frozen,
        )
    finally:  # the first worker does not wait for one that is refused
        await _send(ctx, first, _WANTS, wants)
    if pieces:
        await _take_parameters(ctx, first, pieces)
    for part in wants.buffers:
        await _take_buffers(ctx, first, part)
    if frozen:
        await _take_frozen(ctx, first, frozen)


def _check_values(offer: _Offer, own: _Offer, first: int) -> None:
    if offer.values != own.values:
        raise ConfigError(
            f"worker {first} has a model with {printable(offer.values):.200} where this one has "
            f"{own.values}; all workers must build the same model"
        )


async def _take_parameters(ctx: WorkerContext, first: int, pieces: Sequence[WantedPiece]) -> None:
    fetcher = Fetcher(ctx, ctx.connected, _FETCH_DEADLINES * ctx.deadline)
    try:
        await fetch_pieces(fetcher, first, ctx.replica.parameters, pieces)
    except (PeerLost, TimedOut):
        raise _no_start(first) from None
    await send_until_delivered(ctx, first, _FETCHED, NOTHING, CONTROL)


async def _take_buffers(ctx: Context, first: int, part: int) -> None:
    piece = _buffer_pieces(ctx.replica)[part]
    received = await _receive(ctx, first, _BUFFERS._replace(part=part))
    check_alike(received, piece)
    await ctx.compute(piece.copy_, received)


async def _take_frozen(ctx: Context, first: int, names: Sequence[str]) -> None:
    """Receive the first worker's frozen parameters of these names into `Replica.kept`."""
    replica = ctx.replica
    received = await _receive(ctx, first, _FROZEN)

    def take() -> None:
        try:
            sent = safetensors.torch.load(gathered(received).cpu().numpy().tobytes())
        except safetensors.SafetensorError as error:
            raise PayloadCorrupt(f"worker {first} has sent no frozen weights: {error}") from None
        if missing := [name for name in names if name not in sent]:
            raise ConfigError(
                f"worker {first} has another model: it cannot send its frozen {missing[0]!r}, "
                f"which differs; set the same seed at all sites before building the model"
            )
        replica.kept = kept_from({f"kept.{name}": sent[name] for name in names}, replica)

    await ctx.compute(take)


async def _receive(ctx: Context, first: int, tag: Tag) -> Tensor:
    received = await recv_until_delivered(ctx, first, tag)
    if received is None:
        raise _no_start(first)
    return received


def _no_start(first: int) -> OutOfSync:
    return OutOfSync(f"the initial weights did not come from worker {first}")
