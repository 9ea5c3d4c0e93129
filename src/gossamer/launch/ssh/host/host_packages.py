"""What lets a new environment use the packages of the host's own Python, such as its PyTorch.

`venv --system-site-packages` does not do: that Python may itself be in an environment, and its
programs, such as torchrun, would not see the new one's packages.
"""

import shlex
import site
import sys
import sysconfig
from importlib.metadata import PackageNotFoundError, distributions, entry_points, requires, version
from pathlib import Path
from typing import TypedDict

_PATHS_FILE = "zz-host-packages.pth"  # read last
# To a shell this starts the environment's Python; to Python it is a string.
_HEAD = """#!/bin/sh
'''exec' "$(dirname -- "$0")/python" "$0" "$@"
' '''
"""
_ENTRY_POINT = """import sys
from importlib.metadata import EntryPoint

if __name__ == "__main__":
    sys.exit(EntryPoint({name!a}, {value!a}, "console_scripts").load()())
"""


class Installed(TypedDict):
    """A package's version and its requirements."""

    version: str
    requires: list[str]


def describe(packages: list[str]) -> dict[str, Installed]:
    """Return those of some packages that the host's Python has."""
    return {
        name: Installed(version=found, requires=requires(name) or [])
        for name in packages
        if (found := version_of(name))
    }


def version_of(package: str) -> str | None:
    """Return the version of a package of the host's Python; None if it lacks that."""
    try:
        return version(package)
    except PackageNotFoundError:
        return None


def identity() -> list[str | None]:
    """Return what an environment takes from the host, so that it is made anew when that changes."""
    return [sys.executable, sys.version, version_of("torch"), *_site_folders()]


def packages_of(environment: Path) -> Path:
    """Return the folder of an environment's own packages."""
    usual = Path(sysconfig.get_path("purelib", "venv", {"base": str(environment)}))
    # uv makes the environment anew if the project asks for another Python.
    return next(environment.glob("lib/python*/site-packages"), usual)


def lend_to(environment: Path) -> None:
    """Let an environment import the host's packages after its own, and run their programs."""
    lines = [f"import site; site.addsitedir({folder!a})\n" for folder in _site_folders()]
    (packages_of(environment) / _PATHS_FILE).write_text("".join(lines))
    for name, text in _programs().items():
        path = environment / "bin" / name
        if not path.exists():
            path.write_text(text, "utf-8", "surrogateescape")
            path.chmod(0o755)


def mixes_pytorches(environment: Path) -> bool:
    """Return whether an environment has its own PyTorch, and sees packages made for the host's."""
    packages = packages_of(environment)
    has_own = any(distributions(name="torch", path=[str(packages)]))
    return has_own and (packages / _PATHS_FILE).exists() and version_of("torch") is not None


def stop_lending_to(environment: Path) -> None:
    """Undo `lend_to`. The scripts of pip stay, so that `pip` never means the host's."""
    (packages_of(environment) / _PATHS_FILE).unlink()
    for name, text in _programs().items():
        path = environment / "bin" / name
        is_lent = path.is_file() and path.read_bytes() == text.encode("utf-8", "surrogateescape")
        if is_lent and name.rstrip("0123456789.") != "pip":
            path.unlink()


def _site_folders() -> list[str]:
    known = (*site.getsitepackages(), site.getusersitepackages())
    return [folder for folder in sys.path if folder in known]


def _programs() -> dict[str, str]:
    """Return, by name, scripts that run the host's Python programs in the environment."""
    programs = {}
    for scheme in (sysconfig.get_default_scheme(), sysconfig.get_preferred_scheme("user")):
        for path in filter(_is_own_script, Path(sysconfig.get_path("scripts", scheme)).glob("*")):
            python = '"$(dirname -- "$0")/python"'
            programs[path.name] = f'#!/bin/sh\nexec {python} {shlex.quote(str(path))} "$@"\n'
    for entry in reversed(list(entry_points(group="console_scripts"))):
        programs[entry.name] = _HEAD + _ENTRY_POINT.format(name=entry.name, value=entry.value)
    return programs


def _is_own_script(path: Path) -> bool:
    """Return whether a file is a script that names the host's Python, as `deepspeed` is."""
    try:
        with path.open("rb") as file:
            return file.read(300).startswith(
                b"#!" + bytes(Path(sys.executable).with_name("python"))
            )
    except OSError:
        return False
