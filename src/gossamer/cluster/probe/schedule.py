"""The pairs that measure at the same time: no two of them share a site's link."""

from collections.abc import Collection

NO_PARTNER = -1


def turns(num_workers: int) -> list[list[int]]:
    """Return each worker's partner in each turn, -1 for none, so that all pairs meet once."""
    size = num_workers + num_workers % 2
    ring = list(range(size))
    found = []
    for _ in range(size - 1):
        partners = [NO_PARTNER] * size
        for first, second in zip(ring[: size // 2], reversed(ring[size // 2 :]), strict=True):
            partners[first], partners[second] = second, first
        found.append([p if p < num_workers else NO_PARTNER for p in partners[:num_workers]])
        ring = [ring[0], ring[-1], *ring[1:-1]]
    return found


def star(num_workers: int) -> list[list[int]]:
    """Return turns as `turns` does, in which worker 0 meets each other one, and no others meet."""
    workers = range(num_workers)
    return [[{0: i, i: 0}.get(worker, NO_PARTNER) for worker in workers] for i in workers[1:]]


def schedule_of(num_workers: int, relayed: Collection[frozenset[int]]) -> list[list[int]]:
    """Return turns as `turns` does, in which a relayed pair has the link of worker 0 to itself."""
    schedule = [
        [NO_PARTNER if frozenset((i, j)) in relayed else j for i, j in enumerate(partners)]
        for partners in turns(num_workers)
    ]
    schedule = [partners for partners in schedule if set(partners) != {NO_PARTNER}]
    for first, second in sorted(map(sorted, relayed)):
        schedule.append([NO_PARTNER] * num_workers)
        schedule[-1][first], schedule[-1][second] = second, first
    return schedule
