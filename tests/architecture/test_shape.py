"""Sizes, broad handlers and docstrings, read from the sources.

The lists of exceptions are ratchets: an entry that is no longer needed fails the test, so they can
only become shorter.
"""

import ast
import functools
import importlib
import inspect
import pkgutil
from collections import defaultdict
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

import gossamer
from gossamer import methods
from gossamer.methods import METHODS
from harnesses.syntax_trees import statements

PACKAGE = Path(gossamer.__file__).parent
SOURCES = sorted(PACKAGE.rglob("*.py"))

FUNCTION_LINES_MAX = 70

# "file.py:function": why it may be longer.
LONG_FUNCTIONS: dict[str, str] = {}
# "file.py:function": why it may catch everything.
BROAD_HANDLERS = {
    "cluster/model/program_model.py:_rebuilt_shapes": "a constructor must not cost the model",
    "program/loaders/comparison.py:sample_or_warn": "a comparison must end no program",
    "program/loop_exit.py:at_exit": "Python would print the error, and exit with 0",
    "core/tracking.py:_follow": "whatever a tracker raises is no reason to stop training",
}
# "file.py": why its functions may take any keyword.
ANY_KEYWORDS = {"integrations/hugging_face/callback.py": "a Trainer tells its callbacks ever more"}

SECTIONS = ("Best for", "Source", "Update", "Symbols", "Departures", "Reduces to", "Cost", "Fails")

Function = ast.FunctionDef | ast.AsyncFunctionDef

parsed = functools.cache(ast.parse)  # several tests read each file


@functools.cache
def nodes_of(tree: ast.AST) -> list[ast.AST]:
    return list(statements(tree))


def functions(tree: ast.AST) -> Iterator[Function]:
    return (n for n in nodes_of(tree) if isinstance(n, ast.FunctionDef | ast.AsyncFunctionDef))


def code_lines(function: Function) -> int:
    """Lines of a function with its signature and without its docstring."""
    lines = (function.end_lineno or function.lineno) - function.lineno + 1
    first = function.body[0]
    if ast.get_docstring(function, clean=False) is not None:
        lines -= (first.end_lineno or first.lineno) - first.lineno + 1
    return lines


def is_broad(handler: ast.ExceptHandler) -> bool:
    """`except:`, `except Exception`, `except BaseException`, alone or in a tuple.

    One that ends in a bare `raise`, or in `raise ... from error`, swallows nothing.
    """
    last = handler.body[-1]
    if isinstance(last, ast.Raise) and (last.exc is None or isinstance(last.cause, ast.Name)):
        return False
    caught = handler.type.elts if isinstance(handler.type, ast.Tuple) else [handler.type]
    names = [c.id if isinstance(c, ast.Name) else None for c in caught]
    return handler.type is None or "Exception" in names or "BaseException" in names


def long_functions(source: str, name: str) -> list[str]:
    tree = parsed(source)
    return [f"{name}:{f.name}" for f in functions(tree) if code_lines(f) > FUNCTION_LINES_MAX]


def broad_handlers(source: str, name: str) -> list[str]:
    """The innermost function of each broad handler."""
    found: list[str] = []

    def visit(node: ast.AST, function: str) -> None:
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            function = node.name
        if isinstance(node, ast.ExceptHandler) and is_broad(node):
            found.append(f"{name}:{function}")
        for child in ast.iter_child_nodes(node):
            if not isinstance(child, ast.expr):
                visit(child, function)

    visit(parsed(source), "<module>")
    return found


def each_source() -> Iterator[tuple[str, str]]:
    return ((p.read_text(), p.relative_to(PACKAGE).as_posix()) for p in SOURCES)


def test_functions_fit_a_screen() -> None:
    found = [hit for source, name in each_source() for hit in long_functions(source, name)]
    assert sorted(found) == sorted(LONG_FUNCTIONS)


def repeated_classes(sources: Iterable[tuple[str, str]]) -> dict[str, list[str]]:
    """Class names that are defined more than once in one package, each with its files."""
    files = defaultdict(list)
    for source, name in sources:
        for node in nodes_of(parsed(source)):
            if isinstance(node, ast.ClassDef):
                files[(Path(name).parent / node.name).as_posix()].append(name)
    return {name: places for name, places in files.items() if len(places) > 1}


