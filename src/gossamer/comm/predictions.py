"""The JS distance of a group's predictions, measured between the workers themselves.

A worker sends each peer at most 32 KiB, whatever the size of the probe batch and the vocabulary.
At most `POSITIONS_MAX` positions are compared. Their predictions are sent whole if they fit, and
else as a sample of classes, which the peer answers with one number for each position.
"""

import math
from collections.abc import Sequence

import torch
from torch import Tensor

from gossamer.comm.checks import check_alike
from gossamer.comm.collectives import average_survivors
from gossamer.comm.context import Context, Round
from gossamer.comm.divergence import (
    SAMPLE_WIDTH,
    distance_of_halves,
    half_divergences,
    js_distance,
    sample_classes,
)
from gossamer.comm.shown import non_finite
from gossamer.comm.traffic import CONTROL, Tag
from gossamer.errors import CommError, PayloadCorrupt
from gossamer.training.devices import to_device, to_host
from gossamer.training.forward_passes import POSITIONS_MAX

_KIND = "predictions"


async def group_js_distance(ctx: Context, round_: Round, group: Sequence[int]) -> float:
    """Return the mean pairwise JS distance of the group's predictions on the probe batch.

    The workers average what each has found, so that all decide alike even if some messages were
    lost. The messages are charged to the ledger, and the forward pass to the worker's time.

    Returns:
        The distance in [0, 1]; 0 in a group of one. If that of any pair is unknown: infinity,
        which is above every threshold.
    """
    if len(group) < 2:
        return 0.0
    mine = await ctx.predict(POSITIONS_MAX)
    if bool(torch.isnan(mine).any()):  # infinitely unlikely classes are fine, NaN is divergence
        raise non_finite(ctx, "prediction")
    peers = [worker for worker in group if worker != ctx.worker]
    is_sampled = mine.numel() > POSITIONS_MAX * SAMPLE_WIDTH
    compare = _sampled_distances if is_sampled else _exact_distances
    distances = await compare(ctx, round_.tag(_KIND), mine, peers)
    own = sum(distances) / max(len(distances), 1)
    if len(distances) < len(peers):
        own = 2.0 * len(group)  # "unknown": lifts the mean above 1, as averages refuse infinity
    agreed = torch.tensor([own], dtype=torch.float64, device=mine.device)
    heard = await average_survivors(ctx, round_, "trigger", agreed, group=group, traffic=CONTROL)
    distance = float(agreed.item())
    return math.inf if distance > 1 or len(heard) < len(group) else distance


async def _exact_distances(ctx: Context, tag: Tag, mine: Tensor, peers: list[int]) -> list[float]:
    """Exchange whole predictions, and return the distances to the peers that have answered."""
    for peer in peers:
        ctx.send(peer, tag, mine, CONTROL)
    distances = []
    for peer in peers:
        try:
            theirs = await _receive(ctx, peer, tag, like=mine)
            ordered = [mine, theirs] if ctx.worker < peer else [theirs, mine]
            distances.append(_checked(js_distance(ordered)))
        except CommError as error:
            _warn_of_unknown(ctx, peer, error)
    return distances


async def _sampled_distances(ctx: Context, tag: Tag, mine: Tensor, peers: list[int]) -> list[float]:
    """Exchange samples and then halves of the divergence; return the distances that are known."""
    device, answer_tag = mine.device, tag._replace(phase=1)
    mine = await ctx.compute(to_host, mine)
    sample = to_device(await ctx.compute(sample_classes, mine, ctx.rng(_KIND)), device)
    for peer in peers:
        ctx.send(peer, tag, sample, CONTROL)
    halves = {}
    for peer in peers:
        try:
            theirs = await _receive(ctx, peer, tag, like=sample)
            answer = halves[peer] = half_divergences(to_host(theirs), mine)
        except CommError as error:
            _warn_of_unknown(ctx, peer, error)
            answer = mine.new_full((len(mine),), math.nan)  # so that the peer does not wait
        ctx.send(peer, answer_tag, to_device(answer, device), CONTROL)
    distances = []
    for peer, half in halves.items():
        try:
            other = await _receive(ctx, peer, answer_tag, like=half)
            distances.append(_checked(distance_of_halves(half, to_host(other))))
        except CommError as error:
            _warn_of_unknown(ctx, peer, error)
    return distances


async def _receive(ctx: Context, peer: int, tag: Tag, *, like: Tensor) -> Tensor:
    payload = await ctx.recv(peer, tag)
    check_alike(payload, like)
    return payload


def _checked(distance: float) -> float:
    """Return a distance. Raises `PayloadCorrupt` for NaN."""
    if math.isnan(distance):
        raise PayloadCorrupt("their predictions could not be compared")
    return distance


def _warn_of_unknown(ctx: Context, peer: int, error: CommError) -> None:
    ctx.warn_once(
        _KIND,
        f"the JS distance of workers {ctx.worker} and {peer} is unknown, so they mix: {error}. "
        f"All workers need the same probe batch; further such rounds are not reported",
    )
