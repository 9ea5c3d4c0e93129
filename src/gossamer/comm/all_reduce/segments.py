"""The pipeline of an average: its segments, their contributions in flight, and chunk means.

A segment is split into one chunk for each worker, its owner, who averages it.

Two workers need only *one phase*: each sends its whole segments, which are as many bytes, and both
compute the mean. That gives the owners' bits on any two devices, as halving is exact. A codec,
weights or clipping would not, so these keep the owners.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace

from torch import Tensor

from gossamer.comm.all_reduce.agreement import digest_of
from gossamer.comm.checks import Digest, clipped, has_equals
from gossamer.comm.coding import AS_IS, Averaged, EncodedVector
from gossamer.comm.context import Context, Transfer
from gossamer.comm.mixing.data_weights import shares_among
from gossamer.comm.shown import encoding_errors
from gossamer.comm.traffic import PAYLOAD, Tag, Traffic
from gossamer.errors import CommError

SEGMENTS_MAX = 8  # a link that fails is noticed after the first, and the rest does without it
SEGMENT_MESSAGES_MAX = 64  # segments times workers: each worker sends so many pieces, twice
SEGMENT_VALUES_MIN = 1024  # no segment is shorter
SEGMENT_VALUES_MAX = 1 << 22  # rather more segments than longer ones, as several lie in memory
PLAIN_VALUES_MAX = 1 << 23  # without a codec, where a message costs as much as its arithmetic
PAIR_VALUES_MIN = 1 << 20  # of a segment in one phase: shorter ones only add messages and waits
EQUAL_WORK = "equal_outer_gradients"  # recorded where two workers have trained on the same batches
_OUTER_GRADIENTS = ("outer", "mix2")  # kinds of what a round's training has changed
TALLY = "tally"  # the kind of an average that counts workers, and so has no data weights
TABLE = "final_table"  # likewise, of the small tables by which workers agree on the final model
_AHEAD = 2  # segments whose contributions leave before the present one's are there, at least


def num_segments(numel: int, num_workers: int, *, is_plain: bool = False) -> int:
    """Return the number of segments for an average of `numel` values over `num_workers`.

    Args:
        is_plain: nothing is encoded or clipped, so the mean's bits do not depend on that number.
    """
    wanted = max(SEGMENTS_MAX, numel // (PLAIN_VALUES_MAX if is_plain else SEGMENT_VALUES_MAX))
    return max(1, min(wanted, SEGMENT_MESSAGES_MAX // num_workers, numel // SEGMENT_VALUES_MIN))


def num_pair_segments(numel: int) -> int:
    """Return the number of segments for an average in one phase, whose bits do not depend on it."""
    wanted = max(SEGMENTS_MAX, -(-numel // PLAIN_VALUES_MAX))
    return max(1, min(wanted, SEGMENT_MESSAGES_MAX // 2, numel // PAIR_VALUES_MIN))


def _weights_in(
    ctx: Context, tag: Tag, traffic: Traffic, workers: Sequence[int]
) -> Sequence[float]:
    """Return how much each worker counts in an average.

    Payloads and buffers count by the shares of the workers' own data. Without such shares, payloads
    count by the size of the batches, as small ones leave more noise.
    """
    is_payload = traffic is PAYLOAD and tag.kind not in (TALLY, TABLE)
    if (is_payload or tag.kind == "buffers") and (own := shares_among(ctx.data_weights, workers)):
        return own
    return [ctx.weight(worker) if is_payload else 1 for worker in workers]


@dataclass(frozen=True, slots=True)
class Flight:
    """One segment whose contributions are on their way: its workers, chunks and transfers."""

    tag: Tag
    workers: tuple[int, ...]
    chunks: dict[int, EncodedVector]  # views of the values, by owner; in one phase both have all
    payloads: dict[int, Tensor]  # mine, by owner; kept for error feedback only
    transfers: dict[int, Transfer]  # mine, by owner
    traffic: Traffic
    sent_bytes: int
    equals: list[bool] = field(default_factory=list)  # whether two contributions were the same

    def onto(self, segment: Tensor) -> Flight:
        """Copy the values to `segment`, and return a flight that is averaged there."""
        views = segment.tensor_split(len(self.workers))
        return replace(
            self,
            chunks={
                worker: chunk.onto(view)
                for (worker, chunk), view in zip(self.chunks.items(), views, strict=True)
            },
        )

    async def has_arrived(self) -> bool:
        """Return whether all owners have received this worker's contributions."""
        try:
            for transfer in self.transfers.values():
                await transfer.delivered()
        except CommError:
            return False
        return True

    def adopt(self, owner: int, result: Tensor) -> None:
        """Adopt an owner's average of its chunk, which includes this worker's contribution."""
        if self.payloads:
            self.chunks[owner].feed_back(self.payloads[owner])
        self.chunks[owner].take(result)

    def feed_back(self, worker: int, averaged: Averaged) -> None:
        """Add the encoding errors of this worker's payloads and average to its residual."""
        self.chunks[worker].feed_back_own(averaged)
        for owner, sent in self.payloads.items():
            self.chunks[owner].feed_back(sent)

    def give_up(self, peers: Sequence[int]) -> None:
        """Cancel the transfers to these peers, as their memory is about to be written to."""
        for peer in peers:
            if peer in self.transfers:
                self.transfers[peer].cancel()


