"""The start of a run, at which all workers take the first one's parameters and buffers.

A seed is not enough: programs may set none, and other versions of a library draw other weights
from it.

1. The first worker sends a description of its model, and a digest of each tensor.
2. Each other worker answers with what it lacks, and the digests of its own blocks of that.
3. The first worker names the blocks that differ (`gossamer.runtime.transfer.fetch`).
4. The other fetches those, and says when it has them.
5. The first worker sends the small frozen parameters that differ.
"""

import json
import math
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple

import safetensors.torch
import torch
from pydantic import BaseModel, NonNegativeInt
from torch import Tensor

from gossamer.comm.context import Context
from gossamer.comm.delivery import recv_until_delivered, send_until_delivered
from gossamer.comm.state import kept_from
from gossamer.comm.tasks import in_background
from gossamer.comm.traffic import CONTROL, Tag
from gossamer.comm.transfers import announced
from gossamer.decoupled.letters import NOTHING
from gossamer.errors import ConfigError, OutOfSync, PayloadCorrupt, PeerLost, TimedOut
from gossamer.printing import printable
from gossamer.runtime.context import WorkerContext
from gossamer.runtime.identity.description import check_model, likely_to_differ, small_differences
from gossamer.runtime.transfer.fetch import (
    PIECE_VALUES,
    Fetcher,
    WantedPiece,
    blocks_in,
    chosen_blocks,
    differing,
    digest_of,
    digests_of,
    fetch_pieces,
    serve,
    tensor_pieces,
)
from gossamer.training.layout import gather, length_of
from gossamer.training.replica import Replica
from gossamer.training.sharding import gathered

KeepFrozen = Callable[[Sequence[str]], Awaitable[None]]
"""Adds the frozen parameters of these names to `Replica.kept`, now and from now on."""

_OFFER = Tag("start", 0)
_WANTS = _OFFER._replace(phase=1)
_FETCHED = _OFFER._replace(phase=2)
_FROZEN = _OFFER._replace(phase=3)
_BLOCKS = _OFFER._replace(phase=4)
_FETCH_DEADLINES = 3  # a lost answer is asked for again after each
_SEED_REMEDY = (
    "the sites have built different weights; to avoid this wait, set the same seed at all of them "
    "before building the model, as with torch.manual_seed(0)"
)


class _Piece(NamedTuple):
    """A span of a replica's parameters, buffers or counters."""

    vector: Tensor
    span: slice


class _Offer(BaseModel):
    """A worker's model, with the digests of its pieces."""

    model: Any
    values: str  # the lengths and types of its vectors
    digests: list[str]


class _Wants(BaseModel):
    """A worker's pieces that differ, with the digests of their blocks; and such frozen tensors."""

    pieces: dict[NonNegativeInt, list[str]] = {}
    frozen: list[str] = []


class _Blocks(BaseModel):
    """The blocks that differ in each of those pieces; `first_part` numbers the worker's fetches."""

    pieces: dict[NonNegativeInt, list[int]]
    first_part: NonNegativeInt


async def share_start(
    ctx: WorkerContext, workers: Sequence[int], keep_frozen: KeepFrozen | None = None
) -> None:
    """Give all `workers` of the first round the first one's parameters and buffers.

    With `keep_frozen` they also get its small frozen parameters; see `small_differences`. Both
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
    digests = [digest_of(vector[span]) for vector, span in _pieces_of(replica)]
    return _Offer(model=replica.model, values=" and ".join(sizes), digests=digests)


def _pieces_of(replica: Replica) -> list[_Piece]:
    pieces = [_Piece(replica.parameters, span) for span in tensor_pieces(replica.layout)]
    for vector in (replica.buffers, replica.counters):
        for start in range(0, vector.numel(), PIECE_VALUES):
            pieces.append(_Piece(vector, slice(start, min(start + PIECE_VALUES, vector.numel()))))
    return pieces


def _block_digests(replica: Replica, indices: Iterable[int]) -> dict[int, list[str]]:
    """Return the digests of the blocks in the pieces of these indices, as far as they exist."""
    wanted = set(indices)
    return {
        index: digests_of(vector, blocks_in(span))
        for index, (vector, span) in enumerate(_pieces_of(replica))
        if index in wanted
    }


async def _send(ctx: Context, peer: int, tag: Tag, document: BaseModel) -> bool:
    text = json.dumps(dict(document))
    payload = torch.frombuffer(bytearray(text.encode()), dtype=torch.uint8)
    return await send_until_delivered(ctx, peer, tag, payload, CONTROL)


def _parsed[Document: (_Offer, _Wants, _Blocks)](
    payload: Tensor, expected: type[Document], sender: int
) -> Document:
    try:
        return expected.model_validate(json.loads(bytes(payload.tolist())))
    except TypeError, ValueError:
        raise PayloadCorrupt(f"worker {sender} has not described its initial weights") from None


# --------------------------------------------------------------------------------- the first worker


async def _give_start(
    ctx: WorkerContext, peers: Sequence[int], keep_frozen: KeepFrozen | None
) -> None:
    """Serve the peers until they have all that they lack, as training would change it."""
    replica = ctx.replica
    offer = await ctx.compute(_offer_of, replica)
    async with ctx.task_group() as tasks:
        asked = {peer: tasks.start(_wants_of(ctx, peer, offer)) for peer in peers}
    wants = {peer: task.result() for peer, task in asked.items()}
    blocks = await ctx.compute(_differing_blocks, replica, wants)
    pieces = _pieces_of(replica)
    served = [
        (pieces[index].vector, chosen_blocks(pieces[index].span, indices))
        for of_peer in blocks.values()
        for index, indices in of_peer.pieces.items()
    ]
    num_bytes = sum(length_of(slices) * vector.dtype.itemsize for vector, slices in served)
    purpose = "sending the run's first weights"
    with (
        in_background(serve(ctx.outside_method(), [partial(gather, *part) for part in served])),
        announced(ctx, purpose, num_bytes, remedy=_SEED_REMEDY) as transfer,
    ):
        async with ctx.task_group() as tasks:
            for peer in peers:
                tasks.start(_supply(ctx, peer, blocks[peer], wants[peer].frozen, keep_frozen))
        transfer.advance(num_bytes)


def _differing_blocks(replica: Replica, wants: Mapping[int, _Wants]) -> dict[int, _Blocks]:
    """Compare the peers' blocks with this worker's. Each peer's pieces get parts of their own."""
    own = _block_digests(replica, (index for wanted in wants.values() for index in wanted.pieces))
    blocks = {}
    first_part = 0
    for peer, wanted in wants.items():
        compared = {i: differing(own.get(i, []), theirs) for i, theirs in wanted.pieces.items()}
        blocks[peer] = _Blocks(pieces=compared, first_part=first_part)
        first_part += len(wanted.pieces)
    return blocks


