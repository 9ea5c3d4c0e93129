"""Beyond each limit comes one line and exit code 2, before anything is made."""

import json
import os
import shlex
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch

from gossamer.core import checks
from gossamer.core.checks import NESTING_MAX, NestedTooDeeply, parse_nested
from gossamer.core.files.text_files import parse_toml
from gossamer.errors import ConfigError
from gossamer.recipe.loading import load_recipe
from gossamer.recipe.overrides import parse_value
from gossamer.report.comparison import entries_of
from stress.refused_limits import CASES, write_inputs

Gossamer = Callable[..., Any]


@pytest.fixture(autouse=True)
def _no_launch(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep a limit that is not checked from starting hundreds of processes."""
    for name in (
        "gossamer.launch.local.recipe_run.run_recipe",
        "gossamer.launch.local.program_run.run_program",
    ):
        monkeypatch.setattr(name, lambda *_, **__: pytest.fail("it was launched"))


@pytest.mark.extended
@pytest.mark.parametrize("name", CASES)
def test_a_command_beyond_a_limit_is_refused(
    name: str, gossamer: Gossamer, folder: Path, simulation: Any
) -> None:
    command, limit = CASES[name]
    write_inputs(folder, command)
    before = set(folder.iterdir())
    outcome = gossamer(*shlex.split(command))
    assert (outcome.code, outcome.out) == (2, "")
    assert outcome.err == outcome.error_line + "\n"
    assert str(limit) in outcome.err.replace(",", "")
    assert len(outcome.err) < 400
    assert set(folder.iterdir()) == before
    assert simulation.calls == []


def test_more_processes_than_memory_holds_are_not_launched(
    gossamer: Gossamer, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sizes = {"SC_PHYS_PAGES": 4 * 10**6, "SC_PAGE_SIZE": 1000}
    sysconf = os.sysconf
    monkeypatch.setattr(os, "sysconf", lambda name: sizes.get(name) or sysconf(name))
    outcome = gossamer("launch", "digits", "--workers", "100")
    assert outcome.code == 2
    assert "at most 26 processes" in outcome.error_line


def test_the_limits_themselves_are_allowed() -> None:
    simulated = load_recipe(Path("digits"), [f"train.workers={checks.WORKERS_MAX}"])
    assert simulated.train.workers == checks.WORKERS_MAX
    real = [f"train.workers={checks.CLUSTER_WORKERS_MAX}", "run.world=cluster"]
    assert load_recipe(Path("digits"), real).train.workers == checks.CLUSTER_WORKERS_MAX
    entries = entries_of(["diloco"], seeds=range(checks.RUNS_MAX))
    assert len({entry.folder for entry in entries}) == checks.RUNS_MAX


def test_nesting_is_counted_exactly() -> None:
    deepest = "[" * NESTING_MAX + "]" * NESTING_MAX
    assert parse_nested(json.loads, deepest) == json.loads(deepest)
    with pytest.raises(NestedTooDeeply):
        parse_nested(json.loads, f"[{deepest}]")
    for part in ("a", '"a.b"', " 'a' "):
        text = ".".join([part] * NESTING_MAX) + " = 1"
        assert parse_toml(text) == tomllib.loads(text)
        with pytest.raises(NestedTooDeeply):
            parse_toml(f"{part}.{text}")


def test_dots_in_texts_and_numbers_are_no_nesting() -> None:
    text = f"# {'.' * 200}\nspeeds = [{'1.5, ' * 200}]\nprompt = '{'It is so. ' * 200}'"
    assert parse_toml(text) == tomllib.loads(text)


def test_a_number_of_thousands_of_digits_is_refused() -> None:
    with pytest.raises(ConfigError, match="hundreds of digits"):
        parse_value("9" * 5000)


def test_an_allocation_that_fails_is_no_traceback(
    gossamer: Gossamer, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for allocate in (lambda *_: torch.empty(1 << 60, dtype=torch.uint8), lambda *_: bytes(1 << 60)):
        monkeypatch.setattr("gossamer.recipe.loading.load_recipe", allocate)
        outcome = gossamer("train", "recipe.toml")
        assert outcome.code == 3
        assert outcome.error_line.startswith("error: out of memory")


def test_the_manual_states_each_limit() -> None:
    page = (Path(__file__).parents[2] / "docs/reference/what-works.md").read_text(encoding="utf-8")
    section = page.partition("## Limits")[2]
    for name, most in vars(checks).items():
        if name.endswith("_MAX") and not name.startswith("_"):
            stated = f"| {most >> 20} MiB" if "BYTES" in name else f"| {most:,}"
            assert ("| 2^64 - 1" if name == "WHOLE_NUMBER_MAX" else stated) in section, name
