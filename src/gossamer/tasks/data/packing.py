"""Batches for a loss on answers: whole examples, packed into sequences that are then padded."""

from collections.abc import Iterator, Sequence
from functools import lru_cache

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from gossamer.errors import ConfigError
from gossamer.tasks.data.partition import permutation
from gossamer.tasks.data.sequences import (
    HELD_OUT_SHARE_MAX,
    Ids,
    Spliced,
    equal_batch_size,
    outside,
    split_conversations,
)

IGNORED = -100  # as a label
_SMALL_SHARE = 0.1  # held out of data that are too few for all evaluation sequences

Labelled = dict[str, Tensor]
"""`input_ids`, `attention_mask` and `labels` int64 [B, T + 1], as `transformers` takes them.

`num_labels` fp32 [B] is the batch's mean number of labels in a sequence. Divided by it, the losses
of its micro-batches average to the mean over all labels, however these are spread.
"""


class Packed:
    """Examples in sequences of `width` tokens. Only one that is longer is divided.

    Args:
        tokens: the token ids of all examples, joined.
        answers: whether each token is of an answer.
        lengths: the token count of each example.
    """

    def __init__(
        self, tokens: Spliced, answers: Spliced, lengths: Sequence[int], width: int
    ) -> None:
        self._tokens = tokens
        self._answers = answers
        self._width = width
        self._bounds = np.array(list(self._pack(lengths)), dtype=np.int64)

    def __len__(self) -> int:
        return len(self._bounds)

    def _pack(self, lengths: Sequence[int]) -> Iterator[tuple[int, int]]:
        start = stop = 0
        for length in lengths:
            if stop > start and stop + length - start > self._width:
                yield start, stop
                start = stop
            stop += length
            if length > self._width:
                yield from self._divide(start, stop)
                start = stop
        if stop > start:
            yield start, stop

    def _divide(self, start: int, stop: int) -> Iterator[tuple[int, int]]:
        """Yield a long example's parts, from its end, so that short answers keep their question."""
        labels = start + np.flatnonzero(self._answers[np.arange(start, stop)])
        while len(labels):
            end = int(labels[-1]) + 1
            begin = max(start, end - self._width)
            yield begin, end
            labels = labels[labels <= begin]

    def batch(self, chosen: Sequence[int]) -> Labelled:
        """Return the sequences with these indices."""
        starts, stops = self._bounds[list(chosen)].T[:, :, None]
        places = starts + np.arange(self._width)
        is_real = places < stops
        places = np.minimum(places, stops - 1)  # any token will do for padding
        ids = self._tokens[places].astype(np.int64)
        is_label = self._answers[places] & is_real & (places > starts)
        return {
            "input_ids": torch.from_numpy(ids),
            "attention_mask": torch.from_numpy(is_real.astype(np.int64)),
            "labels": torch.from_numpy(np.where(is_label, ids, IGNORED)),
            "num_labels": torch.from_numpy(np.full(len(ids), is_label.sum(1).mean(), np.float32)),
        }


class Examples:
    """Examples, divided into held-out ones and a shard for each worker; see `SequenceTask`.

    Raises `ConfigError` if they are too few to hold any out.
    """

    def __init__(
        self, tokens: Ids, answers: Ids, ends: NDArray[np.int64], eval_sequences: int, length: int
    ) -> None:
        width, wanted = length + 1, eval_sequences
        if wanted * width > HELD_OUT_SHARE_MAX * len(tokens):
            wanted = max(1, int(_SMALL_SHARE * len(tokens)) // width)
        blocks = split_conversations(tokens, ends, wanted, length).held_out
        lengths = np.diff(ends, prepend=0)
        is_held = np.isin(ends, [stop for _, stop in blocks])
        self.held_out = Packed(
            Spliced(tokens, blocks), Spliced(answers, blocks), lengths[is_held].tolist(), width
        )
        self.training = Packed(
            outside(tokens, blocks), outside(answers, blocks), lengths[~is_held].tolist(), width
        )
        self._num_evaluated = min(eval_sequences, len(self.held_out))
        self.warnings = []
        if self._num_evaluated < eval_sequences:
            self.warnings.append(
                f"the data suffice for {self._num_evaluated} of the {eval_sequences} "
                f"task.eval_sequences"
            )
        if num_long := int((lengths > width).sum()):
            self.warnings.append(
                f"{num_long:,} of {len(ends):,} examples are longer than train.sequence_length = "
                f"{length}, so their answers are trained without all that precedes them; "
                f"{lengths.max() - 1} would hold the longest"
            )
        self._num_workers = self._seed = 0

    def prepare(self, num_workers: int, seed: int) -> None:
        """Set the number of shards. Raises `ConfigError` if one would be empty."""
        if not 1 <= num_workers <= len(self.training):
            raise ConfigError(
                f"{num_workers} workers share {len(self.training)} training sequences; use 1 to "
                f"{len(self.training)} workers, more data or a lower sequence_length"
            )
        self._num_workers, self._seed = num_workers, seed

    def train_batch(self, worker: int, step: int, size: int) -> Labelled:
        """Return a worker's batch. It has every M-th sequence, as files are often sorted."""
        if not self._num_workers:
            raise ConfigError("call prepare() with the number of workers before train_batch()")
        shard = self.shard(worker)
        places = (divmod(number, len(shard)) for number in range(step * size, (step + 1) * size))
        return self.training.batch(
            [shard[_order(self._seed, worker, epoch, len(shard))[at]] for epoch, at in places]
        )

    def shard(self, worker: int) -> range:
        """Return the indices of a worker's training sequences."""
        return range(worker % self._num_workers, len(self.training), self._num_workers)

    def spread(self, count: int) -> Labelled:
        """Return up to `count` held-out sequences, evenly spread."""
        count = min(count, len(self.held_out))
        return self.held_out.batch([n * len(self.held_out) // count for n in range(count)])

    def eval_batches(self) -> list[Labelled]:
        """Return the evaluation sequences, in batches whose mean loss is that of all answers."""
        whole, size = self.spread(self._num_evaluated), equal_batch_size(self._num_evaluated)
        return [
            {name: values[start : start + size] for name, values in whole.items()}
            for start in range(0, self._num_evaluated, size)
        ]


@lru_cache(maxsize=64)
def _order(seed: int, worker: int, epoch: int, count: int) -> NDArray[np.int64]:
    return permutation(count, seed, worker, "examples", epoch)