async def _wants_of(ctx: Context, peer: int, offer: _Offer) -> _Wants:
    """Return what a peer lacks; nothing if it is gone."""
    if await _send(ctx, peer, _OFFER, offer):
        answer = await recv_until_delivered(ctx, peer, _WANTS)
        if answer is not None:
            return _parsed(answer, _Wants, peer)
    return _Wants()


async def _supply(
    ctx: Context, peer: int, blocks: _Blocks, frozen: list[str], keep_frozen: KeepFrozen | None
) -> None:
    if blocks.pieces:
        if not await _send(ctx, peer, _BLOCKS, blocks):
            return
        # No time limit: a peer whose fetch fails leaves the run, which ends this wait.
        if await recv_until_delivered(ctx, peer, _FETCHED, timeout=math.inf) is None:
            return
    if frozen and keep_frozen is not None:
        await keep_frozen(frozen)
        payload = await ctx.compute(_kept_as_bytes, ctx.replica, frozen)
        await send_until_delivered(ctx, peer, _FROZEN, payload)


def _kept_as_bytes(replica: Replica, names: Sequence[str]) -> Tensor:
    """Return some of a replica's kept tensors as a payload, in the safetensors format."""
    wanted = set(names)
    chosen = {
        name: gathered(tensor).to("cpu", copy=True).contiguous()
        for name, tensor in replica.kept.items()
        if name in wanted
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
        pieces = await ctx.compute(_block_digests, replica, differing(own.digests, offer.digests))
        wants = _Wants(pieces=pieces, frozen=frozen)
    finally:  # the first worker does not wait for one that is refused
        await _send(ctx, first, _WANTS, wants)
    if wants.pieces:
        # No time limit: the first worker awaits all peers' answers, and then compares their blocks.
        blocks = _parsed(await _receive(ctx, first, _BLOCKS, math.inf), _Blocks, first)
        await _take_pieces(ctx, first, _wanted_pieces(replica, offer, wants, blocks))
    if frozen:
        await _take_frozen(ctx, first, frozen)


def _wanted_pieces(
    replica: Replica, offer: _Offer, wants: _Wants, blocks: _Blocks
) -> list[WantedPiece]:
    pieces = _pieces_of(replica)
    wanted = []
    for part, index in enumerate(wants.pieces, blocks.first_part):
        vector, span = pieces[index]
        chosen = chosen_blocks(span, blocks.pieces.get(index, []))
        wanted.append(WantedPiece(part, vector, chosen, check=(span, offer.digests[index])))
    return wanted


def _check_values(offer: _Offer, own: _Offer, first: int) -> None:
    if offer.values != own.values:
        raise ConfigError(
            f"worker {first} has a model with {printable(offer.values):.200} where this one has "
            f"{own.values}; all workers must build the same model"
        )


async def _take_pieces(ctx: WorkerContext, first: int, pieces: Sequence[WantedPiece]) -> None:
    fetcher = Fetcher(ctx, ctx.connected, _FETCH_DEADLINES * ctx.deadline)
    purpose = "fetching the run's first weights"
    try:
        await fetch_pieces(ctx, partial(fetcher.fetch, first), pieces, purpose, _SEED_REMEDY)
    except PeerLost, TimedOut:
        raise _no_start(first) from None
    await send_until_delivered(ctx, first, _FETCHED, NOTHING, CONTROL)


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


async def _receive(ctx: Context, first: int, tag: Tag, timeout_s: float | None = None) -> Tensor:
    received = await recv_until_delivered(ctx, first, tag, timeout=timeout_s)
    if received is None:
        raise _no_start(first)
    return received


def _no_start(first: int) -> OutOfSync:
    return OutOfSync(f"the initial weights did not come from worker {first}")
