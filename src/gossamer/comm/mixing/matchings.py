"""Random pairs, or groups of any size, which every worker computes alike without a coordinator.

Workers with the same seed, round and members get the same pairs. While their lists of members
differ, the epochs in their messages' tags differ too, so they do not mix.
"""

from collections.abc import Sequence

from gossamer.core.seeding import stream as named_stream
from gossamer.errors import ConfigError

Matching = tuple[tuple[int, int], ...]
Groups = tuple[tuple[int, ...], ...]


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


def random_groups(
    seed: int, round_index: int, members: Sequence[int], size: int, stream: str = "mix"
) -> Groups:
    """Return the members in random groups of `size`, each sorted; the last may be smaller.

    A pure function of its arguments, in which the order of `members` does not matter. With `size`
    2 the groups are the pairs of `random_matching` with the same seed, round, members and stream.

    Args:
        seed: the run's seed, the same on every worker.
        round_index: 0-based.
        members: indices of the workers that take part, each once.
        size: workers in a group, at least 1.
        stream: groups of different names are independent.

    Raises `ConfigError` where a member is named twice or `size` is below 1.
    """
    ordered = sorted(members)
    if len(set(ordered)) != len(ordered):
        raise ConfigError(f"members of a group must differ; got {tuple(members)}")
    if size < 1:
        raise ConfigError(f"a group has at least one member; got {size=}")
    rng = named_stream("matching", stream, seed, round_index, *ordered)
    shuffled = [ordered[k] for k in rng.permutation(len(ordered))]
    chunks = (shuffled[k : k + size] for k in range(0, len(shuffled), size))
    return tuple(sorted(tuple(sorted(chunk)) for chunk in chunks))


def group_of(worker: int, groups: Groups) -> tuple[int, ...]:
    """Return the group that `worker` is in; (worker,) where it is in none."""
    for group in groups:
        if worker in group:
            return group
    return (worker,)


def pull_of_random_groups(num_workers: int, size: int) -> float:
    """Return k, the expected share of a worker's disagreement that is within its random group.

    The mean over workers and draws of ||x_i - mean of its group||^2, over ||x_i - mean of all||^2:
    (M - G) / (M - 1) with G groups. 0 for a single worker, and 1 where one group holds all.
    """
    if num_workers < 2:
        return 0.0
    num_groups = -(-num_workers // size)
    return (num_workers - num_groups) / (num_workers - 1)
