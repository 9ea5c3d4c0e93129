"""The tiers of the suite: which tests `--tier quick`, `standard` and `full` run.

- `full` runs everything.
- `standard` thins the tests with the mark `matrix`: each value of each argument stays, but not each
  combination. Of a test with the mark `sampled` it runs one case of each main method, and a third
  of the other cases. It leaves out the cases with the mark `scheduled`.
- `quick` runs one case of each file's first tests that start no processes, and one case of each
  test with the mark `quick`. It leaves out those with the mark `slow`.
"""

from __future__ import annotations

import math
import re
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable
from pathlib import Path

import pytest
from hypothesis import settings

TIERS = ("quick", "standard", "full")
QUICK_PER_FILE = 2
QUICK_PER_CLUSTER_FILE = 1  # these tests start coordinators and workers in threads
EXAMPLES = {"quick": 10, "standard": 30, "full": 100}  # of a property that names no number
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
    """Return the tier to run. A test that is named on the command line runs with all cases."""
    names_tests = any("::" in word for word in config.args)
    return config.getoption("tier") or ("full" if names_tests else "standard")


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
        kept = set(_standard(tests.values()))
    return [item for item in items if item in kept]


def _has(item: pytest.Item, *marks: str) -> bool:
    return any(mark.name in marks for mark in item.iter_markers())


def _quick(items: Iterable[pytest.Item]) -> Iterable[pytest.Item]:
    taken: Counter[Path] = Counter()
    for item in items:
        is_cluster = item.nodeid.startswith("tests/cluster/")
        limit = QUICK_PER_CLUSTER_FILE if is_cluster else QUICK_PER_FILE
        if _has(item, "quick"):
            yield item
        elif taken[item.path] < limit and not _has(item, "processes", "slow"):
            taken[item.path] += 1
            yield item


def _standard(tests: Iterable[list[pytest.Item]]) -> Iterable[pytest.Item]:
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
