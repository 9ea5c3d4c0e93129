"""The tiers of the suite: which tests each value of `--tier` runs.

- `full` runs everything.
- `ci` thins the tests with the mark `matrix`: each value of each argument stays, but not each
  combination. Of a test with the mark `sampled` it runs one case of each main method, and a third
  of the other cases. It leaves out the cases with the mark `scheduled`.
- `standard` and `extended` divide `ci` between them. A test is in `extended` if the test or its
  file has the mark `extended`, unless the test has the mark `standard`. With arguments, as in
  `standard("gasloc")`, only the cases whose ids contain one of the arguments are in `standard`.
- `quick` runs one case of each file's first tests that start no processes, and one case of each
  test with the mark `quick`. It leaves out those with the mark `slow`.
"""

import math
import re
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable
from pathlib import Path

import pytest
from hypothesis import settings

TIERS = ("quick", "standard", "extended", "ci", "full")
QUICK_PER_FILE = 2
QUICK_PER_CLUSTER_FILE = 1  # these tests start coordinators and workers in threads
# The random examples of a property that names no number.
EXAMPLES = {"quick": 10, "standard": 30, "extended": 30, "ci": 30, "full": 100}
SAMPLE_EVERY = 3
_MAIN_METHOD = re.compile(r"\b(diloco|factored_gossip|gasloc|decoupled_diloco|local_mixvr)\d*\b")


def by_tier(in_full_tier: int) -> int:
    """Return the running tier's number of random examples or seeds."""
    return math.ceil(in_full_tier * settings().max_examples / EXAMPLES["full"])


def scheduled(*cases: object) -> list[object]:
    """Return further cases for `parametrize`, which only the full tier runs."""
    rows = (case if isinstance(case, tuple) else (case,) for case in cases)
    return [pytest.param(*row, marks=pytest.mark.scheduled) for row in rows]


def tier_of(config: pytest.Config) -> str:
    """Return the tier to run. Without `--tier`, that depends on what the command line names."""
    if tier := config.getoption("tier"):
        return tier
    if named := config.getoption("file_or_dir"):
        return "full" if any("::" in word for word in named) else "ci"
    return "standard"


def select(items: list[pytest.Item], tier: str) -> list[pytest.Item]:
    """Return the items of a tier, in their order."""
    if tier == "full":
        return items
    tests: dict[str, list[pytest.Item]] = defaultdict(list)
    for item in items:
        if not _has(item, "scheduled"):
            tests[item.nodeid.partition("[")[0]].append(item)
    if tier == "quick":
        kept = set(_quick(cases[0] for cases in tests.values()))
    else:
        kept = {item for item in _thinned(tests.values()) if tier in ("ci", _part_of_ci(item))}
    return [item for item in items if item in kept]


def _has(item: pytest.Item, *marks: str) -> bool:
    return any(mark.name in marks for mark in item.iter_markers())


def _quick(items: Iterable[pytest.Item]) -> Iterable[pytest.Item]:
    taken: Counter[Path] = Counter()
    for item in items:
        is_cluster = item.nodeid.startswith(("tests/cluster/", "tests/program/"))
        limit = QUICK_PER_CLUSTER_FILE if is_cluster else QUICK_PER_FILE
        if _has(item, "quick"):
            yield item
        elif taken[item.path] < limit and not _has(item, "processes", "slow"):
            taken[item.path] += 1
            yield item


def _part_of_ci(item: pytest.Item) -> str:
    """Return "standard" or "extended", by a case's marks."""
    case = item.nodeid.partition("[")[2]
    for mark in item.iter_markers():
        if mark.name == "standard":
            is_named = not mark.args or any(word in case for word in mark.args)
            return "standard" if is_named else "extended"
    return "extended" if _has(item, "extended") else "standard"


def _thinned(tests: Iterable[list[pytest.Item]]) -> Iterable[pytest.Item]:
    turns: Counter[Path] = Counter()
    for cases in tests:
        first = cases[0]
        kept = list(_covering(cases)) if _has(first, "matrix") else cases
        if _has(first, "sampled"):
            kept = _sample(kept, turns[first.path])
            turns[first.path] += 1
        yield from kept


def _sample(cases: list[pytest.Item], turn: int) -> list[pytest.Item]:
    """Return the first case whose id names each main method, and a share of the other cases.

    The share changes with `turn`, so that a file's tests of one list of cases divide the list.
    """
    main: dict[str, pytest.Item] = {}
    for case in cases:
        if named := _MAIN_METHOD.search(case.nodeid.partition("[")[2]):
            main.setdefault(named[1], case)
    others = [case for case in cases if case not in main.values()]
    return [*main.values(), *(others[turn % SAMPLE_EVERY :: SAMPLE_EVERY] or others[:1])]


def _covering(cases: list[pytest.Item]) -> Iterable[pytest.Item]:
    """Yield few cases of a matrix that have all values, and each about as often."""
    values = {case: _values(case) for case in cases}
    uses = dict.fromkeys(set().union(*values.values()), 0)

    def gain(case: pytest.Item) -> tuple[int, int]:
        counts = [uses[value] for value in values[case]]
        return counts.count(0), -sum(counts)

    while not all(uses.values()):
        yield (best := max(cases, key=gain))
        for value in values[best]:
            uses[value] += 1


def _values(case: pytest.Item) -> set[tuple[str, Hashable]]:
    """Return a case's arguments; objects count by identity, as some cannot be compared."""
    return {
        (name, value if isinstance(value, str | int | float) else id(value))
        for name, value in case.callspec.params.items()
    }
