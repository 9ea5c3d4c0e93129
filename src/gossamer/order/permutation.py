"""The example at each place of the data order, computed without a table."""

from __future__ import annotations

from hashlib import blake2b

_ROUNDS = 6  # of the Feistel network; with four, small datasets have too few distinct orders


def shuffled(place: int, examples: int, seed: int) -> int:
    """Return the index at a place, by a pseudo-random permutation of each epoch.

    A Feistel network permutes the next power of four, and is applied until the index is in range.
    """
    epoch, index = divmod(place, examples)
    bits = max(2, ((examples - 1).bit_length() + 1) // 2)
    mask = (1 << bits) - 1
    while True:
        left, right = index >> bits, index & mask
        for number in range(_ROUNDS):
            digest = blake2b(b"%d %d %d %d" % (seed, epoch, number, right), digest_size=8).digest()
            left, right = right, left ^ (int.from_bytes(digest) & mask)
        index = left << bits | right
        if index < examples:
            return index


def strided(place: int, examples: int, stride: int, block: int = 1) -> int:
    """Return the index at a place, such that shard j of `stride` equal ones is `[j::stride]`.

    The sites then pass through an unshuffled dataset together, as the ranks of DDP do. They take
    turns after `block` indices, so that a sampler's batches can stay together.
    """
    place %= examples
    length, num_longer = divmod(examples, stride)
    if place < num_longer * (length + 1):
        shard, number = divmod(place, length + 1)
    else:
        shard, number = divmod(place - num_longer, length)
    if number >= length - length % block:
        block = 1
    return (number // block * stride + shard) * block + number % block
