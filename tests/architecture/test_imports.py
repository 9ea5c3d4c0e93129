"""Who may import whom: the layers of the package, read from the sources."""

from __future__ import annotations

import ast
import functools
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import gossamer
from harnesses.syntax_trees import statements

PACKAGE = Path(gossamer.__file__).parent
SOURCES = sorted(PACKAGE.rglob("*.py"))
PACKAGES = [
    ".".join(path.parent.relative_to(PACKAGE.parent).parts)
    for path in SOURCES
    if path.name == "__init__.py"
]

PURE = {
    "__future__",
    "abc",
    "asyncio",
    "collections",
    "contextlib",
    "dataclasses",
    "enum",
    "fractions",
    "functools",
    "itertools",
    "math",
    "typing",
}
TRAINING_INTERFACE = {
    f"gossamer.training.{name}"
    for name in ("layout", "model.buffers", "replica", "scaling.step_factor", "settings", "task")
}
FOUNDATION = {f"gossamer.{name}" for name in ("errors", "stored", "notices")} | {
    f"gossamer.core.{name}" for name in ("class_loading", "seeding", "settings", "units")
}

# A layer and what it may import; a name covers everything below it.
MAY_IMPORT = {
    "methods": PURE
    | FOUNDATION
    | TRAINING_INTERFACE
    | {
        "torch",
        "pydantic",
        "gossamer.comm",
        "gossamer.decoupled",
        "gossamer.methods",
        "gossamer.outer",
    },
    "stored": PURE
    | {"json", "pathlib", "re", "safetensors", "torch", "zlib"}
    | {"gossamer.errors", "gossamer.stored", "gossamer.notices"},
}

# The layers, lowest first. A part imports only parts of the layers before its own. Within a package
# it is enough that the parts import each other in no circle.
LAYERS = [
    {"errors", "events", "printing", "version"},
    {"notices"},
    {"stored"},
    {"core"},
    {"training"},
    {"tasks", "outer"},
    {"comm"},
    {"decoupled"},
    {"methods"},
    {"runtime"},
    {"sim", "cluster"},
    {"program", "recipe", "testing"},
    {"report", "deployment"},
    {"launch"},
    {"lab"},
    {"cli", "integrations", "torchtitan"},
    {"__init__", "__main__"},
]
LEVELS = {part: level for level, parts in enumerate(LAYERS) for part in parts}

# What a method does not see: it says in `sends` what a codec may encode.
CODECS = {"gossamer.comm.codec", "gossamer.comm.coding"}

RIVALS = "gossamer.methods.rivals"

# The wall clock and unseeded randomness: only in real processes and in what users watch.
CLOCKS = {"random", "secrets", "time", "datetime", "uuid"}
MAY_SEE_THE_CLOCK = {"notices.py", "cli", "report", "cluster", "program", "launch", "testing"}


@functools.cache  # several tests read each file
def import_statements(source: str) -> list[ast.AST]:
    return [n for n in statements(ast.parse(source)) if isinstance(n, ast.Import | ast.ImportFrom)]


def imports_of(source: str, module: str) -> Iterator[tuple[int, str]]:
    """(line, dotted name) of every import, those inside functions included."""
    for node in import_statements(source):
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


def part_of(name: str, package: str) -> str | None:
    """The module or sub-package of `package` that a dotted name lies in."""
    return (
        name.removeprefix(f"{package}.").split(".")[0] if name.startswith(f"{package}.") else None
    )


def breaks_layers(module: str, name: str) -> bool:
    """Whether `module` imports `name` from another part of its own layer, or from a later one."""
    importer, imported = part_of(module, "gossamer"), part_of(name, "gossamer")
    if importer is None or imported is None or imported in (importer, "__version__"):
        return False
    # What is no part is a name of the package's `__init__`, such as `gossamer.simulate`.
    return LEVELS.get(imported, LEVELS["__init__"]) >= LEVELS[importer]


def offences(source: str, path: Path) -> list[str]:
    """What a file imports against the rules."""
    relative = path.relative_to(PACKAGE)
    layer = relative.parts[0]
    found = []
    for line, name in imports_of(source, module_of(path)):
        where = f"{relative}:{line} imports {name}"
        if layer in MAY_IMPORT and not is_below(name, MAY_IMPORT[layer]):
            found.append(where)
        if breaks_layers(module_of(path), name):
            found.append(where)
        if layer == "methods" and relative.name != "base.py" and is_below(name, CODECS):
            found.append(where)
        if layer == "program" and is_below(name, {"gossamer.sim"}):
            found.append(where)
        if is_below(name, {RIVALS}) and not may_import_rivals(relative):
            found.append(where)
        if layer not in MAY_SEE_THE_CLOCK and is_below(name, CLOCKS):
            found.append(where)
        if is_below(name, {"pickle", "marshal", "shelve", "dill", "cloudpickle"}):
            found.append(where)
    return found


