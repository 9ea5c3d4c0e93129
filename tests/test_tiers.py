"""The tiers of the suite lose no test, and no value of a matrix."""

from __future__ import annotations

import itertools
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

from harnesses.tiers import QUICK_PER_FILE, select


@dataclass(eq=False)
class Item:
    path: str
    name: str
    mark: str = ""
    params: dict[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.nodeid, self.callspec = f"{self.path}::{self.name}[{self.params}]", self

    def iter_markers(self) -> list[SimpleNamespace]:
        return [SimpleNamespace(name=self.mark)]


def cases(name: str, mark: str = "", path: str = "a.py") -> list[Item]:
    grid = itertools.product("abcd", ([1], [2]))
    return [Item(path, name, mark, {"method": m, "links": links}) for m, links in grid]


def test_the_standard_tier_has_each_value_of_a_matrix_and_all_other_cases() -> None:
    plain = cases("plain")
    items = [*plain, *cases("thinned", "matrix"), *cases("weekly", "scheduled")]
    assert select(items, "full") == items
    kept = select(items, "standard")
    assert kept[:8] == plain
    assert [item.params["method"] for item in kept[8:]] == list("abcd")
    assert sorted(item.params["links"] for item in kept[8:]) == [[1], [1], [2], [2]]


def test_sampled_tests_all_have_the_main_methods_and_divide_the_other_cases() -> None:
    others = ["eager_diloco", "gasloc_accelerated", "sgp", "diloco-int8"]
    methods = ["diloco", *others, "gasloc1"]
    items = [Item("a.py", test, "sampled", {"method": m}) for test in "abc" for m in methods]
    kept = [item.params["method"] for item in select(items, "standard")]
    assert sorted(kept) == sorted(["diloco", "gasloc1"] * 3 + others)


def test_a_sampled_test_keeps_a_case_however_few_it_has() -> None:
    items = [Item("a.py", test, "sampled") for test in "abc"]
    assert select(items, "standard") == items


def test_the_quick_tier_has_the_first_cheap_tests_of_each_file() -> None:
    names = [f"plain {index}" for index in range(QUICK_PER_FILE + 1)]
    items = [*cases("real", "processes"), *cases("long", "slow")]
    items += [item for name in names for item in cases(name)]
    items += [*cases("chosen", "quick"), *cases("other", path="b.py")]
    assert [item.name for item in select(items, "quick")] == [*names[:-1], "chosen", "other"]
