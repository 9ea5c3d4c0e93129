"""The Makefile installs what each target needs, and says what to do next however that ends."""

import shutil
import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parent.parent

# Answers as the Makefile calls it: for its version, for a virtual environment, and for pip in it.
# It notes what pip shall install, and stands in for the programs of that environment too.
PYTHON = """#!/bin/sh
case "$*" in
  --version) echo Python 3.9.1 ;;
  *version_info*) exit {old} ;;
  "-m venv .venv") mkdir -p .venv/bin
    for name in python gossamer ruff mypy; do cp "$0" .venv/bin/$name; done ;;
  *"pip install"*) echo "$*" | sed 's/.*constraints.txt //' >> installed; exit {offline} ;;
  *over_ssh.py) exit 1 ;;
esac
"""
FOR_THE_DEMO = "-e .[cluster] plotext bokeh"
EVERYTHING = "-e .[dev,docs]"


def clone(folder: Path, old: int = 0, offline: int = 0) -> None:
    """Put the Makefile, the files that it reads and a stand-in for Python into a folder."""
    for name in ("Makefile", "pyproject.toml", "constraints.txt"):
        shutil.copy(ROOT / name, folder)
    (folder / "python").write_text(PYTHON.format(old=old, offline=offline))
    (folder / "python").chmod(0o755)


def make(folder: Path, target: str) -> subprocess.CompletedProcess[str]:
    command = ["make", target, "PYTHON=./python"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("old", "offline", "said"),
    [
        (0, 0, "For the command gossamer in your shell: . .venv/bin/activate"),
        (1, 0, "Gossamer needs Python 3.14 or newer; ./python is Python 3.9.1."),
        (0, 1, "It needs the network"),
    ],
)
def test_making_the_environment_says_what_is_next(
    tmp_path: Path, old: int, offline: int, said: str
) -> None:
    clone(tmp_path, old, offline)
    done = make(tmp_path, "environment")
    assert (done.returncode == 0) == (not old and not offline)
    assert said in done.stdout + done.stderr
    assert (tmp_path / ".venv" / ".made").exists() == (done.returncode == 0)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("targets", "installed"),
    [
        (["demo", "demo"], [FOR_THE_DEMO]),
        *(([target, "demo"], [EVERYTHING]) for target in ("test", "quick", "lint", "docs")),
        *(
            (["demo", target, "demo", target], [FOR_THE_DEMO, EVERYTHING])
            for target in ("test", "quick", "lint", "docs")
        ),
    ],
)
def test_each_target_installs_what_it_lacks_once(
    tmp_path: Path, targets: list[str], installed: list[str]
) -> None:
    clone(tmp_path)
    for target in targets:
        done = make(tmp_path, target)
        assert done.returncode == 0, done.stderr
    assert (tmp_path / "installed").read_text().splitlines() == installed


@pytest.mark.processes
def test_all_checks_of_sites_run_and_are_reported_if_one_fails(tmp_path: Path) -> None:
    clone(tmp_path)
    done = make(tmp_path, "check-sites")
    assert done.returncode != 0
    assert "site_files: passed\nover_ssh: FAILED\nfirst_command: passed\n" in done.stdout
    assert "torchtitan_sites: passed" in done.stdout
