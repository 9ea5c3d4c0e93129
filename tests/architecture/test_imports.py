"""Who may import whom: the layers of the package, read from the sources."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

import gossamer

PACKAGE = Path(gossamer.__file__).parent
SOURCES = sorted(PACKAGE.rglob("*.py"))

PURE = {
    "__future__",
    "abc",
    "asyncio",
    "collections",
    "dataclasses",
    "enum",
    "fractions",
    "functools",
    "itertools",
    "math",
    "typing",
}
TRAINING_INTERFACE = {
    f"gossamer.training.{name}" for name in ("buffers", "layout", "replica", "settings", "task")
}
FOUNDATION = {
    f"gossamer.{name}"
    for name in ("errors", "migrations", "references", "seeding", "settings", "units")
}

# A layer and what it may import; a name covers everything below it.
MAY_IMPORT = {
    "methods": PURE
    | FOUNDATION
    | TRAINING_INTERFACE
    | {
        "torch",
        "pydantic",
        "gossamer.codec",
        "gossamer.comm",
        "gossamer.methods",
        "gossamer.mixing",
        "gossamer.outer",
    },
    "migrations": PURE
    | {"importlib", "json", "logging", "pathlib", "sys", "types", "safetensors", "torch"}
    | {"gossamer.errors", "gossamer.migrations"},
}

# A layer and what it must never import.
RECIPES = {
    "gossamer.recipe.loading",
    "gossamer.recipe.validation",
    "gossamer.recipe.runtime_support",
}
COMMANDS = {"gossamer.cli", "gossamer.commands"}
WORLDS_AND_ABOVE = {"gossamer.sim", "gossamer.cluster", "gossamer.report"} | RECIPES | COMMANDS
NEVER = {
    "comm": WORLDS_AND_ABOVE | {"gossamer.methods"},
    "members": WORLDS_AND_ABOVE,
    "outer": WORLDS_AND_ABOVE | {"gossamer.methods", "gossamer.comm"},
    "mixing": WORLDS_AND_ABOVE | {"gossamer.methods", "gossamer.comm"},
    "codec": WORLDS_AND_ABOVE | {"gossamer.methods", "gossamer.comm"},
    "training": WORLDS_AND_ABOVE | {"gossamer.methods"},
    "measure": WORLDS_AND_ABOVE | {"gossamer.methods"},
    "sim": {"gossamer.cluster", "gossamer.report"} | RECIPES | COMMANDS,
    "cluster": {"gossamer.sim", "gossamer.report"} | COMMANDS,
    "report": {"gossamer.cluster"} | COMMANDS,
}

# What a method does not see: it says in `sends` what a codec may encode.
CODECS = {"gossamer.codec", "gossamer.comm.coding"}

RIVALS = "gossamer.methods.rivals"

# The wall clock and unseeded randomness: only where people look on.
CLOCKS = {"random", "secrets", "time", "datetime", "uuid"}
MAY_SEE_THE_CLOCK = {"cli.py", "commands", "report", "cluster"}


def imports_of(tree: ast.AST, module: str) -> Iterator[tuple[int, str]]:
    """(line, dotted name) of every import, those inside functions included."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = node.module or ""
            if node.level:
                parents = module.split(".")[: -node.level]
                base = ".".join([*parents, *([base] if base else [])])
            # "from gossamer import sim" imports gossamer.sim.
            yield from ((node.lineno, f"{base}.{alias.name}") for alias in node.names)


def is_below(name: str, roots: set[str]) -> bool:
    return any(name == root or name.startswith(root + ".") for root in roots)


def module_of(path: Path) -> str:
    return ".".join(("gossamer", *path.relative_to(PACKAGE).with_suffix("").parts))


def may_import_rivals(relative: Path) -> bool:
    """Only the list of all methods and the rivals themselves; all else would depend on them."""
    name = relative.as_posix()
    return name == "methods/__init__.py" or name.startswith("methods/rivals/")


