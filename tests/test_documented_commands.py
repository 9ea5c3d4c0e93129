"""Every command that is written down somewhere is understood as it stands."""

from __future__ import annotations

import argparse
import ast
import importlib.util
import re
import runpy
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from gossamer.cli import parser
from gossamer.recipe.loading import load_recipe, shipped_recipes, variant

ROOT = Path(__file__).parent.parent
SCRIPT_FOLDERS = ("benchmarks", "benchmarks/papers", "tests/stress", "tools")
PROGRAMS = ("src/gossamer/commands", "examples", *SCRIPT_FOLDERS)
PLACEHOLDER = re.compile(r"[A-Z]+")


def texts() -> Iterator[tuple[Path, str]]:
    """(file, text) of the pages, the shipped recipes, and the docstrings of programs' functions."""
    for path in [ROOT / "README.md", *(ROOT / "docs").rglob("*.md"), *shipped_recipes().values()]:
        yield path, path.read_text(encoding="utf-8")
    for path in (path for folder in PROGRAMS for path in (ROOT / folder).glob("*.py")):
        tree = ast.parse(path.read_text(encoding="utf-8"))
        documented = (n for n in (tree, *tree.body) if isinstance(n, ast.FunctionDef | ast.Module))
        yield path, "\n".join(ast.get_docstring(node) or "" for node in documented)


TEXTS = list(texts())


def commands_of(program: str) -> list[tuple[str, str]]:
    """(file, arguments) of each command: on lines of their own, and in backquotes in the text."""
    line = re.compile(rf"^[# ]*{program} ([a-z-].*?)(?: +#.*| &| > .*)?$", flags=re.MULTILINE)
    found = set()
    for path, text in TEXTS:
        joined = text.replace("\\\n", " ")
        commands = line.findall(joined) + re.findall(rf"`{program} ([^`]+)`", joined)
        found |= {(path.name, " ".join(command.split())) for command in commands}
    return sorted(found)


COMMANDS = commands_of("gossamer")
INITS = [line.split()[1] for _, line in COMMANDS if line.startswith("init ")]
WRITTEN = {"my.toml", *(f"{name}.toml" for name in INITS)}  # recipes that readers make themselves


def test_there_are_commands_everywhere() -> None:
    places = {place for place, _ in COMMANDS}
    assert {"README.md", "cluster.md", "digits.toml", "train.py", "own_loop.py"} <= places


@pytest.mark.parametrize(("place", "line"), COMMANDS, ids=lambda text: text.replace("/", " "))
def test_a_written_command_is_understood(place: str, line: str) -> None:
    understand(shlex.split(line))


def understand(words: list[str]) -> None:
    """Parse the arguments of `gossamer` and load the recipe among them; raise if either fails."""
    command: Any = parser()
    while words and hasattr(command, "commands") and not words[0].startswith("-"):
        command = command.commands[words.pop(0)]  # `gossamer plan` is a group and has options too
    if not words:
        return  # only named, or complete without arguments
    context = command.make_context(command.name, words)  # raises for unknown or missing options
    recipe, changes = context.params.get("recipe"), context.params.get("changes")
    if recipe is None or PLACEHOLDER.fullmatch(str(recipe)) or recipe.name in WRITTEN:
        return
    loaded = load_recipe(recipe, changes or [])
    for method in context.params.get("methods") or []:
        variant(loaded, method)


class Parsed(Exception):
    """A program has understood its arguments."""


@pytest.mark.parametrize(("place", "line"), commands_of("python"), ids=lambda text: Path(text).name)
def test_a_written_program_exists_and_takes_its_arguments(
    place: str, line: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    program, *arguments = shlex.split(line)
    if program == "-m":
        assert importlib.util.find_spec(arguments[0])
        return
    assert not any(map(PLACEHOLDER.fullmatch, arguments)), "nobody can paste a placeholder"
    path, parse = ROOT / program, argparse.ArgumentParser.parse_args

    def parse_and_stop(parser: argparse.ArgumentParser) -> None:
        parse(parser)  # exits where it does not understand
        raise Parsed

    if "parse_args" not in path.read_text(encoding="utf-8"):
        return
    monkeypatch.syspath_prepend(path.parent)
    monkeypatch.setattr(sys, "argv", [program, *arguments])
    monkeypatch.setattr(argparse.ArgumentParser, "parse_args", parse_and_stop)
    with pytest.raises(Parsed):
        runpy.run_path(str(path), run_name="__main__")