def test_no_collective_unpickles() -> None:
    collectives = re.compile(r"\.(\w*gather_object|\w+_object_list)\b")
    assert [path for path in SOURCES if collectives.search(path.read_text())] == []


def test_the_import_rules_hold() -> None:
    assert [line for path in SOURCES for line in offences(path.read_text(), path)] == []


def test_every_part_has_a_layer() -> None:
    assert {part_of(module_of(path), "gossamer") for path in SOURCES} == set(LEVELS)


def test_every_package_says_what_it_offers() -> None:
    inits = {
        path.with_name("__init__.py") for path in SOURCES if PACKAGE / "data" not in path.parents
    }
    assert [
        path for path in sorted(inits) if not ast.get_docstring(ast.parse(path.read_text()))
    ] == []


@pytest.mark.parametrize(
    ("file", "source"),
    [
        ("training/new.py", "from gossamer.tasks.toy import Vector"),
        ("core/new.py", "from gossamer import simulate"),
        ("cluster/process/new.py", "from ...program.run import Run"),
        ("program/new.py", "from gossamer.sim.clock import VirtualLoop"),
        ("runtime/new.py", "import time"),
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
        ("cluster/job.py", "from gossamer.sim.clock import VirtualLoop"),
        ("comm/new.py", "from gossamer.recipe.loading import Recipe"),
        ("outer/new.py", "from gossamer.report import tables"),
        ("comm/mixing/new.py", "from random import shuffle"),
        ("training/new.py", "import datetime"),
        ("recipe/loading.py", "import time"),
        ("report/new.py", "import pickle"),
    ],
)
def test_the_import_rules_see_each_offence(file: str, source: str) -> None:
    assert len(offences(source, PACKAGE / file)) >= 1


@pytest.mark.parametrize(
    ("file", "source"),
    [
        ("methods/new.py", "from gossamer.comm.context import Context\nfrom torch import nn"),
        ("methods/new.py", "from gossamer.training.layout import ParameterLayout"),
        ("methods/rivals/new.py", "from gossamer.methods.rivals.storm import Storm"),
        ("report/new.py", "import time"),
        ("program/new.py", "from gossamer.cluster.net import certs"),
        ("sim/new.py", "from gossamer.methods.base import Method"),
    ],
)
def test_the_import_rules_allow_what_is_right(file: str, source: str) -> None:
    assert offences(source, PACKAGE / file) == []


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


@functools.cache
def module_imports() -> dict[str, set[str]]:
    """The modules of Gossamer that each of its modules imports."""
    modules = {module_of(path).removesuffix(".__init__"): path for path in SOURCES}
    return {
        module: {
            # The name that is imported is a module, or stands in one.
            name if name in modules else name.rpartition(".")[0]
            for _, name in imports_of(path.read_text(), module_of(path))
            if name.startswith("gossamer.")
        }
        for module, path in modules.items()
    }


def part_imports(imports: dict[str, set[str]], package: str) -> dict[str, set[str]]:
    """The imports between the modules and sub-packages of a package, each taken as a whole."""
    found: dict[str, set[str]] = {}
    for module, names in imports.items():
        if part := part_of(module, package):
            others = {other for name in names if (other := part_of(name, package))}
            found.setdefault(part, set()).update(others - {part})
    return found


def test_no_module_imports_itself_by_way_of_others() -> None:
    assert circles(module_imports()) == []


@pytest.mark.parametrize("package", PACKAGES)
def test_the_parts_of_a_package_import_each_other_in_no_circle(package: str) -> None:
    assert circles(part_imports(module_imports(), package)) == []


def test_a_circle_through_a_sub_package_is_seen() -> None:
    imports = {"p.a": {"p.sub.x"}, "p.sub.x": set(), "p.sub.y": {"p.a", "p.sub.x", "q.b"}}
    assert circles(imports) == []
    assert circles(part_imports(imports, "p")) == [["a", "sub"]]


def test_circles_are_seen() -> None:
    imports = {"a": {"b"}, "b": {"c", "d"}, "c": {"a"}, "d": {"e"}, "e": set(), "f": {"f"}}
    assert circles(imports) == [["a", "b", "c"], ["f"]]


def test_the_default_rule_and_the_papers_do_not_import_each_other() -> None:
    imports = part_imports(module_imports(), "gossamer.decoupled")
    assert {part for part, used in imports.items() if used & {"default", "paper"}} == set()
    assert imports["merging"] == set()
