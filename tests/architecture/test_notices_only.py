"""Notices are the only way to tell the user about a run."""

import re
from pathlib import Path

import pytest

import gossamer

PACKAGE = Path(gossamer.__file__).parent


@pytest.mark.parametrize(
    ("pattern", "allowed"),
    [
        (r"_log\.(warning|error|exception)\b", ()),
        (r'"warning", \{"message"', ()),
        (r"\bwarnings\.warn\(", ("program/", "integrations")),  # a misuse of their API
        (r"\bprint_note\(", ("cli/", "core/shell.py")),
    ],
)
def test_no_other_way_is_used(pattern: str, allowed: tuple[str, ...]) -> None:
    found = (path for path in PACKAGE.rglob("*.py") if re.search(pattern, path.read_text()))
    names = (path.relative_to(PACKAGE).as_posix() for path in found)
    assert not [name for name in names if not name.startswith(allowed)], "use `notify`"
