"""The commands that pages, recipes and docstrings show, and a parser for them."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from gossamer.cli import parser
from gossamer.recipe.loading import load_recipe, shipped_recipes, variant

ROOT = Path(__file__).parents[2]
SCRIPT_FOLDERS = ("benchmarks", "benchmarks/papers", "tests/stress", "tools")
PROGRAMS = ("src/gossamer/cli", "examples", *SCRIPT_FOLDERS)
PLACEHOLDER = re.compile(r"[A-Z]+")


def texts() -> Iterator[tuple[Path, str]]:
    """(file, text) of the pages, the shipped recipes, and the docstrings of programs' functions."""
    pages = [ROOT / name for name in ("README.md", "CONTRIBUTING.md", "benchmarks/README.md")]
    pages += (ROOT / "docs").rglob("*.md")
    for path in [*pages, *shipped_recipes().values()]:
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
