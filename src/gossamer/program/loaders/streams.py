"""Finds a rank's batch by its index in a stream, so that reading can resume after a restart.

A stream is an `IterableDataset`, or a sampler without a length, and cannot seek. A batch is found
by reading up to it: from the start, which also restores a shuffle buffer, or from a *bookmark*, a
saved `state_dict`. The indices continue from one pass over the data to the next.
"""

import itertools
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

from torch.utils.data import BatchSampler, IterableDataset, get_worker_info

from gossamer.cluster.checkpoints.user_state import decode_state, encode_state
from gossamer.cluster.process.timing.scratch import preserved_generators
from gossamer.core.private import set_private
from gossamer.errors import ConfigError
from gossamer.notices import notify, notify_once
from gossamer.program.loaders.prepared import LoaderRun
from gossamer.program.loaders.sampling import sampler_at
from gossamer.program.loaders.user_loader import UserLoader, shallow_copy

BOOKMARK_EVERY = 1000  # batches
_UNEVEN_SHARDS_MIN = 8  # shards for each reader; with fewer, one extra shard is too uneven
_KEPT = 4  # recent batches that are cached, as a loop may peek at them and draw them again


def length_of(data: Any) -> int | None:
    """Return the length of a dataset or sampler; None if it has none."""
    try:
        return len(data)
    except TypeError, NotImplementedError:
        return None


class _Strided(IterableDataset[Any]):
    """Every `count`th item of an iterable, starting at item `index`."""

    def __init__(self, whole: Any, index: int, count: int) -> None:
        self._whole, self._index, self._count = whole, index, count

    def __iter__(self) -> Iterator[Any]:
        # Each loader worker starts at another offset, which spreads the leftover items evenly.
        process = get_worker_info()
        first = (self._index + (0 if process is None else process.id)) % self._count
        return itertools.islice(self._whole, first, None, self._count)

    # A `worker_init_fn` reads and sets attributes of what it takes to be the user's dataset.
    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") or name.endswith("state_dict"):
            raise AttributeError(name)
        return getattr(self._whole, name)

    def __setattr__(self, name: str, value: object) -> None:
        if name in ("_whole", "_index", "_count"):
            vars(self)[name] = value
        else:
            setattr(self._whole, name, value)


