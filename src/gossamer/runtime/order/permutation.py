"""All sites need the same order of examples, without storing a table as large as the dataset.

These functions compute the dataset index for any position in the order, shuffled or not.
"""

from hashlib import blake2b

_ROUNDS = 6  # of the Feistel network; with four, small datasets have too few distinct orders


def shuffled(place: int, examples: int, seed: int) -> int:
    """Return the dataset index at position `place` of an order that is reshuffled in each epoch.

    The permutation is a Feistel network over the next power of four, applied repeatedly until the
    index is in range.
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
    """Return the dataset index at position `place` of an unshuffled order.

    Shard j of `stride` equal, contiguous shards maps to `dataset[j::stride]`, so the sites pass
    through the dataset together, as the ranks of DDP do. The shards alternate after `block`
    indices, so that a sampler's batches can stay together.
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
