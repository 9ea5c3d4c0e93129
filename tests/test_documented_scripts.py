"""The scripts that the pages name can be started, and agree with the pages."""

import subprocess
import sys
from pathlib import Path

import pytest

from harnesses.written_commands import ROOT, SCRIPT_FOLDERS

# Those without a parser would do their work.
SCRIPTS = [
    f"{folder}/{path.name}"
    for folder in SCRIPT_FOLDERS
    for path in (ROOT / folder).glob("*.py")
    if "argparse" in path.read_text("utf-8")
]


@pytest.mark.extended
@pytest.mark.usefixtures("warm_python")
@pytest.mark.parametrize("script", sorted(SCRIPTS))
def test_each_script_finds_its_imports(script: str, tmp_path: Path) -> None:
    """They import from `tests`, and no other test runs them as scripts."""
    command = [sys.executable, str(ROOT / script), "--help"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
