"""The first minutes: a recipe to begin with, the reference of all keys, methods explained."""

import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import gossamer as gm
from gossamer.cli.init import KINDS
from gossamer.core.units import (
    format_bytes,
    format_count,
    parse_duration,
    parse_rate,
    write_duration,
    write_rate,
)
from gossamer.errors import ConfigError
from gossamer.methods import METHODS, PRESETS
from gossamer.recipe.loading import build_recipe, load_recipe
from gossamer.recipe.reference import reference

Gossamer = Callable[..., Any]


@pytest.fixture
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.parametrize("kind", KINDS)
def test_each_kind_of_recipe_can_be_read_as_it_is_written(
    kind: str, here: Path, gossamer: Gossamer
) -> None:
    written = gossamer("init", kind)
    assert written.code == 0, written.err
    load_recipe(here / f"{kind}.toml")
    again = gossamer("init", kind)
    assert again.code == 2
    assert "exists already" in again.error_line


@pytest.mark.extended
@pytest.mark.slow
def test_a_model_of_ones_own_learns_in_the_run_that_is_proposed(
    here: Path, gossamer: Gossamer
) -> None:
    told = gossamer("init", "my-wave", "--kind", "own-model").err
    assert "train my-wave" in told
    run = gossamer("train", "my-wave", "--set", "train.rounds=8", "--out", "run", "--json")
    assert run.code == 0, run.err
    assert run.json["eval_loss"] < 0.1  # of targets whose mean square is 0.5


def test_the_programs_of_the_documentation_are_at_hand(here: Path, gossamer: Gossamer) -> None:
    gossamer("init", "examples")
    source = Path(__file__).parents[2] / "examples"
    written = {path.name: path.read_bytes() for path in (here / "examples").iterdir()}
    assert written == {path.name: path.read_bytes() for path in source.glob("*.py")}


def test_a_program_is_told_what_was_written(here: Path, gossamer: Gossamer) -> None:
    told = gossamer("init", "wave", "--kind", "own-model", "--json").json
    assert told["files"] == ["wave.toml", "wave.py"]
    assert {path.name for path in here.iterdir()} == set(told["files"])
    assert told["command"].endswith("train wave")
    assert gossamer("init", "examples", "--json").json["command"] is None


def test_the_command_in_a_new_recipe_can_be_pasted(here: Path, gossamer: Gossamer) -> None:
    gossamer("init", "my run")
    assert "#     gossamer train 'my run'\n" in (here / "my run.toml").read_text()


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["mine", "--kind", "tex"], "did you mean 'text'"),
        (["nowhere/mine"], "no folder 'nowhere'"),
        ([""], "names no recipe"),
    ],
)
def test_a_recipe_that_cannot_be_written_says_why(
    arguments: list[str], message: str, here: Path, gossamer: Gossamer
) -> None:
    outcome = gossamer("init", *arguments)
    assert outcome.code == 2
    assert message in outcome.error_line


def test_the_reference_is_a_recipe_with_all_defaults() -> None:
    recipe = build_recipe(tomllib.loads(reference()), base=Path())
    assert recipe == build_recipe({"method": {"name": "diloco"}}, base=Path())


def examples() -> Iterator[tuple[str, str, str]]:
    """(section, name of the task or method, "key = value") of each key without a default."""
    section = choice = ""
    for line in reference().splitlines():
        if found := re.match(r"\[(\w+)\]", line):
            section, choice = found[1], ""
        elif found := re.match(r'(?:# With name = "([\w.]+)":|name = "(\w+)")$', line):
            choice = found[1] or found[2]
        elif found := re.match(r"# (\w+ = .*)$", line):
            yield section, choice, found[1]


def test_each_example_of_the_reference_is_accepted() -> None:
    shown = list(examples())
    assert len(shown) > 100
    needs_others = ("ignored", "needs", "has neither", "tokenizer", "needed")
    refused = []
    for section, choice, line in shown:
        values: dict[str, Any] = {"method": {"name": "diloco"}}
        table = {**values.get(section, {}), **({"name": choice} if choice else {})}
        values[section] = table | tomllib.loads(line)
        try:
            build_recipe(values, base=Path())
        except ConfigError as error:
            if not any(word in str(error) for word in needs_others):
                refused.append(f"{section} {choice} {line}: {error}")
    assert refused == []


@pytest.mark.parametrize("name", [*METHODS, *PRESETS])
def test_each_method_is_explained(name: str, gossamer: Gossamer) -> None:
    text = gossamer("methods", name).out
    assert "Update" in text
    assert "Cost" in text
    assert "inner_steps [" in text


def test_every_method_is_at_the_top() -> None:
    assert [getattr(gm, kind.__name__) for kind in METHODS.values()] == [*METHODS.values()]
    assert {kind.__name__ for kind in METHODS.values()} <= set(gm.__all__)


@pytest.mark.parametrize("value", [0.0, 1e-9, 0.1, 1 / 3, 4.71, 30.0, 90.0, 3600.0, 1e9 / 8, 1e12])
def test_quantities_are_written_so_that_they_are_read_alike(value: float) -> None:
    assert parse_duration(write_duration(value)) == value
    assert parse_rate(write_rate(value)) == value


@pytest.mark.extended
@pytest.mark.processes
def test_the_shell_completes_recipes(tmp_path: Path) -> None:
    asked = {"_GOSSAMER_COMPLETE": "complete_bash", "COMP_CWORD": "2"}
    done = subprocess.run(
        [sys.executable, "-c", "from gossamer.cli import main; main()"],
        env={**os.environ, **asked, "COMP_WORDS": "gossamer train sh"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        check=True,
    )
    assert done.stdout.split() == ["shakespeare"]


def test_a_prefix_is_chosen_for_the_digits_that_are_shown() -> None:
    assert [format_bytes(size) for size in (999.4e6, 999.9e6)] == ["999 MB", "1 GB"]
    assert [format_count(number) for number in (875e3, 999_999)] == ["875k", "1M"]
