"""docs/reference/api.md lists the public API: all that is exported or documented."""

import importlib
import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs/reference/api.md"
IMPORT = re.compile(r"^\s*from (gossamer[\w.]*) import ([\w, ]+)", re.MULTILINE)


def listed() -> dict[str, set[str]]:
    """Return the names in the page's tables, by module."""
    found: dict[str, set[str]] = {}
    for subject, names in re.findall(r"^\| (.*) \| (`.*`) \|$", PAGE.read_text(), re.MULTILINE):
        module = subject.strip("`") if subject.startswith("`gossamer.") else "gossamer"
        found.setdefault(module, set()).update(re.findall(r"`(\w+)`", names))
    return found


def test_the_page_lists_exactly_what_is_exported() -> None:
    names = listed()
    for module in ("gossamer", "gossamer.integrations"):
        assert names[module] == set(importlib.import_module(module).__all__)


def test_all_that_the_page_lists_exists() -> None:
    missing = [
        f"{module}.{name}"
        for module, names in listed().items()
        for name in names
        if not hasattr(importlib.import_module(module), name)
    ]
    assert missing == []


def test_the_manual_and_the_examples_import_only_public_names() -> None:
    files = [ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("examples/**/*.py")]
    files.remove(ROOT / "examples/demo.py")  # which is part of `make demo`, and no pattern
    imported = {
        (module, name.strip())
        for file in files
        for module, names in IMPORT.findall(file.read_text())
        for name in names.split(",")
    }
    public = {(module, name) for module, names in listed().items() for name in names}
    assert imported and imported - public == set()
