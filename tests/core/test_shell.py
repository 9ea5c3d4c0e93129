"""Commands for the user to paste: a new shell runs this installation, and pip installs extras."""

import os
import shlex
import subprocess
import sys
import tomllib
from importlib.metadata import PackageNotFoundError
from pathlib import Path

import pytest

from gossamer.core import shell
from gossamer.errors import ConfigError

ROOT = Path(__file__).parents[2]


def make_program(path: Path) -> Path:
    """Write a program that prints its own folder's name and its arguments, one a line."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\nprintf '%s\\n' {shlex.quote(path.parent.name)} \"$@\"\n")
    path.chmod(0o755)
    return path


@pytest.fixture
def installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The folder of this installation's programs, and another installation on the PATH."""
    monkeypatch.chdir(tmp_path)
    other = make_program(tmp_path / "other" / "gossamer").parent
    make_program(other / "python")
    here = make_program(tmp_path / "my venv" / "gossamer").parent
    monkeypatch.setenv("PATH", f"{other}:/usr/bin:/bin")
    monkeypatch.setattr(sys, "executable", str(make_program(here / "python")))
    monkeypatch.setattr(sys, "argv", ["-c"])
    return here


def pasted(command: str) -> list[str]:
    """Return what a new shell in this folder prints for a command."""
    done = subprocess.run(["sh", "-c", command], capture_output=True, text=True, check=True)
    return done.stdout.splitlines()


@pytest.mark.processes
def test_a_new_shell_runs_this_installation(
    installed: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    command = shell.gossamer_command("report", Path("runs/a b"))
    assert command == "'my venv/gossamer' report 'runs/a b'"
    assert pasted(command) == ["my venv", "report", "runs/a b"]
    monkeypatch.setenv("PATH", f"{installed}:{os.environ['PATH']}")
    command = shell.gossamer_command("report", Path("runs/a b"))
    assert command == "gossamer report 'runs/a b'"
    assert pasted(command) == ["my venv", "report", "runs/a b"]


def test_a_removed_working_directory_is_no_obstacle(installed: Path, tmp_path: Path) -> None:
    (tmp_path / "gone").mkdir()
    os.chdir(tmp_path / "gone")
    (tmp_path / "gone").rmdir()
    assert shell.gossamer_command("demo") == f"'{installed}/gossamer' demo"


@pytest.mark.processes
def test_a_script_elsewhere_is_the_one_that_was_started(
    installed: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`pip install --user` puts it far from the interpreter."""
    monkeypatch.setattr(sys, "argv", [str(make_program(installed.parent / "user" / "gossamer"))])
    assert pasted(shell.gossamer_command("doctor")) == ["user", "doctor"]


@pytest.mark.processes
def test_without_a_script_the_interpreter_runs_the_module(installed: Path) -> None:
    (installed / "gossamer").unlink()
    assert pasted(shell.gossamer_command("doctor")) == ["my venv", "-m", "gossamer", "doctor"]


def extras() -> dict[str, list[str]]:
    """Return the requirements of pyproject.toml's extras, with `gossamer[...]` replaced by its."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    found: dict[str, list[str]] = project["optional-dependencies"]
    found = {name: [line.partition(";")[0] for line in lines] for name, lines in found.items()}
    inner = {f"gossamer[{name}]": packages for name, packages in found.items()}

    def expanded(packages: list[str]) -> list[str]:
        return [p for q in packages for p in (expanded(inner[q]) if q in inner else [q])]

    return {name: expanded(packages) for name, packages in found.items()}


@pytest.mark.processes
@pytest.mark.parametrize(("extra", "packages"), extras().items())
def test_pip_is_given_the_packages_of_an_extra(
    installed: Path, extra: str, packages: list[str]
) -> None:
    assert pasted(shell.install_command(extra)) == ["my venv", "-m", "pip", "install", *packages]


@pytest.mark.processes
def test_the_sources_of_a_clone_install_their_extras(
    installed: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def missing(name: str) -> list[str]:
        raise PackageNotFoundError(name)

    monkeypatch.setattr(shell, "requires", missing)
    assert pasted(shell.install_command("cluster"))[-1] == f"{ROOT}[cluster]"


@pytest.mark.extended
def test_a_missing_package_is_named_with_what_installs_it(installed: Path) -> None:
    with (
        pytest.raises(ConfigError, match=r"^a run needs no_such; .* -m pip install 'grpcio>=.*'$"),
        shell.needs_extra("cluster", "a run"),
    ):
        import no_such.module  # noqa: F401


@pytest.mark.parametrize(
    ("cause", "expected"),
    [
        (ModuleNotFoundError(name="tokenizers.models"), "needs tokenizers; install it with"),
        (RuntimeError("built for\nanother PyTorch"), "RuntimeError: built for another PyTorch"),
    ],
)
def test_a_lazy_import_is_reported_by_its_cause(cause: Exception, expected: str) -> None:
    inner = ModuleNotFoundError("Could not import module 'PreTrainedModel'")
    inner.__cause__ = cause
    with pytest.raises(ConfigError, match=expected), shell.needs_extra("hf", "a model"):
        raise ModuleNotFoundError("Could not import module 'Trainer'") from inner
