"""Language modelling on one long sequence of ids (bytes or tokens), with a shard per worker."""

import math
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, overload

import numpy as np
import torch
import torch.nn.functional as F
from numpy.typing import NDArray
from torch import Tensor, nn

from gossamer.core.seeding import stream
from gossamer.errors import ConfigError

HELD_OUT_SHARE = 0.05  # of the text, and more where the evaluation set needs more
HELD_OUT_SHARE_MAX = 0.25
HELD_OUT_BLOCKS = 20
EVAL_BATCH_MAX = 32  # sequences in one evaluation batch

Ids = NDArray[Any]  # unsigned integers; perhaps a file that is mapped into memory


class SequenceTask(ABC):
    """Predict the next id of a text; a subclass has the text and the model.

    A batch is int64 [B, T + 1]: inputs are its first T columns, targets its last T. Losses are
    nats per id, so perplexity is exp(loss).

    *Held out* are 20 blocks in the middle of 20 equal stretches of the text, 5 % of it (more, up to
    25 %, where a short text needs it for `eval_sequences`). A collection such as Shakespeare's is
    ordered by title: its tail would be a single play, while blocks spread evenly see all of them.
    What lies between the blocks is joined and split into `num_workers` contiguous shards.
    Of conversations, whole ones are held out in place of the blocks.

    Args:
        batch_size: sequences in a worker's batch.
        sequence_length: T, the number of predicted ids in a sequence.
        eval_sequences: held-out sequences on which a model is evaluated.
        probe_sequences: those of them on which workers' predictions are compared.
        max_length: positions that the model can be given.
    """

    unit = "tokens"
    noun = "tokens"  # in messages

    def __init__(
        self,
        *,
        batch_size: int,
        sequence_length: int,
        eval_sequences: int,
        probe_sequences: int,
        max_length: int,
    ) -> None:
        self.batch_size = _positive("batch_size", batch_size)
        self.sequence_length = _positive("sequence_length", sequence_length)
        self.eval_sequences = _positive("eval_sequences", eval_sequences)
        self.probe_sequences = _positive("probe_sequences", probe_sequences)
        if sequence_length > max_length:
            raise ConfigError(
                f"sequence_length {sequence_length} is beyond the model's {max_length} "
                f"positions; shorten it or choose another model"
            )
        if probe_sequences > eval_sequences:
            raise ConfigError(
                f"probe_sequences ({probe_sequences}) are taken from eval_sequences "
                f"({eval_sequences}) and cannot be more"
            )
        self._split: Split | None = None
        self._eval_batches: list[Tensor] | None = None
        self.shards: list[Shard] = []
        self._newcomers: dict[int, Shard] = {}

    @abstractmethod
    def build(self) -> nn.Module:
        """A new model on the current default device."""

    @abstractmethod
    def read(self) -> Ids:
        """The whole text. Called once, when it is first needed."""

    def ends(self) -> NDArray[np.int64] | None:
        """The end of each conversation in the text; None if it may be divided anywhere."""
        return None

    def logits(self, model: nn.Module, ids: Tensor) -> Tensor:
        """Logits [B, T, V] of the id after each of `ids` int64 [B, T]."""
        return model(ids)  # type: ignore[no-any-return]  # a Module's call is Any

    @property
    def units_per_batch(self) -> int:
        """Ids predicted in one training batch."""
        return self.batch_size * self.sequence_length

    def prepare(self, *, num_workers: int, seed: int, num_steps: int) -> None:
        """Split the training text into `num_workers` shards. `num_steps` may exceed an epoch.

        Raises `ConfigError` where a shard would not hold a single sequence.
        """
        _positive("num_workers", num_workers)
        text = self.split.training
        size, needed = len(text) // num_workers, self.sequence_length + 1
        if size < needed:
            fitting = f"sequence_length at most {size - 1}"
            raise ConfigError(
                f"{num_workers} workers share {len(text)} {self.noun} of training text, {size} "
                f"each, but one sequence takes {needed}; use at most {len(text) // needed} workers"
                + (f" or {fitting}" if size > 1 else "")
            )
        bounds = [len(text) * index // num_workers for index in range(num_workers + 1)]
        self.shards = [
            Shard(text[start:stop], start, self.sequence_length, (seed, index))
            for index, (start, stop) in enumerate(pairwise(bounds))
        ]
        self._newcomers.clear()

    def loss(self, model: nn.Module, batch: Tensor) -> Tensor:
        """Mean cross-entropy in nats per id, for `batch` int64 [B, T + 1]."""
        logits = self.logits(model, batch[:, :-1])
        return F.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten())

    def train_batch(self, worker: int, step: int) -> Tensor:
        """Batch int64 [B, T + 1] of a worker's `step`; depends on seed, worker and step only.

        Workers that join a running run read the shards of the initial workers, each in an
        order of its own.
        """
        if not self.shards:
            raise ConfigError("call prepare() with the number of workers before train_batch()")
        first = step * self.batch_size
        shard = self.shards[worker] if worker < len(self.shards) else self._shared(worker)
        return shard.sequences(first, first + self.batch_size)

    def num_examples(self, worker: int) -> int:
        """Return the number of ids in a worker's shard."""
        return len(self.shards[worker].text)

    def _shared(self, worker: int) -> Shard:
        """Return the shard of a worker that the text was not split for."""
        if worker not in self._newcomers:
            first = self.shards[worker % len(self.shards)]
            key = (first.key[0], worker)
            self._newcomers[worker] = Shard(first.text, first.start, self.sequence_length, key)
        return self._newcomers[worker]

    @property
    def micro_batch_max(self) -> int:
        """Return the most sequences in a forward pass, also of an evaluation."""
        return self.batch_size

    def eval_batches(self) -> list[Tensor]:
        """The held-out sequences, in batches int64 [b, T + 1] of equal size; always the same."""
        if self._eval_batches is None:
            windows = _windows(self.split.text, self.split.eval_starts, self.sequence_length + 1)
            self._eval_batches = list(torch.split(windows, equal_batch_size(len(windows))))
        return self._eval_batches

    def probe_batch(self) -> Tensor:
        """`probe_sequences` of the held-out sequences, evenly spread: int64 [b, T + 1]."""
        chosen = [
            i * self.eval_sequences // self.probe_sequences for i in range(self.probe_sequences)
        ]
        starts = self.split.eval_starts[chosen]
        return _windows(self.split.text, starts, self.sequence_length + 1)

    def predict(self, model: nn.Module, batch: Tensor) -> Tensor:
        """Logits fp32 [B, T, V] of the next id at each position of `batch` int64 [B, T + 1]."""
        return self.logits(model, batch[:, :-1]).float()

    @property
    def split(self) -> Split:
        """The text and how it is divided; read on first use."""
        if self._split is None:
            text, sizes = self.read(), (self.eval_sequences, self.sequence_length)
            if (ends := self.ends()) is None:
                self._split = split_text(text, *sizes, noun=self.noun)
            else:
                self._split = split_conversations(text, ends, *sizes)
        return self._split