class Pipeline:
    """The segments of one average, whose contributions leave before they are waited for.

    Attributes:
        has_one_phase: see the module's docstring. A repeated attempt has two, in which the votes
            can show who is at fault, and which do not depend on how a device treats subnormals.
    """

    def __init__(
        self,
        ctx: Context,
        tag: Tag,
        workers: tuple[int, ...],
        vector: EncodedVector,
        traffic: Traffic,
    ) -> None:
        self._ctx = ctx
        self._tag = tag
        self._traffic = traffic
        is_plain = not (vector.pieces or ctx.norm_ratio_max)
        self.has_one_phase = (
            len(workers) == 2
            and is_plain
            and not tag.attempt
            and len(set(_weights_in(ctx, tag, traffic, workers))) == 1
        )
        numel = vector.values.numel()
        if self.has_one_phase:
            count = num_pair_segments(numel)
        else:
            count = num_segments(numel, len(workers), is_plain=is_plain)
        self.segments = vector.split(count if ctx.cuts_averages else 1)
        self.flights: list[Flight] = []
        self._equals: list[bool] = []
        # Longer segments keep as many bytes under way, and so in memory, if fewer leave ahead.
        is_longer = is_plain and count < num_segments(numel, len(workers))
        self._ahead = self._ahead_min = _AHEAD - 1 if is_longer else _AHEAD

    def __len__(self) -> int:
        return len(self.segments)

    @property
    def lag(self) -> int:
        """Return how many segments a worker averages before it takes the first means of the others.

        Means take memory of their own until they are taken. So they are taken as soon as
        contributions have arrived that left after them, which costs no time.
        """
        is_costly = self.has_one_phase or (len(self) > SEGMENTS_MAX and self.segments[0].pieces)
        return self._ahead + 1 if is_costly or self._ctx.rules.takes_means_early else len(self)

    async def advance(self, index: int, workers: tuple[int, ...]) -> Flight:
        """Return the flight of segment `index`, after sending as many more as the links need."""
        bytes_ahead = self._ctx.bytes_ahead() if len(self) > _AHEAD + 1 else 0
        while (ahead := len(self.flights)) < min(index + self._ahead + 1, len(self)):
            tag = self._tag._replace(segment=ahead)
            segment = self.segments[ahead]
            flight = await send_contributions(
                self._ctx, tag, workers, segment, self._traffic, whole=self.has_one_phase
            )
            self.flights.append(replace(flight, equals=self._equals))
            self._ahead = max(self._ahead, bytes_ahead // max(flight.sent_bytes, 1))
        return self.flights[index]

    def recall(self, index: int) -> None:
        """Withdraw the flights that only some workers have begun when segment `index` loses one.

        Each worker sends as far ahead as its own links need, but all must split a segment alike.
        """
        while len(self.flights) > index + self._ahead_min + 1:
            flight = self.flights.pop()
            flight.give_up(flight.workers)

    def note_equals(self) -> None:
        """Record `EQUAL_WORK` if two workers' contributions were equal in every segment.

        In a part of the vector that means little: rows of an embedding that no batch has used are
        changed by weight decay alone, and so alike.
        """
        if self._equals and all(self._equals):
            self._ctx.record(EQUAL_WORK, 1.0)


async def send_contributions(
    ctx: Context,
    tag: Tag,
    workers: tuple[int, ...],
    vector: EncodedVector,
    traffic: Traffic,
    *,
    whole: bool = False,
) -> Flight:
    """Send each chunk of this worker's vector to its owner, or the `whole` vector.

    The tag names the group: workers whose views of it differ split differently, and must not meet.
    """
    tag = tag._replace(part=digest_of(workers, 4))
    views = [vector] * len(workers) if whole else vector.split(len(workers))
    chunks = dict(zip(workers, views, strict=True))
    position = workers.index(ctx.worker)
    owners = workers[position + 1 :] + workers[:position]

    def encode() -> dict[int, Tensor]:
        return {owner: chunks[owner].encode(chunks[owner].source) for owner in owners}

    with encoding_errors(ctx, tag.kind):
        payloads = await ctx.compute(encode) if vector.pieces else encode()
    transfers = {owner: ctx.send(owner, tag, payloads[owner], traffic) for owner in owners}
    kept = {} if vector.residual is None else payloads
    sent_bytes = sum(payload.numel() * payload.dtype.itemsize for payload in payloads.values())
    return Flight(tag, workers, chunks, kept, transfers, traffic, sent_bytes)


def note_clipped(ctx: Context, workers: Sequence[int]) -> None:
    """Count the contributions that `norm_ratio_max` has scaled down, and warn of their senders."""
    if workers:
        ctx.record("clipped_contributions", float(len(workers)))
    for worker in workers:
        ctx.warn_once(
            f"clipped {worker}",
            f"a contribution of worker {worker} is scaled down to {ctx.norm_ratio_max:g} times the "
            f"median norm (norm_ratio_max). Further ones are only counted, in the summary's "
            f"clipped_contributions",
        )


async def average_chunk(
    ctx: Context,
    flight: Flight,
    contributions: Mapping[int, Tensor],
    digest: Digest | None = None,
    *,
    out: Tensor | None = None,
) -> Averaged:
    """Write the mean of the given contributions to this worker's chunk, in the workers' order.

    Args:
        digest: is given the mean.
        out: receives an unencoded mean in place of the chunk; may be a contribution.
    """
    givers = [worker for worker in flight.workers if worker in contributions]
    chunk = flight.chunks[ctx.worker] if out is None else AS_IS.of(out)
    weights = _weights_in(ctx, flight.tag, flight.traffic, givers)
    # Means in buffers and distances may be next to 0 on some workers only; all are around 1.
    usual = 0.0 if flight.traffic is PAYLOAD else math.sqrt(chunk.values.numel())

    def average() -> tuple[Averaged, list[int]]:
        given = [contributions[worker] for worker in givers]
        compares = flight.tag.kind in _OUTER_GRADIENTS and all(flight.equals)
        if compares or ctx.norm_ratio_max is not None:
            given = [chunk.values_of(source) for source in given]
        if compares and (found := has_equals(given)) is not None:
            flight.equals.append(found)
        taken = clipped(given, ctx.norm_ratio_max, usual=usual)
        mean = chunk.average(taken, weights, own=givers.index(ctx.worker), digest=digest)
        return mean, [w for w, a, b in zip(givers, given, taken, strict=True) if a is not b]

    with encoding_errors(ctx, flight.tag.kind):
        mean, scaled_down = await ctx.compute(average)
    note_clipped(ctx, scaled_down)
    return mean
