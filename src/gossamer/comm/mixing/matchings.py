"""Random perfect matchings, which every worker computes alike without a coordinator.

Workers with the same seed, round and members get the same pairs. While their lists of members
differ, the epochs in their messages' tags differ too, so they do not mix.
"""

from collections.abc import Sequence

from gossamer.core.seeding import stream as named_stream
from gossamer.errors import ConfigError

Matching = tuple[tuple[int, int], ...]


def random_matching(
    seed: int, round_index: int, members: Sequence[int], stream: str = "mix"
) -> Matching:
    """Return a uniformly random perfect matching of `members`: pairs (i, j), i < j, sorted.

    A pure function of its arguments, in which the order of `members` does not matter. With an odd
    number one member, uniformly chosen, is left alone; a single member has no pair.

    Args:
        seed: the run's seed, the same on every worker.
        round_index: 0-based.
        members: indices of the workers that take part, each once.
        stream: matchings of different names are independent ("mix1", "mix2").

    Raises `ConfigError` where a member is named twice.
    """
    ordered = sorted(members)
    if len(set(ordered)) != len(ordered):
        raise ConfigError(f"members of a matching must differ; got {tuple(members)}")
    rng = named_stream("matching", stream, seed, round_index, *ordered)
    shuffled = [ordered[k] for k in rng.permutation(len(ordered))]
    pairs = zip(shuffled[0::2], shuffled[1::2], strict=False)  # an odd last one stays alone
    return tuple(sorted((min(a, b), max(a, b)) for a, b in pairs))


def partner_of(worker: int, matching: Matching) -> int | None:
    """Return the partner of `worker`; None if it has none."""
    for a, b in matching:
        if worker == a:
            return b
        if worker == b:
            return a
    return None
