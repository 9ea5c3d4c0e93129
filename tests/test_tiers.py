"""The tiers of the suite lose no test, and no value of a matrix; the workers fit the machine."""

import itertools
import os
import re
import subprocess
import sys
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from harnesses import worker_count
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


CONFTEST = """
from harnesses import tiers
def pytest_addoption(parser):
    parser.addoption("--tier")
def pytest_collection_modifyitems(config, items):
    items[:] = tiers.select(items, tiers.tier_of(config))
"""
SHORT_FILE = """
from pytest import mark
def test_short(): ...
@mark.extended
def test_long(): ...
"""
LONG_FILE = """
from pytest import mark, param
pytestmark = mark.extended
def test_rare(): ...
@mark.standard
def test_feature(): ...
@mark.standard("a")
@mark.parametrize("x", ["a", "b", param("aa", marks=mark.scheduled)])
def test_case(x): ...
"""


@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize(
    ("words", "expected"),
    [
        ("", "short feature case[a]"),
        ("--tier extended", "long rare case[b]"),
        ("--tier ci", "short long rare feature case[a] case[b]"),
        ("test_2.py", "rare feature case[a] case[b]"),
        ("test_2.py::test_case", "case[a] case[b] case[aa]"),
    ],
)
def test_marks_and_the_command_line_choose_the_tests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, words: str, expected: str
) -> None:
    for name, text in {"conftest": CONFTEST, "test_1": SHORT_FILE, "test_2": LONG_FILE}.items():
        (tmp_path / f"{name}.py").write_text(text)
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv("PYTEST_ADDOPTS", "--collect-only -q")
    command = [sys.executable, "-m", "pytest", *words.split()]
    listed = subprocess.check_output(command, cwd=tmp_path, text=True)
    assert re.findall(r"::test_(.*)", listed) == expected.split()


@pytest.mark.parametrize(
    ("cores", "free_gib", "expected"),
    [(2, 20, 4), (8, 60, 10), (8, 7, 3), (8, 0, 1), (128, 500, 16), (8, None, 4)],
)
def test_the_workers_follow_cores_and_memory(
    monkeypatch: pytest.MonkeyPatch, cores: int, free_gib: int | None, expected: int
) -> None:
    monkeypatch.setattr(worker_count, "usable_cores", lambda: cores)
    monkeypatch.setattr(worker_count, "free_host_bytes", lambda: free_gib and free_gib * 2**30)
    monkeypatch.setattr(os, "sysconf", {"SC_PHYS_PAGES": 2**19, "SC_PAGE_SIZE": 2**14}.get)
    assert worker_count.worker_count() == expected
