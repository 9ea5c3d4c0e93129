"""The weighted mean of dense answers, which is the pseudo-gradient of an outer step."""

from bisect import bisect
from collections.abc import Sequence
from contextlib import AbstractContextManager
from itertools import accumulate
from statistics import median_high
from typing import NamedTuple

from torch import Tensor

from gossamer.comm.codec.blocks import BlockCodec
from gossamer.comm.codec.payloads import block_codec_of
from gossamer.comm.coding import Coding
from gossamer.comm.mixing.fragments import Fragment
from gossamer.comm.mixing.merge import merge_fragment
from gossamer.core.tensors.host_memory import keeping_blocks
from gossamer.decoupled.letters import LetterContext
from gossamer.decoupled.merging.rounding import codec_of_payload
from gossamer.decoupled.rule import MergeRule
from gossamer.decoupled.vectors.block_merge import (
    difference_readers,
    merge_by_blocks,
    payload_readers,
)
from gossamer.training.layout import gather, has_blocks, new_like

_KEPT_BYTES_MAX = 1 << 29


class Averaging(NamedTuple):
    """The way in which a fragment's tensors are merged; see `merge_fragment`."""

    is_direct: Sequence[bool]
    rows: Sequence[int] | None


class DenseMean:
    """Averages the payloads of a syncer's dense answers.

    Args:
        weights: the syncer's global weights.
        averagings: one for each fragment.
    """

    def __init__(
        self, ctx: LetterContext, weights: Tensor, rule: MergeRule, averagings: Sequence[Averaging]
    ) -> None:
        self._ctx = ctx
        self._weights = weights
        self._averagings = averagings
        self._codec = ctx.encoding.codec_across if rule.beside else ctx.encoding.codec  # of answers
        self._gets_raw_weights = ctx.encoding.is_exact and not rule.beside

    def subtracts(self, part: Fragment) -> bool:
        """Return whether `of` takes raw weights, and subtracts them from Theta block by block."""
        return self._gets_raw_weights and has_blocks(self._like(part))

    def of(self, part: Fragment, payloads: Sequence[Tensor], weights: Sequence[float]) -> Tensor:
        """Return the merged pseudo-gradient of a fragment."""
        like = self._like(part)
        is_direct, rows = self._averagings[part.index]
        if not has_blocks(like):
            values = [self._values_of(given, like) for given in payloads]
            return merge_fragment(values, weights, part.tensors, is_direct, rows)
        if self.subtracts(part):
            readers = difference_readers(self._weights, part.slices, payloads)
        else:
            readers = payload_readers(payloads, self._codec, like)
        delta = new_like(like)
        merge_by_blocks(readers, weights, part.tensors, is_direct, rows, out=delta)
        return delta

    def common_codec(self, part: Fragment, payloads: Sequence[Tensor]) -> BlockCodec | None:
        """Return the block codec in which all payloads can be averaged directly; None if none.

        That needs a plain average, and learners that keep their rounding errors.
        """
        codec = block_codec_of(self._codec)
        is_plain = all(self._averagings[part.index].is_direct)
        if codec is None or not (is_plain and self._ctx.encoding.keeps_error):
            return None
        are_encoded = all(payload.nbytes == codec.num_bytes(part.numel) for payload in payloads)
        return codec if are_encoded and has_blocks(self._like(part)) else None

    def replica_of(self, part: Fragment, payload: Tensor) -> Tensor:
        """Return the weights of the learner that has sent a payload."""
        if self.subtracts(part):
            return payload
        values = gather(self._weights, part.slices)
        return values.sub_(self._values_of(payload, values))

    def reusing_memory(self, fragments: Sequence[Fragment]) -> AbstractContextManager[None]:
        """Return a context in which each merge reuses the previous merge's host memory.

        Page faults on fresh memory cost more than a copy.
        """
        usual = self._weights[: median_high(part.numel for part in fragments)]
        codec = block_codec_of(self._codec)
        answer = usual.nbytes if codec is None else codec.num_bytes(usual.numel())
        of_one_merge = [usual.nbytes] + [answer] * (self._ctx.num_workers + 1)
        sizes = 2 * of_one_merge  # merges overlap
        return keeping_blocks(sizes[: bisect(list(accumulate(sizes)), _KEPT_BYTES_MAX)])

    def _like(self, part: Fragment) -> Tensor:
        return self._weights[: part.numel]

    def _values_of(self, payload: Tensor, like: Tensor) -> Tensor:
        codec = codec_of_payload(payload, self._codec, like.numel())
        return Coding(codec).of(like).values_of(payload)