class Spliced:
    """Stretches of an array, read as if they were joined. Nothing is copied before it is read.

    Args:
        whole: the array.
        stretches: (start, stop) of each in `whole`, ascending.
    """

    def __init__(self, whole: Ids, stretches: Sequence[tuple[int, int]]) -> None:
        self._whole = whole
        self._stretches = [(start, stop) for start, stop in stretches if stop > start]
        sizes = [stop - start for start, stop in self._stretches]
        self._ends = np.cumsum(sizes, dtype=np.int64)
        # What to add to a position here to have the one in `whole`.
        starts = np.array([start for start, _ in self._stretches], dtype=np.int64)
        self._shifts = starts - (self._ends - np.array(sizes, dtype=np.int64))

    def __len__(self) -> int:
        return int(self._ends[-1]) if len(self._ends) else 0

    @overload
    def __getitem__(self, key: slice) -> Spliced: ...

    @overload
    def __getitem__(self, key: NDArray[np.int64]) -> Ids: ...

    def __getitem__(self, key: slice | NDArray[np.int64]) -> Spliced | Ids:
        if not isinstance(key, slice):
            return self._whole[key + self._shifts[np.searchsorted(self._ends, key, side="right")]]
        first, last, _ = slice(key.start, key.stop).indices(len(self))
        pieces = []
        begin = 0
        for start, stop in self._stretches:
            end = begin + stop - start
            pieces.append((start + max(first - begin, 0), stop - max(end - last, 0)))
            begin = end
        return Spliced(self._whole, pieces)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Ids:
        """Return a copy, for numpy's functions."""
        pieces = [self._whole[start:stop] for start, stop in self._stretches]
        return np.concatenate([np.empty(0, self._whole.dtype), *pieces]).astype(
            dtype or self._whole.dtype, copy=False
        )


