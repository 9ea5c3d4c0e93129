"""Describes a site's examples, so that the coordinator can compare the sites' data.

Fingerprints of a few examples show sites whose data differs. Random augmentation would make equal
data look different. So everything is read twice under one seed, and the fields that vary between
the two readings are left out.

Marks of many examples let the coordinator count those that two sites share.
A *mark* is a checksum under a key that two sites derive from each other's public keys. Only the
coordinator gets the marks, and it lacks that key. So nobody can test a guessed example with them.
"""

import hashlib
import itertools
import os
import random
import zlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Sized
from contextlib import suppress
from copy import deepcopy
from dataclasses import fields, is_dataclass
from functools import partial
from statistics import median
from typing import Any, NamedTuple

import numpy as np
import torch
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from torch import Tensor
from torch.utils.data import DataLoader, default_collate

from gossamer.cluster.process.timing.scratch import preserved_generators
from gossamer.notices import notify_once
from gossamer.program.loaders.sampling import (
    EndlessSampler,
    Sampling,
    sampler_at,
    seeded,
    spare_copy,
)
from gossamer.program.loaders.shard_readers import shards_in
from gossamer.program.loaders.shards import repeatable
from gossamer.program.loaders.streams import length_of
from gossamer.program.loaders.user_loader import UserLoader, start_on_cpu
from gossamer.runtime.membership.fingerprints import Fingerprint
from gossamer.runtime.membership.protocol import MARK_DIGITS, MARKED, SAMPLED, DataSample
from gossamer.runtime.order.permutation import shuffled

_Parts = dict[str, Fingerprint]  # the fields of one item, by paths such as "['image'][0]"
_KEYS_COMPARED = 256
_COLLATIONS = 8  # of one batch, so that even a random flag is nearly sure to vary
_VALUES_MAX = 1 << 16  # values read from an array, evenly spread
_ROUNDING = 1e-5  # relative to an array's norm
_DECODING = 0.03  # relative to an image's contrast: JPEG decoders differ by about one level
_IMAGE_VALUES_MIN = 1024
_PASSAGE_TOKENS = 16
_PACKED_TOKENS_LEAST = 64
_PACKED_FILL = 0.8  # of the longest example, in the median one
_HASH_FACTORS = np.random.RandomState(0).randint(1 << 63, size=_PASSAGE_TOKENS, dtype=np.uint64)


def sample_or_warn[T](read: Callable[[], T | None]) -> T | None:
    """Return the data fingerprints from `read()`; if that raises, warn and return None."""
    try:
        return read()
    except Exception as error:  # noqa: BLE001  the dataset may be readable only within the loop
        # The exception may quote an example, and a notice's traceback stays at its site.
        text = f"cannot compare the sites' data, as reading a sample raised {type(error).__name__}"
        notify_once("data_not_compared", f"{text}\nTraceback ends with {error!r:.300}")
        return None


