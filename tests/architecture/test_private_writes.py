"""Other libraries' private attributes are written by `set_private`, which notices a renaming."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import gossamer

PACKAGE = Path(gossamer.__file__).parent
# Variables that hold Gossamer's own objects, in modules other than that of their class.
OWN_OBJECTS = {"self", "cls", "run", "self._run", "self.run"}
EXCEPTIONS = {
    # PyTorch creates it in the first step, and it only keeps a scheduler from warning.
    ("program/engine/closure.py", "optimizer._opt_called"),
}
_MAY_WRITE = (ast.Attribute, ast.Subscript, ast.AugAssign, ast.Call)  # `match` is slow


def _names_in(*nodes: ast.AST) -> Iterator[str]:
    """Yield the strings and keywords within expressions, any of which may name an attribute."""
    for part in (part for node in nodes for part in ast.walk(node)):
        match part:
            case ast.Constant(value=str(name)) | ast.keyword(arg=str(name)):
                yield name


def _owner_of_dict(node: ast.AST) -> ast.AST | None:
    """Return the `x` of `vars(x)` or `x.__dict__`."""
    match node:
        case ast.Call(ast.Name("vars"), [owner]) | ast.Attribute(owner, "__dict__"):
            return owner
    return None


def _write(node: ast.AST) -> tuple[ast.AST | None, list[str]]:
    """Return the object to which a node writes, if any, and the names of the attributes."""
    match node:
        case ast.Attribute(owner, name, ast.Store()):
            return owner, [name]
        case ast.Subscript(holder, keys, ast.Store()) | ast.AugAssign(holder, ast.BitOr(), keys):
            return _owner_of_dict(holder), [*_names_in(keys)]
        case ast.Call(ast.Attribute(holder, "update" | "setdefault"), given, named):
            return _owner_of_dict(holder), [*_names_in(*given, *named)]
        case ast.Call(
            ast.Name("setattr") | ast.Attribute(_, "__setattr__"), [owner, key, _]
        ) | ast.Call(_, [ast.Name("setattr"), owner, key, *_]):
            return owner, [*_names_in(key)]
    return None, []


def unchecked_writes(source: str) -> set[str]:
    """Return a module's writes to private attributes that none of its own classes has."""
    nodes = list(ast.walk(ast.parse(source)))
    candidates = [node for node in nodes if isinstance(node, _MAY_WRITE)]
    writes = {
        (ast.unparse(owner), name)
        for owner, names in map(_write, candidates)
        for name in names
        if owner and re.fullmatch(r"_\w*[^_]", name)
    }
    own = {name for owner, name in writes if owner == "self"}
    own |= {ast.unparse(node.target) for node in nodes if isinstance(node, ast.AnnAssign)}
    return {
        f"{owner}.{name}" for owner, name in writes if owner not in OWN_OBJECTS and name not in own
    }


@pytest.mark.extended
def test_no_private_attribute_of_another_library_is_written_unchecked() -> None:
    found = {
        (path.relative_to(PACKAGE).as_posix(), write)
        for path in PACKAGE.rglob("*.py")
        for write in unchecked_writes(path.read_text())
    }
    assert found == EXCEPTIONS, "use `gossamer.core.private.set_private`"


@pytest.mark.parametrize(
    "line",
    [
        "loader._seed = 1",
        "first, loader._seed = pair",
        "setattr(loader, '_seed', 1)",
        "object.__setattr__(loader, '_seed', 1)",
        "stack.callback(setattr, loader, '_seed', 1)",
        "vars(loader)['_seed'] = 1",
        "vars(loader).update(public=0, _seed=1)",
        "loader.__dict__.update({'_seed': 1})",
        "loader.__dict__ |= {'_seed': 1}",
    ],
)
def test_each_way_to_write_is_found(line: str) -> None:
    assert unchecked_writes(line) == {"loader._seed"}
    assert not unchecked_writes(line.replace("_seed", "seed"))
    assert not unchecked_writes(line.replace("loader", "self"))