@dataclass(frozen=True)
class Split:
    """A text divided into training and held-out parts.

    Args:
        text: all ids; of conversations only the held-out ones, joined.
        held_out: (start, stop) of each held-out block in all ids, ascending.
        eval_starts: first id in `text` of each evaluation sequence, int64.
        training: the ids outside the blocks, joined.
    """

    text: Ids | Spliced
    held_out: tuple[tuple[int, int], ...]
    eval_starts: NDArray[np.int64]
    training: Spliced


def split_text(
    text: Ids, eval_sequences: int, sequence_length: int, *, noun: str = "bytes"
) -> Split:
    """Hold out evenly spread blocks of `text` and place the evaluation sequences in them.

    No two evaluation sequences overlap. Raises `ConfigError` where more than a quarter of the text
    would be needed for them.
    """
    window = sequence_length + 1
    needed = eval_sequences * window
    if needed > HELD_OUT_SHARE_MAX * len(text) or len(text) < 2 * window:
        raise ConfigError(
            f"the text has {len(text)} {noun}, too few for {eval_sequences} evaluation sequences "
            f"of {window}; use a text of at least {int(needed / HELD_OUT_SHARE_MAX)} {noun}, "
            f"shorter sequences or fewer evaluation sequences"
        )
    num_blocks = min(HELD_OUT_BLOCKS, eval_sequences)
    counts = [
        eval_sequences * (k + 1) // num_blocks - eval_sequences * k // num_blocks
        for k in range(num_blocks)
    ]
    share = int(HELD_OUT_SHARE * len(text)) // num_blocks
    held_out: list[tuple[int, int]] = []
    starts: list[int] = []
    for k, count in enumerate(counts):
        left, right = (len(text) * j // num_blocks for j in (k, k + 1))
        size = min(max(share, count * window), right - left)
        begin = left + (right - left - size) // 2
        held_out.append((begin, begin + size))
        starts.extend(begin + size * i // count for i in range(count))
    return Split(text, tuple(held_out), np.array(starts, dtype=np.int64), outside(text, held_out))


def split_conversations(
    text: Ids, ends: NDArray[np.int64], eval_sequences: int, sequence_length: int
) -> Split:
    """Hold out whole conversations, evenly spread, and cut the evaluation sequences from them.

    Raises `ConfigError` where that takes more than a quarter of the tokens, or all conversations.
    """
    window = sequence_length + 1
    needed = eval_sequences * window
    lengths = np.diff(ends, prepend=0)
    fewer = "use more conversations, or lower task.eval_sequences or train.sequence_length"
    if needed > HELD_OUT_SHARE_MAX * len(text):
        raise ConfigError(
            f"the conversations have {len(text)} tokens, and {eval_sequences} evaluation sequences "
            f"of {window} need at least {int(needed / HELD_OUT_SHARE_MAX)}; {fewer}"
        )
    count = math.ceil(len(ends) * max(HELD_OUT_SHARE, needed / len(text)))
    while count < len(ends):
        chosen = (2 * np.arange(count) + 1) * len(ends) // (2 * count)
        if lengths[chosen].sum() >= needed:
            break
        count += 1 + count // 50
    else:
        raise ConfigError(f"of {len(ends)} conversations none would be left to train on; {fewer}")
    held_out = [(int(ends[index] - lengths[index]), int(ends[index])) for index in chosen]
    joined = Spliced(text, held_out)
    starts = np.arange(eval_sequences, dtype=np.int64) * len(joined) // eval_sequences
    return Split(joined, tuple(held_out), starts, outside(text, held_out))


def outside(text: Ids, blocks: Sequence[tuple[int, int]]) -> Spliced:
    """Return the ids outside ascending blocks (start, stop), joined."""
    edges = [0, *(edge for block in blocks for edge in block), len(text)]
    return Spliced(text, list(zip(edges[::2], edges[1::2], strict=True)))


class Shard:
    """One worker's part of the training text, read in seeded epochs.

    An epoch splits the shard into windows of T + 1 ids, T apart, so that no id is predicted twice,
    and orders them at random. Where the first begins changes with the epoch.

    Args:
        text: the shard, T + 1 ids or more.
        start: its first id's position in the training text.
        sequence_length: T.
        key: what the order depends on besides the epoch: (seed, shard index).
    """

    def __init__(
        self, text: Ids | Spliced, start: int, sequence_length: int, key: tuple[int, int]
    ) -> None:
        self.text = text
        self.start = start
        self.stop = start + len(text)
        self.sequence_length = sequence_length
        self.key = key
        # One window fewer than would fit, where there is more than one, leaves room for the shift.
        self.num_windows = max(1, (len(text) - sequence_length) // sequence_length)
        self._epoch = -1
        self._starts = np.empty(0, dtype=np.int64)

    def epoch_starts(self, epoch: int) -> NDArray[np.int64]:
        """First id (in the shard) of each window of an epoch, in the order of reading."""
        if epoch != self._epoch:
            spare = len(self.text) - self.num_windows * self.sequence_length
            # Raw bits and a stable sort: unlike numpy's distributions, the same in every version.
            source = stream(*self.key, "windows", epoch).bit_generator
            shift = int(source.random_raw()) % min(spare, self.sequence_length)
            order = np.argsort(source.random_raw(self.num_windows), kind="stable")
            self._epoch = epoch
            self._starts = shift + order * self.sequence_length
        return self._starts

    def sequences(self, first: int, stop: int) -> Tensor:
        """Sequences `first` .. `stop` - 1 of the endless stream of epochs, int64 [n, T + 1]."""
        epoch, position = divmod(first, self.num_windows)
        chosen = self.epoch_starts(epoch)[position : position + stop - first]
        while len(chosen) < stop - first:  # the batch runs over the end of an epoch
            epoch += 1
            more = self.epoch_starts(epoch)[: stop - first - len(chosen)]
            chosen = np.concatenate((chosen, more))
        return _windows(self.text, chosen, self.sequence_length + 1)


def _windows(text: Ids | Spliced, starts: NDArray[np.int64], width: int) -> Tensor:
    """The stretches of `width` ids from each start, int64 [len(starts), width]."""
    return torch.from_numpy(text[starts[:, None] + np.arange(width)].astype(np.int64))


def equal_batch_size(count: int) -> int:
    """Return the size of evaluation batches for `count` sequences; equal ones have equal weight."""
    return max(size for size in range(1, EVAL_BATCH_MAX + 1) if count % size == 0)


def _positive(name: str, value: int) -> int:
    if value < 1:
        raise ConfigError(f"{name} must be at least 1, got {value}")
    return value