class Stream:
    """Reads this rank's part of a user's stream, and returns its batches by index.

    Attributes:
        has_rank_parts: the program has divided the stream over the ranks already.
        has_safe_shards: the stream's stages give the same examples on a part of its shards.
    """

    has_rank_parts = has_safe_shards = False

    def __init__(self, user: UserLoader, run: LoaderRun, *, shard: bool) -> None:
        self._user, self._seed = user, run.seed
        self._parts = [(run.site, run.sites if shard else 1), (run.rank, run.ranks)]
        # An added site reads a planned site's part, so it uses the shuffles of far later passes.
        self._first_epoch = shard * (run.site // run.sites) << 16
        self._layout = str((self._parts, user.batch, user.loader.num_workers))
        self._batches: Iterator[Any] | None = None
        self._next = 0  # the number of the batch that `_batches` yields next
        self._recent: deque[Any] = deque(maxlen=_KEPT)
        self._bookmarks: dict[int, tuple[int, Any]] = {}  # by batch: its pass, and the state

    @property
    def has_bookmarks(self) -> bool:
        """Return whether the stream's position can be saved, by a `state_dict` in this process."""
        user = self._user
        is_stateful = hasattr(user.dataset, "state_dict") and not user.is_map_style
        is_reached = not user.loader.num_workers or hasattr(user.loader, "state_dict")
        is_plain = not (user.is_wrapped or isinstance(self._part(), _Strided))
        return is_stateful and is_reached and is_plain

    def state_dict(self) -> dict[str, Any]:
        """Return the stream's saved positions (bookmarks), keyed by how the stream is divided."""
        return {self._layout: list(self._bookmarks.items())}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load saved stream positions, unless the stream was divided differently at the time."""
        self._bookmarks = dict(state.get(self._layout, ()))

    def batch(self, number: int) -> Any:
        """Return batch `number`, by reading on, or again from a saved position or the start.

        Raises `ConfigError` if this rank's part of the stream is empty.
        """
        if self._batches is None or number < self._next - len(self._recent):
            self._next = max((at for at in self._bookmarks if at <= number), default=0)
            self._batches = self._read(*self._bookmarks.get(self._next, (0, None)))
            self._recent.clear()
        if number - self._next > BOOKMARK_EVERY:
            notify(
                "stream_read_again",
                f"{number - self._next} batches of the stream are read again to reach the saved "
                f"position; to avoid that, use a StatefulDataLoader, and a stream with "
                f"`state_dict` and enough shards",
                severity="info",
            )
        if number > self._next:
            with preserved_generators():
                self._read_until(number)
        self._read_until(number + 1)
        return self._recent[number - self._next]

    def close(self) -> None:
        """Drop the running iterator, which ends its loader workers."""
        self._batches = None

    def first_pass(self) -> Iterator[Any]:
        """Return a separate iterator over the first pass's batches; the position is unchanged."""
        loader: Iterable[Any] = self._loader(self._part())
        return iter(loader)

    def whole_pass(self, number: int, batch: int) -> Iterator[Any]:
        """Return a separate iterator over a pass that only the site's ranks divide."""
        whole = shallow_copy(self)
        whole._parts = [(0, 1), self._parts[1]]
        whole._seed += number
        whole._user = shallow_copy(self._user)
        whole._user.batch = batch
        part = whole._part()
        set_pass(part, number)
        loader: Iterable[Any] = whole._loader(part)
        return iter(loader)

    def _read_until(self, number: int) -> None:
        batches, self._batches = self._batches, None  # after an error, reading begins again
        assert batches is not None
        for batch in itertools.islice(batches, max(0, number - self._next)):
            self._recent.append(batch)
            self._next += 1
        self._batches = batches

    def _read(self, first_pass: int, state: Any) -> Iterator[Any]:
        part = self._part()
        loader = self._loader(part)
        stateful = loader if hasattr(loader, "state_dict") else part
        for number in itertools.count(first_pass):
            set_pass(part, self._first_epoch + number)
            if state is not None:
                stateful.load_state_dict(decode_state(state))
            first = self._next
            for batch in loader:
                yield batch
                if self._next % BOOKMARK_EVERY == 0 and self.has_bookmarks:
                    self._mark(number, stateful)
            if first == self._next and state is None:
                raise ConfigError(
                    f"run.prepare: this rank's part of the stream gives no batch in pass "
                    f"{number + 1}; it needs more examples, and an `__iter__` that begins again"
                )
            state = None

    def _mark(self, pass_number: int, stateful: Any) -> None:
        """Save the stream's `state_dict` as a bookmark from which reading can resume.

        The previous bookmark is kept too, as the loop may not have trained this far.
        """
        try:
            state = encode_state(stateful.state_dict())
        except (TypeError, ValueError) as error:
            text = f"the stream's state cannot be stored ({error}), so a restart reads it again"
            notify_once("stream_not_saved", text)
        else:
            self._bookmarks = dict(list(self._bookmarks.items())[-1:])
            self._bookmarks[self._next] = pass_number, state

    def _part(self) -> Any:
        """Return a copy of the dataset or sampler that has this rank's items."""
        user = self._user
        if user.of_library is not None:
            return _Strided(user.of_library, *self._parts[0])
        if user.is_map_style:
            part = sampler_at(user.keys, 0, self._seed)
        else:
            part = (shallow_copy if self.has_rank_parts else unsplit)(user.dataset)
        for index, count in self._parts[: 1 if self.has_rank_parts else 2]:
            has_shards = self.has_safe_shards and hasattr(type(part), "shard")
            shards = getattr(part, "num_shards", 0) if has_shards and count > 1 else 0
            if shards and (shards % count == 0 or shards > _UNEVEN_SHARDS_MIN * count):
                part = part.shard(num_shards=count, index=index % count, contiguous=False)
            elif count > 1:
                part = _Strided(part, index, count)
        return part

    def _loader(self, part: Any) -> Any:
        user, seed = self._user, self._seed
        if user.of_library is not None:
            return part
        if user.is_map_style or not isinstance(part, _Strided):  # strided parts share a seed
            for index, _ in self._parts[: 1 if self.has_rank_parts else 2]:
                seed = seed << 16 | index
        if user.is_map_style:
            return user.copy(user.dataset, part, seed)
        keys = user.keys
        if isinstance(keys, BatchSampler):
            keys = shallow_copy(keys)
            keys.batch_size = user.batch
        return user.copy(part, keys, seed)


def stages_of(stage: Any) -> Iterator[Any]:
    """Yield a stage of a Hugging Face `datasets` stream, and all stages upstream of it."""
    yield stage
    inner = getattr(stage, "ex_iterable", None)
    for source in getattr(stage, "ex_iterables", ()) if inner is None else [inner]:
        yield from stages_of(source)


def set_pass(stream: Any, number: int) -> None:
    """Call a stream's `set_epoch(number)`, so that it reshuffles for that pass.

    This is skipped if a stage selects or labels examples by their position, as `take` does.
    """
    stream = stream._whole if isinstance(stream, _Strided) else stream
    is_by_position = any(
        getattr(stage, "with_indices", False)
        or (hasattr(stage, "n") and hasattr(inner, "generator"))
        for stage in stages_of(getattr(stream, "_ex_iterable", None))
        for inner in stages_of(stage)  # `skip` and `take` have `n`, and a shuffle has a generator
    )
    if hasattr(stream, "set_epoch") and not is_by_position:
        stream.set_epoch(number)


def nodes_of(stream: Any) -> int:
    """Return the `world_size` with which `split_dataset_by_node` has split a stream; else 1."""
    return getattr(getattr(stream, "_distributed", None), "world_size", 1)


def declared_length(stream: Any) -> int | None:
    """Return the number of examples in a `datasets` stream's metadata; None if not stated.

    Filters are not taken into account.
    """
    splits = getattr(getattr(stream, "info", None), "splits", None) or {}
    return getattr(splits.get(str(getattr(stream, "split", ""))), "num_examples", 0) or None


def unsplit(stream: Any) -> Any:
    """Return a copy of a stream without the division of `split_dataset_by_node`."""
    if nodes_of(stream := shallow_copy(stream)) > 1:
        set_private(stream, "_distributed", None)
    return stream


def in_turn(parts: Sequence[Iterable[Any]]) -> Iterator[Any]:
    """Interleave the iterables round-robin, until all of them are exhausted."""
    return (item for turn in itertools.zip_longest(*parts) for item in turn if item is not None)
