"""Lines for the user's terminal, and commands to paste where `.venv/bin` is not on the PATH."""

import os
import re
import shlex
import shutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.metadata import PackageNotFoundError, requires
from pathlib import Path

from gossamer.errors import ConfigError
from gossamer.printing import folded
from gossamer.printing import printable as printable  # noqa: PLC0414


def gossamer_command(*arguments: str | Path) -> str:
    """Return a `gossamer` command line that starts this very installation."""
    started = Path(sys.argv[0])
    python = Path(sys.executable)
    script = started if started.name == "gossamer" else python.with_name("gossamer")
    program = _typed(script) if script.is_file() else f"{_typed(python)} -m gossamer"
    return " ".join([program, *(shlex.quote(str(argument)) for argument in arguments)])


def installed_program(name: str) -> str:
    """Return the way to name another program of this installation, such as torchrun."""
    script = Path(sys.executable).with_name(name)
    return _typed(script) if script.is_file() else name


def install_command(extra: str) -> str:
    """Return the pip command that installs what an extra of pyproject.toml asks for."""
    return f"{_typed(Path(sys.executable))} -m pip install {shlex.join(_packages(extra))}"


@contextmanager
def needs_extra(extra: str, purpose: str) -> Iterator[None]:
    """Turn a failed import of a package of `extra` into a `ConfigError` that says how to get it."""
    try:
        yield
    except ModuleNotFoundError as error:
        cause = _failure_behind(error)
        command = install_command(extra)
        if not isinstance(cause, ModuleNotFoundError):
            reason = " ".join(str(cause).split())  # a library's message may have several lines
            raise ConfigError(
                f"{purpose} needs a package whose import fails ({type(cause).__name__}: {reason}); "
                f"repair it, or install these in a new environment: {command}"
            ) from cause
        package = (cause.name or extra).partition(".")[0]
        raise ConfigError(f"{purpose} needs {package}; install it with: {command}") from None


def _failure_behind(error: BaseException) -> BaseException:
    """Return an import's own error: Transformers wraps any in a nameless `ModuleNotFoundError`."""
    while isinstance(error, ModuleNotFoundError) and not error.name and error.__cause__:
        error = error.__cause__
    return error


def _typed(program: Path) -> str:
    """Return the shortest way to name a program here: found on the PATH, relative, or in full."""
    path = program.absolute()  # not resolved: a venv's python is a link to another one
    found = shutil.which(program.name)
    if found is not None and Path(found).absolute() == path:
        return program.name
    whole = str(path)
    try:
        relative = os.path.relpath(path)
    except FileNotFoundError:  # the working directory was removed
        return shlex.quote(whole)
    return shlex.quote(relative if os.sep in relative and len(relative) < len(whole) else whole)


def _packages(extra: str) -> list[str]:
    """Return the requirements of an extra with their bounds, those of extras in it included."""
    try:
        lines = requires("gossamer") or []
    except PackageNotFoundError:  # run from the sources of a clone
        return [f"{Path(__file__).parents[3]}[{extra}]"]
    found = []
    for line in lines:
        requirement, _, marker = line.partition(";")
        if re.search(rf"extra == ['\"]{extra}['\"]", marker):
            inner = re.fullmatch(r"gossamer\[(.+)\]", requirement.strip())
            found += _packages(inner[1]) if inner else [requirement.strip()]
    return found


def print_note(message: str) -> None:
    """Print a line for people that is not a command's result, on stderr."""
    sys.stderr.write(folded(printable(message, keep="\n\t"), sys.stderr) + "\n")
