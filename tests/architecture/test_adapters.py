"""Adapters use `program` and `cluster` by their public names only."""

import ast
import re
from pathlib import Path

import pytest

import gossamer

PACKAGE = Path(gossamer.__file__).parent
_DEFINITION = re.compile(r"(?:\bdef |\bclass |\bself\.|^ *|= )(_[A-Za-z]\w*)", re.MULTILINE)
# Objects of an adapter or its framework, whose private names may also occur in `cluster`.
_NOT_OF_CLUSTER = re.compile(r"self|(self\._?)?(trainer|callback|config|result)")


def private_uses(source: str) -> set[str]:
    """Return the private names that a source takes from what may belong to `cluster`."""
    names = set()
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Attribute(value=owner) if _NOT_OF_CLUSTER.fullmatch(ast.unparse(owner)):
                pass
            case ast.Call(
                ast.Name("set_private" | "hasattr"), [owner, ast.Constant() as attribute, *_]
            ):
                if _NOT_OF_CLUSTER.fullmatch(ast.unparse(owner)):
                    attribute.value = None  # which the walk reaches later
            case ast.Attribute(attr=name) | ast.alias(name=name) | ast.Constant(value=str(name)):
                names.add(name)
    return {name for name in names if name.startswith("_")}


def test_no_adapter_uses_a_private_name_of_cluster() -> None:
    paths = [*PACKAGE.glob("cluster/**/*.py"), *PACKAGE.glob("program/**/*.py")]
    sources = (path.read_text() for path in paths)
    private = {name for source in sources for name in _DEFINITION.findall(source)}
    assert {"_engine", "_site", "_agreed", "_has_completed_round"} <= private
    found = [
        f"{path.relative_to(PACKAGE)}: {name}"
        for files in ("integrations/**/*.py", "torchtitan/**/*.py", "program/train*.py")
        for path in PACKAGE.glob(files)
        for name in private_uses(path.read_text()) & private
    ]
    assert found == []


@pytest.mark.parametrize(
    "source",
    [
        "self._run._site.size",
        "getattr(run, '_site')",
        "hasattr(run, '_site')",
        "set_private(run, '_site', 1)",
        "from a import _site as site",
    ],
)
def test_a_private_use_is_seen(source: str) -> None:
    assert private_uses(source) == {"_site"}
