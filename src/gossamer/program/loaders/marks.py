"""Marks many of a site's examples, so that the coordinator can count those that two sites share.

A *mark* is a checksum under a key that two sites derive from each other's public keys. Only the
coordinator gets the marks, and it lacks that key. So nobody can test a guessed example with them.
"""

import hashlib
import random
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from statistics import median
from typing import Any, NamedTuple

import numpy as np
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from torch import Tensor

from gossamer.program.loaders.comparison import read_examples, sample_of_loader
from gossamer.program.loaders.sampling import EndlessSampler, Sampling, spare_copy
from gossamer.program.loaders.streams import length_of
from gossamer.program.loaders.user_loader import UserLoader
from gossamer.runtime.membership.fingerprints import Fingerprint
from gossamer.runtime.membership.protocol import MARK_DIGITS, MARKED

_PASSAGE_TOKENS = 16
_PACKED_TOKENS_LEAST = 64
_PACKED_FILL = 0.8  # of the longest example, in the median one
_HASH_FACTORS = np.random.RandomState(0).randint(1 << 63, size=_PASSAGE_TOKENS, dtype=np.uint64)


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
