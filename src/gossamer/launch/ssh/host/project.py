"""The packages that a project names in its uv.lock, pyproject.toml and requirements.txt.

Gossamer itself is taken out of them, as a host gets the launcher's own.
"""

import re
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any, TypedDict
from urllib.parse import urlsplit

from gossamer.launch.ssh.host.folders import CODE

PYPROJECT = "pyproject.toml"
UV_LOCK = "uv.lock"
REQUIREMENTS = "requirements.txt"
PYTORCH_INDEX = "download.pytorch.org"
_PYTORCH = ("torch", "torchvision", "torchaudio")  # which have a build for each driver
_GOSSAMER = re.compile(r"gossamer(?![\w.-]) *(\[(?P<extras>[^\]]*)\])?|.*#egg=gossamer\b", re.I)
_ITSELF = re.compile(r"((-e|--editable)[ =]*)?\./?")
_WITH_PATH = re.compile(
    r"(?P<option>-[rcf]|--requirement|--constraint|--find-links)[ =]*(?P<path>.+)"
)
_COMMENT = re.compile(r"(^|\s)#.*")


class Needs(TypedDict):
    """A project's requirements for its environment.

    Args:
        files: those that name packages.
        lines: what they name, as in a file of requirements; of a lock only the project's own.
        constraints: the lines of the files that they name with `-c`.
        forks: the packages that uv takes from a path or an address, not from an index.
        extras: those of Gossamer that they name.
        locked: the versions in uv.lock, by package.
        python: the versions of Python that it allows, such as ">=3.12".
        is_for_uv: only uv can tell where its packages come from.
        has_programs: it declares commands, and so must itself be installed.
    """

    files: list[str]
    lines: list[str]
    constraints: list[str]
    forks: list[str]
    extras: list[str]
    locked: dict[str, list[str]]
    python: str
    is_for_uv: bool
    has_programs: bool


def needs_of_copy(folder: Path, site: str) -> Needs:
    """Return the needs of the code in which a node runs."""
    return needs_of(folder.with_name(site) / CODE)


def needs_of(code: Path) -> Needs:
    """Return the needs of the project in a folder. Raises `OSError` for a damaged file."""
    pyproject = _table_in(code / PYPROJECT)
    project = pyproject.get("project", {})
    uv_settings = pyproject.get("tool", {}).get("uv", {})
    locked: dict[str, list[str]] = {}
    for package in _locked_packages(code) if project else []:
        locked.setdefault(package["name"], []).append(package["version"])
    lines = list(project.get("dependencies", []))
    files = [UV_LOCK] if locked else [PYPROJECT] if lines else []
    is_for_uv = bool(files) and (bool(locked) or "sources" in uv_settings or "index" in uv_settings)
    if not is_for_uv and (code / REQUIREMENTS).is_file():
        listed = list(_lines_in(code / REQUIREMENTS, []))
        is_declared = "dependencies" in project  # then the copy is all that `-e .` adds
        lines += [line for line in listed if not (is_declared and _ITSELF.fullmatch(line))]
        files.append(REQUIREMENTS)
    has_poetry = "dependencies" in pyproject.get("tool", {}).get("poetry", {})
    if not files and ("dependencies" in project.get("dynamic", []) or has_poetry):
        files, lines = [PYPROJECT], ["."]  # only its build can tell
    extras = [found["extras"] or "" for found in map(_GOSSAMER.match, lines) if found]
    return Needs(
        files=files,
        lines=[line for line in lines if not _GOSSAMER.match(line)],
        constraints=list(_constraints_in(lines, [])),
        forks=[name for name, source in uv_settings.get("sources", {}).items() if _is_fork(source)],
        extras=sorted(set(" ".join(extras).replace(",", " ").split())),
        locked=locked,
        python=str(project.get("requires-python", "")),
        is_for_uv=is_for_uv,
        has_programs=bool(project.get("scripts")),
    )


def export_words(code: Path, target: Path) -> list[str]:
    """Return the arguments with which uv writes a project's packages to a file, for `exported`."""
    words = ["export", "--quiet", f"--output-file={target}", "--no-hashes", "--no-annotate"]
    words += ["--no-emit-project", "--no-emit-package=gossamer"]
    words += [f"--prune={name}" for name in _PYTORCH]
    return [*words, "--frozen"] if (code / UV_LOCK).exists() else words


def exported(code: Path, target: Path) -> list[str]:
    """Return the lines that uv has written, with their indexes and any build of their PyTorch."""
    packages = _locked_packages(code)
    lines = list(_lines_in(target, []))
    for name in _PYTORCH:
        versions = [each["version"].partition("+")[0] for each in packages if each["name"] == name]
        lines += [f"{name}=={version}" for version in versions[-1:]]  # the newest is the last
    registries = (package["source"].get("registry") for package in packages)
    for registry in dict.fromkeys(filter(None, registries)):
        address = urlsplit(registry)
        if not address.scheme:
            lines.append(f"--find-links {(code / registry).absolute().as_uri()}")
        elif address.hostname not in ("pypi.org", PYTORCH_INDEX):
            lines.append(f"--extra-index-url {registry}")
    return lines


def build_requirements(code: Path) -> list[str]:
    """Return the packages that the project's own installation needs."""
    return list(_table_in(code / PYPROJECT).get("build-system", {}).get("requires", ["setuptools"]))


def _constraints_in(lines: list[str], including: list[Path]) -> Iterator[str]:
    """Yield the lines of the local files of constraints that these lines name."""
    for option, _, address in (line.partition(" ") for line in lines):
        if option in ("-c", "--constraint") and address.startswith("file:///"):
            path = Path.from_uri(address).resolve()
            if path.is_file() and path not in including:  # the installer tells of a missing one
                own = list(_lines_in(path, []))
                yield from own
                yield from _constraints_in(own, [*including, path])


def _is_fork(source: Any) -> bool:
    by_platform = source if isinstance(source, list) else [source]
    return any(isinstance(each, dict) and "index" not in each for each in by_platform)


def _locked_packages(code: Path) -> list[dict[str, Any]]:
    return [each for each in _table_in(code / UV_LOCK).get("package", []) if "version" in each]


def _table_in(path: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(path.read_text("utf-8", "replace")) if path.is_file() else {}
    except tomllib.TOMLDecodeError as error:
        raise OSError(f"{path.name} is no valid TOML: {error}") from None


def _lines_in(path: Path, including: list[Path]) -> Iterator[str]:
    """Yield the lines of a file of requirements and those it includes, valid in any other file."""
    if path.resolve() in including:
        return
    content = path.read_bytes()
    is_from_windows = content.startswith((b"\xff\xfe", b"\xfe\xff"))  # PowerShell's `pip freeze >`
    text = content.decode("utf-16" if is_from_windows else "utf-8-sig", "replace")
    uncommented = "\n".join(_COMMENT.sub("", line) for line in text.splitlines())
    for line in filter(None, map(str.strip, uncommented.replace("\\\n", " ").splitlines())):
        found = _WITH_PATH.fullmatch(line)
        if not found or "://" in line:
            yield line
            continue
        named = path.absolute().parent / found["path"].strip("'\"")
        if found["option"] in ("-r", "--requirement"):
            yield from _lines_in(named, [*including, path.resolve()])
        else:
            yield f"{found['option']} {named.as_uri()}"