def test_a_class_name_has_one_meaning_in_its_package() -> None:
    assert repeated_classes(each_source()) == {}


def test_a_repeated_class_name_is_seen() -> None:
    sources = [("class A: ...", "a.py"), ("class B:\n    class A: ...", "b.py")]
    assert repeated_classes(sources) == {"A": ["a.py", "b.py"]}


def test_a_class_name_may_repeat_in_another_package() -> None:
    sources = [("class A: ...", name) for name in ("a.py", "p/a.py", "p/b.py", "p/q/a.py")]
    assert repeated_classes(sources) == {"p/A": ["p/a.py", "p/b.py"]}


def test_nothing_catches_everything() -> None:
    found = [hit for source, name in each_source() for hit in broad_handlers(source, name)]
    assert sorted(found) == sorted(BROAD_HANDLERS)


def test_a_long_function_is_seen() -> None:
    def source(lines: int) -> str:
        doc = '    """One.\n\n    Two.\n    """\n'
        return "async def f():\n" + doc + "    x = 1\n" * (lines - 1)

    assert long_functions(source(FUNCTION_LINES_MAX), "a.py") == []
    assert long_functions(source(FUNCTION_LINES_MAX + 1), "a.py") == ["a.py:f"]


@pytest.mark.parametrize(
    "caught", ["", " Exception", " BaseException as e", " (OSError, Exception)"]
)
def test_a_broad_handler_is_seen(caught: str) -> None:
    source = f"def f():\n    try:\n        pass\n    except{caught}:\n        pass\n"
    assert broad_handlers(source, "a.py") == ["a.py:f"]


@pytest.mark.parametrize(
    "handler",
    [
        "except (OSError, ValueError):\n    pass",
        "except BaseException:\n    raise",
        "except Exception as error:\n    raise ValueError from error",
    ],
)
def test_a_handler_that_swallows_no_surprise_is_allowed(handler: str) -> None:
    assert broad_handlers(f"try:\n    pass\n{handler}\n", "a.py") == []


def method_modules() -> list[str]:
    """The files of methods: all of the package and its rivals but the base classes."""
    found = pkgutil.walk_packages(methods.__path__, "gossamer.methods.")
    bases = [f"gossamer.methods.{name}" for name in ("base", "auto_outer", "fitted_gossip")]
    return [m.name for m in found if not m.ispkg and m.name not in bases]


@pytest.mark.parametrize("name", method_modules())
def test_a_method_file_says_all_that_it_must(name: str) -> None:
    module = importlib.import_module(name)
    starts = [line for line in (module.__doc__ or "").splitlines() if line[:1].strip()]
    for section in SECTIONS:
        assert any(line.startswith(section) for line in starts), f"{name}: no section {section!r}"
    assert any(m.__module__ == module.__name__ for m in METHODS.values()), f"{name}: no row"


def test_methods_are_registered_under_their_own_names() -> None:
    assert {name: kind.name for name, kind in METHODS.items()} == {n: n for n in METHODS}


def test_no_public_function_takes_anything() -> None:
    """`**kwargs` swallows what is misspelt; only settings and passing on a call may have it.

    `P.kwargs` of a `ParamSpec` are those of the function that is called, and checked as such.
    """
    found = []
    for source, name in each_source():
        for function in functions(parsed(source)):
            given = function.args.kwarg
            if given is None or function.name.startswith("_"):
                continue
            if given.annotation is None or ast.unparse(given.annotation) != "P.kwargs":
                found.append(name)
    assert sorted(set(found)) == sorted(ANY_KEYWORDS)


def test_every_public_object_has_a_docstring() -> None:
    missing = []
    for source, name in each_source():
        tree = parsed(source)
        for node in ast.iter_child_nodes(tree):
            if (
                isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef)
                and not node.name.startswith("_")
                and ast.get_docstring(node) is None
            ):
                missing.append(f"{name}:{node.name}")
    assert missing == []


def test_modules_have_docstrings() -> None:
    sources = [s for s in each_source() if s[0].strip()]
    assert [name for source, name in sources if ast.get_docstring(parsed(source)) is None] == []
    assert inspect.getdoc(methods)