def sample_of_loader(user: UserLoader) -> DataSample:
    """Return fingerprints of a few examples of any `DataLoader`, without changing its position."""
    if user.is_map_style:
        with suppress(EndlessSampler):
            if length_of(user.keys) is not None:
                return sample_of_map(user, Sampling(spare_copy(user), 0))
        with preserved_generators():
            sampler = seeded(sampler_at(spare_copy(user).keys, 0, 0, rank=0), 0)
            if user.loader.batch_sampler is not None:
                sampler = itertools.chain.from_iterable(sampler)
            keys = list(itertools.islice(sampler, _KEYS_COMPARED))
        return sample_of_keys(user, keys[::SAMPLED], zlib.crc32(repr(_parts_of(keys)).encode()))
    shards = shards_in(user)
    if shards and not shards.obstacle():  # one shard is the least to read
        order = shards.count
        read = partial(shards.open, shards.count // 2, 0)  # parts may begin with the same shard
        sample = sample_or_warn(lambda: sample_of(read, _KEYS_COMPARED))
    else:
        order = length_of(user.dataset) or 0
        sample = sample_or_warn(lambda: sample_of_stream(spare_copy(user), _KEYS_COMPARED))
    return DataSample(order=order, parts=sample.parts if sample else {})


def sample_as_alone(user: UserLoader) -> DataSample | None:
    """Return fingerprints of the examples with which this rank's loader would begin by itself.

    Its seeds and its division over ranks stay as they are, and its position does not change.
    Returns None if Accelerate deals them out, and for a stream whose examples look alike.
    """
    if user.is_dealt_out:
        return None
    if user.is_map_style:
        with preserved_generators():
            keys_as_given = spare_copy(getattr(user.loader, user.keys_name))
            sampler = sampler_at(keys_as_given, 0, seed=None)
            if user.loader.batch_sampler is not None:
                sampler = itertools.chain.from_iterable(sampler)
            keys = list(itertools.islice(sampler, _KEYS_COMPARED))
        return sample_of_keys(user, keys[:SAMPLED], zlib.crc32(repr(_parts_of(keys)).encode()))
    examples = DataLoader(
        spare_copy(user).dataset,
        collate_fn=_parts_of_example,
        num_workers=min(1, user.loader.num_workers),
        worker_init_fn=user.loader.worker_init_fn,
        generator=deepcopy(user.loader.generator),
        multiprocessing_context=user.loader.multiprocessing_context,
    )
    start_on_cpu(examples)
    with preserved_generators():
        first = list(itertools.islice(examples, SAMPLED))
    parts = _repeated(first, first)
    are_told_apart = any(len(set(column)) > 1 for column in parts.values())
    return DataSample(parts=parts) if are_told_apart else None


def sample_of_collation(user: UserLoader) -> DataSample | None:
    """Return fingerprints of one batch after the program's own `collate_fn`, if it has one.

    The result's `order` is a checksum of the examples that went into the batch.
    """
    loader = user.loader
    is_own = loader.collate_fn is not default_collate and loader.batch_sampler is not None
    if not is_own or user.of_library is not None or user.dataset is not loader.dataset:
        return None
    return first_batch(user, partial(_collated, spare_copy(loader.collate_fn)))


def first_batch[T](
    user: UserLoader, collate: Callable[[list[Any]], T], rank: int | None = None
) -> T | None:
    """Return `collate` of the examples of a batching loader's first batch, under a fixed seed.

    The loader's position does not change. Returns None if it has no batch.

    Args:
        rank: for a sampler that divides the data over ranks; None: this process's.
    """
    keys = None
    with preserved_generators():
        shards = shards_in(user)
        if shards and not shards.obstacle():
            return collate([*itertools.islice(seeded(shards, 0).open(0, 0), user.batch)])
        if user.is_map_style:
            spare = spare_copy(user.loader.batch_sampler if rank is None else user.keys)
            keys = list(next(iter(seeded(sampler_at(spare, 0, 0, rank), 0))))
        if keys:
            batches = _loader(user, user.dataset, keys, collate, len(keys))
        else:
            dataset = repeatable(spare_copy(user).dataset)
            batches = _loader(user, dataset, keys, collate, user.batch)
        return next(iter(seeded(batches, 0)), None)


def _collated(collate: Callable[[Any], Any], examples: list[Any]) -> DataSample:
    """Collate the same examples several times, and keep the fields that never vary."""
    batches = [_parts_of(collate(seeded(deepcopy(examples), 0))) for _ in range(_COLLATIONS)]
    order = zlib.crc32(repr(_parts_of(examples)).encode())
    return DataSample(order=order, parts=_repeated(batches[1:], batches[:-1]))


def sample_of(read: Callable[[], Iterable[Any]], among: int = SAMPLED) -> DataSample:
    """Return fingerprints of a few of the first `among` items that `read()` yields.

    The items may be examples, batches, or the names of shards.
    """
    return _sample_of_passes(lambda: map(_parts_of, read()), among)


def sample_of_stream(user: UserLoader, among: int = SAMPLED) -> DataSample:
    """Return fingerprints of a few of an `IterableDataset`'s first `among` examples.

    The result does not depend on the batch size.
    """
    loader = _loader(user, repeatable(user.dataset, is_whole=True), None, _parts_of_example)
    return _sample_of_passes(lambda: loader, among)


def sample_of_map(user: UserLoader, sampling: Sampling) -> DataSample:
    """Return fingerprints of a map-style dataset's order and of examples across an epoch."""
    length = sampling.length
    places = [shuffled(number, length, 0) for number in range(min(length, _KEYS_COMPARED))]
    keys = [sampling.key([place], 1, 1) for place in places]
    order = zlib.crc32(repr((length, _parts_of(keys))).encode())
    if user.loader.batch_sampler is not None:
        keys = [key for batch in keys for key in itertools.islice(batch, 1)]
    sample = sample_or_warn(lambda: sample_of_keys(user, keys[:SAMPLED], order))
    return sample or DataSample(order=order, parts={})


def sample_of_keys(user: UserLoader, keys: list[Any], order: int = 0) -> DataSample:
    """Return fingerprints of the examples at the dataset indices `keys`, without random fields.

    `order`, a checksum of the sampler's order, is passed on in the result.
    """
    with preserved_generators():
        _, *read = _loader(user, user.dataset, keys[:1] + keys * 2, _parts_then_seed)
    return DataSample(order=order, parts=_repeated(read[: len(keys)], read[len(keys) :]))


def read_examples[T](
    user: UserLoader, keys: list[Any] | None, describe: Callable[[Any, _Parts], T], count: int
) -> list[T]:
    """Return `describe` of up to `count` examples and their fingerprints, each under one seed.

    Args:
        keys: indices of the dataset; None for a stream, which is read from its beginning.
    """
    dataset = user.dataset if keys else repeatable(spare_copy(user).dataset, is_whole=True)
    loader = _loader(user, dataset, keys, partial(_described, describe))
    with preserved_generators():
        return list(itertools.islice(seeded(loader, 0), count))


def _described[T](describe: Callable[[Any, _Parts], T], batch: list[Any]) -> T:
    return describe(batch[0], _parts_then_seed(batch))


def _sample_of_passes(read: Callable[[], Iterable[_Parts]], among: int) -> DataSample:
    """Read the first `among` items' fingerprints twice, and keep the fields that repeat."""
    with preserved_generators():
        first, again = (list(itertools.islice(seeded(read, 0)(), among)) for _ in range(2))
    stride = -(-len(first) // SAMPLED) or 1
    first = first[::stride]
    again = again[::stride]
    parts = _repeated(first, again)
    if len(first) == 1:  # a cached batch repeats its augmentation, so prefer labels and tokens
        exact = {path: column for path, column in parts.items() if not column[0][1]}
        return DataSample(parts=exact or parts)
    # If nothing that repeats tells the items apart, their order itself may be random.
    is_in_order = any(len(set(column)) > 1 for column in parts.values())
    return DataSample(parts=parts if is_in_order else _repeated(first, first))


def _repeated(
    first: Sequence[_Parts], again: Sequence[_Parts]
) -> dict[str, tuple[Fingerprint, ...]]:
    """Return the items' fingerprints by field, for the fields that are equal in both readings."""
    pairs = zip(first, again, strict=False)
    varying = {path for one, other in pairs for path, _ in one.items() ^ other.items()}
    paths = sorted(set().union(*first) - varying, key=lambda path: (path.count("["), path))
    return {
        path[-100:]: tuple(item.get(path, (0.0, 0.0)) for item in first) for path in paths[:SAMPLED]
    }


def _loader[T](
    user: UserLoader,
    dataset: Any,
    keys: list[Any] | None,
    collate: Callable[[Any], T],
    size: int = 1,
) -> Iterable[T]:
    """Return a loader that yields `collate` of each list of `size` examples.

    It uses one worker process if the user's loader has any, as the dataset may open files there.
    """
    loader = DataLoader(
        dataset,
        batch_size=size,
        sampler=keys,
        collate_fn=collate,
        num_workers=min(1, user.loader.num_workers),
        # A second process would repeat the numbers of the dataset's generator.
        persistent_workers=keys is None and user.loader.num_workers > 0,
        worker_init_fn=partial(_start_process, user.loader.worker_init_fn),
        generator=torch.Generator(),
        multiprocessing_context=user.loader.multiprocessing_context,
    )
    start_on_cpu(loader)
    return loader


def _start_process(initialize: Callable[[int], None] | None, index: int) -> None:
    if initialize is not None:
        initialize(index)
    seeded(None, 0)


def _parts_of_example(batch: Any) -> _Parts:
    is_wrapped = isinstance(batch, list) and len(batch) == 1
    return _parts_of(batch[0] if is_wrapped else batch)


def _parts_then_seed(batch: Any) -> _Parts:
    """Return an example's fingerprints, and reseed the RNGs for the next one's augmentation."""
    return _parts_of_example(seeded(batch, 0))


def _parts_of(value: Any, path: str = "") -> _Parts:
    """Return a fingerprint of each array, string and number in a nested item, by its path."""
    if is_dataclass(value):
        value = {field.name: getattr(value, field.name) for field in fields(value)}
    elif callable(getattr(value, "to_dict", None)):  # a graph, or a row of a table
        value = value.to_dict()
    elif not path and not hasattr(value, "__array_interface__") and not isinstance(value, Sized):
        value = getattr(value, "__dict__", value)
    is_numbers = isinstance(value, list) and {*map(type, value)} in ({int}, {float})
    if isinstance(value, Mapping | list | tuple) and not is_numbers:
        named = value.items() if isinstance(value, Mapping) else enumerate(value)
        nested = (_parts_of(part, f"{path}[{name!a}]") for name, part in named)
        return {name: found for parts in nested for name, found in parts.items()}
    if isinstance(value, torch.Tensor) and not value.is_meta:
        value = value.detach().to_dense().cpu().real
        if value.is_floating_point():
            value = value.double()
        value = value.numpy()
    if isinstance(value, str | os.PathLike):  # without folders and signatures, which may differ
        words = [str(value)] if os.path.exists(value) else str(value).split()  # noqa: PTH110
        value = ascii([word.partition("?")[0].rpartition("/")[2] for word in words]).encode()
    elif is_numbers or isinstance(value, int | float) or hasattr(value, "__array_interface__"):
        array = np.asarray(value)
        is_image = array.ndim > 1 and array.size >= _IMAGE_VALUES_MIN
        is_inexact = array.dtype.kind == "f" or (is_image and array.dtype == np.uint8)
        if array.size and is_inexact:
            return {path: _projected(array, _DECODING if is_image else 0.0)}
        value = None if array.dtype.hasobject else array.tobytes()
    if not isinstance(value, bytes):
        return {}
    return {path: (float(zlib.crc32(value)), 0.0)}


def _projected(array: Any, noise: float) -> Fingerprint:
    """Return a fixed random projection of an array to one number, and a tolerance for it.

    Two arrays' projections differ by about their L2 distance. The tolerance allows for rounding,
    and for `noise` relative to the array's variation around its mean.
    """
    values = array.ravel()[:: 1 + array.size // _VALUES_MAX].astype(float)
    values[~(abs(values) < 1e30)] = 0  # not finite, or a mask's stand-in for that
    direction = np.random.RandomState(0).standard_normal(values.size)
    tolerance = _ROUNDING * np.linalg.norm(values) + noise * np.linalg.norm(values - values.mean())
    return float((values * direction).sum()), float(tolerance)


class Marker:
    """A site's pair of keys, for one comparison."""

    def __init__(self) -> None:
        self._private = X25519PrivateKey.generate()
        self.public_key = self._private.public_key().public_bytes_raw().hex()

    def marks(self, contents: Sequence[str], partner: str) -> str:
        """Return the marks for the site with this public key, sorted to hide their order."""
        key = self._private.exchange(X25519PublicKey.from_public_bytes(bytes.fromhex(partner)))
        keyed = partial(hashlib.blake2b, key=key, digest_size=MARK_DIGITS // 2)
        return "".join(sorted(keyed(content.encode()).hexdigest() for content in contents))


class _Content(NamedTuple):
    """The two identities of an example: its fields, and one of its passages.

    Packing cuts the same documents into other examples. So the passage is chosen by its tokens
    alone, and has about even odds to be chosen in both.
    """

    fields: str
    passage: str = ""
    num_tokens: int = 0  # without padding


def drawn_contents(user: UserLoader, seed: int) -> tuple[list[str], int | None]:
    """Return texts that identify randomly drawn examples, and the size of their dataset.

    Of a stream they are the first examples, and the size is None. Sites need different seeds.
    """
    keys, size = _drawn_keys(user, seed) if user.is_map_style else (None, None)
    repeating = set(sample_of_loader(user).parts)
    contents = read_examples(user, keys, partial(_content_of, repeating), MARKED)
    lengths = [content.num_tokens for content in contents] or [0]
    passages = [content.passage for content in contents]
    is_full = median(lengths) >= max(_PACKED_TOKENS_LEAST, _PACKED_FILL * max(lengths))
    is_packed = is_full and 2 * len(set(passages)) > len(passages)  # and not mostly one prompt
    return passages if is_packed else [content.fields for content in contents], size


def _drawn_keys(user: UserLoader, seed: int) -> tuple[list[Any], int | None]:
    """Return distinct indices among the sampler's, and about how many it has in all."""
    draws = random.Random(seed)
    with suppress(EndlessSampler):
        if length_of(user.keys) is not None:
            sampling = Sampling(spare_copy(user), 0)
            places = draws.sample(range(sampling.length), min(sampling.length, MARKED))
            keys = [sampling.key([place], 1, 1) for place in places]
            if user.loader.batch_sampler is not None:
                keys = [key for batch in keys for key in batch]
            distinct = list({repr(key): key for key in keys}.values())
            return distinct, round(sampling.length * len(distinct) / len(places))
    size = len(user.dataset)  # from which an endless sampler draws
    return draws.sample(range(size), min(size, MARKED)), size


def _content_of(
    repeating: Collection[str], example: Any, parts: Mapping[str, Fingerprint]
) -> _Content:
    """Describe an example by the fields that are `repeating`, as no random augmentation is."""
    values = [
        f"{value:.5g} {tolerance:.5g}" if tolerance else f"{value}"  # floats may round otherwise
        for path, (value, tolerance) in sorted(parts.items())
        if path[-100:] in repeating
    ]
    tokens = _tokens_of(example)
    if tokens is None:
        return _Content(str(values))
    passages = np.lib.stride_tricks.sliding_window_view(tokens, _PASSAGE_TOKENS)
    chosen = (passages @ _HASH_FACTORS).min()
    return _Content(str(values), str(chosen), int(np.count_nonzero(np.diff(tokens))) + 1)


def _tokens_of(example: Any) -> Any:
    """Return an example's `input_ids` or first part, if that is a long vector of integers."""
    if isinstance(example, Mapping):
        example = example.get("input_ids")
    elif isinstance(example, tuple) and example:
        example = example[0]
    if isinstance(example, Tensor | np.ndarray) and example.ndim == 1:
        example = example.tolist()
    is_long = isinstance(example, list) and len(example) >= _PACKED_TOKENS_LEAST
    return np.array(example).astype(np.uint64) if is_long and type(example[0]) is int else None
