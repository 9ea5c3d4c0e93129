"""Messages are for people: the code decides by types, codes and fields."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import gossamer

PACKAGE = Path(gossamer.__file__).parent
SEARCHES = {"startswith", "endswith", "search", "match", "fullmatch", "find", "findall", "finditer"}
SEARCHES |= {"partition", "rpartition"}
SENTENCE = re.compile(r"[a-z] [a-z]+,? [a-z]")
MESSAGE = re.compile(r"""str\(.*(error|failure|reason).*\)|.*(message|failure|last_words)('\])?""")

# The number of matches in each file.
OF_OTHER_PROGRAMS = {  # whose errors have no types, such as ssh, torchrun or a user's program
    "cli/__init__.py": 1,
    "cluster/coordinator/store.py": 1,
    "cluster/net/channels.py": 1,
    "cluster/net/proxy.py": 1,
    "cluster/net/tls_diagnosis.py": 1,
    "cli/help.py": 3,
    "launch/processes/rank_launchers.py": 3,
    "launch/ssh/connection/login.py": 2,
    "launch/ssh/connection/transfer.py": 2,
    "launch/processes/tracebacks.py": 2,
    "core/checks.py": 1,
}
ONLY_FOR_DISPLAY = {  # they shorten a line, or keep it from being shown twice
    "cluster/relay/tunnels.py": 1,
    "launch/local/measurer.py": 1,
    "launch/local/console.py": 1,
    "launch/sites/site_session.py": 1,
    "lab/plan/model.py": 1,
    "core/settings.py": 1,
    "training/devices.py": 1,
}
NO_MESSAGES = {  # marks of formats, literal types and chat data
    "program/schedule/lengths.py": 1,
    "launch/sites/site_file.py": 1,
    "tasks/data/chat.py": 1,
    "tasks/data/documents.py": 1,
    "recipe/loading.py": 2,
}


def is_sentence(node: ast.AST, constants: set[str]) -> bool:
    match node:
        case ast.Constant(str(text)):
            return bool(SENTENCE.search(text))
        case ast.Name(name) | ast.Attribute(attr=name):
            return name in constants
        case (
            ast.JoinedStr(parts) | ast.Tuple(parts) | ast.Call(ast.Attribute(attr="compile"), parts)
        ):
            return any(is_sentence(part, constants) for part in parts)
    return False


def sentence_constants(tree: ast.Module) -> Iterator[str]:
    for node in tree.body:
        match node:
            case ast.Assign([ast.Name(name)], value) if is_sentence(value, set()):
                yield name


def text_matches(tree: ast.Module, shared: set[str]) -> Iterator[str]:
    """Yield the comparisons with a sentence, and the searches in a message."""
    constants = {*shared, *sentence_constants(tree)}
    for node in ast.walk(tree):
        match node:
            case ast.Compare(left, [ast.In() | ast.NotIn()], [right]):
                compared, searched = [left, right], [right]
            case ast.Compare(left, [ast.Eq() | ast.NotEq()], [right]):
                compared, searched = [left, right], []
            case ast.MatchValue(value):
                compared, searched = [value], []
            case ast.Call(ast.Attribute(subject, method), arguments) if method in SEARCHES:
                compared = searched = [subject, *arguments]
            case _:
                continue

        has_sentence = any(is_sentence(each, constants) for each in compared)
        if has_sentence or any(MESSAGE.fullmatch(ast.unparse(each)) for each in searched):
            yield ast.unparse(node)


@pytest.mark.parametrize(
    ("code", "count"),
    [
        ('"replaced" in str(self._failure)', 1),
        ("failure.startswith(prefix)", 1),
        ("pattern.search(last_words)", 1),
        ('GONE = "it has gone"\nrecord.reason == GONE', 1),
        ('outcome.reason == "restart"', 0),
    ],
)
def test_text_matches_are_recognised(code: str, count: int) -> None:
    assert len(list(text_matches(ast.parse(code), set()))) == count


@pytest.mark.extended
def test_no_decision_depends_on_our_own_messages() -> None:
    """Migrations alone know the messages of earlier releases."""
    paths = (path for path in PACKAGE.rglob("*.py") if path.parent.name != "stored")
    trees = {path.relative_to(PACKAGE).as_posix(): ast.parse(path.read_text()) for path in paths}
    constants = {name for tree in trees.values() for name in sentence_constants(tree)}
    shared = {name for name in constants if not name.startswith("_")}
    allowed = OF_OTHER_PROGRAMS | ONLY_FOR_DISPLAY | NO_MESSAGES
    found = {name: list(text_matches(tree, shared)) for name, tree in trees.items()}
    new = {name: matches for name, matches in found.items() if len(matches) > allowed.get(name, 0)}
    assert not new, "use an error's type, a code or a field"