def offences(source: str, path: Path) -> list[str]:
    """What a file imports against the rules."""
    relative = path.relative_to(PACKAGE)
    layer = relative.parts[0]
    found = []
    for line, name in imports_of(ast.parse(source), module_of(path)):
        where = f"{relative}:{line} imports {name}"
        if layer in MAY_IMPORT and not is_below(name, MAY_IMPORT[layer]):
            found.append(where)
        if is_below(name, NEVER.get(layer, set())):
            found.append(where)
        if layer == "methods" and relative.name != "base.py" and is_below(name, CODECS):
            found.append(where)
        if is_below(name, {RIVALS}) and not may_import_rivals(relative):
            found.append(where)
        if layer not in MAY_SEE_THE_CLOCK and is_below(name, CLOCKS):
            found.append(where)
        if is_below(name, {"pickle", "marshal", "shelve", "dill", "cloudpickle"}):
            found.append(where)
    return found


def test_the_import_rules_hold() -> None:
    assert [line for path in SOURCES for line in offences(path.read_text(), path)] == []


@pytest.mark.parametrize(
    ("place", "source"),
    [
        ("methods/new.py", "import time"),
        ("methods/new.py", "import os"),
        ("methods/new.py", "def f():\n    from gossamer.sim import clock"),
        ("methods/new.py", "from gossamer import sim"),
        ("methods/new.py", "from ..sim import clock"),
        ("methods/new.py", "from gossamer.training.engine import Engine"),
        ("methods/new.py", "import logging"),
        ("methods/new.py", "from gossamer.comm.coding import Coding"),
        ("methods/rivals/new.py", "import time"),
        ("methods/rivals/new.py", "from gossamer.sim import clock"),
        ("methods/new.py", "from gossamer.methods.rivals.storm import Storm"),
        ("sim/new.py", "from gossamer.methods.rivals import storm"),
        ("sim/new.py", "import gossamer.cluster.process.worker"),
        ("cluster/new.py", "from gossamer.sim.clock import VirtualLoop"),
        ("comm/new.py", "from gossamer.recipe.loading import Recipe"),
        ("outer/new.py", "from gossamer.report import tables"),
        ("mixing/new.py", "from random import shuffle"),
        ("training/new.py", "import datetime"),
        ("recipe/loading.py", "import time"),
        ("report/new.py", "import pickle"),
    ],
)
def test_the_import_rules_see_each_offence(place: str, source: str) -> None:
    assert len(offences(source, PACKAGE / place)) >= 1


@pytest.mark.parametrize(
    ("place", "source"),
    [
        ("methods/new.py", "from gossamer.comm.context import Context\nfrom torch import nn"),
        ("methods/new.py", "from gossamer.training.layout import ParameterLayout"),
        ("methods/rivals/new.py", "from gossamer.methods.rivals.storm import Storm"),
        ("report/new.py", "import time"),
        ("sim/new.py", "from gossamer.methods.base import Method"),
    ],
)
def test_the_import_rules_allow_what_is_right(place: str, source: str) -> None:
    assert offences(source, PACKAGE / place) == []


def circles(imports: dict[str, set[str]]) -> list[list[str]]:
    """The modules of each circle, from who imports whom. `if TYPE_CHECKING` counts."""
    reached: dict[str, set[str]] = {}
    for module, first in imports.items():
        found: set[str] = set()
        waiting = set(first)
        while waiting:
            found.add(one := waiting.pop())
            waiting |= imports.get(one, set()) - found
        reached[module] = found
    groups = {
        tuple(sorted(other for other in found if module in reached.get(other, set())))
        for module, found in reached.items()
        if module in found
    }
    return [list(group) for group in sorted(groups)]


def test_no_module_imports_itself_by_way_of_others() -> None:
    modules = {module_of(path).removesuffix(".__init__"): path for path in SOURCES}
    imports = {
        module: {
            # The name that is imported is a module, or stands in one.
            name if name in modules else name.rpartition(".")[0]
            for _, name in imports_of(ast.parse(path.read_text()), module)
            if name.startswith("gossamer.")
        }
        for module, path in modules.items()
    }
    assert circles(imports) == []


def test_circles_are_seen() -> None:
    imports = {"a": {"b"}, "b": {"c", "d"}, "c": {"a"}, "d": {"e"}, "e": set(), "f": {"f"}}
    assert circles(imports) == [["a", "b", "c"], ["f"]]
