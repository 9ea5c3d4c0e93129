"""The Python environment in which a node runs: the host's own, or one that is made for the project.

One of the latter is made by --setup or an `installation`, in PROJECT/environments/KEY. The key is
a digest of all that it is made from, so it never changes once it is ready.

That includes the `dependency_files` of the copy: the usual ones at its top, and all that the
command of --setup names, also through lists of requirements and shell scripts. Of a named folder,
a Python project counts whole, and else only the packages in it.
"""

import base64
import hashlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from importlib.metadata import Distribution, distributions
from pathlib import Path
from typing import NotRequired, TypedDict
from urllib.parse import unquote, urlsplit

from gossamer.launch.ssh.host import code_copy, host_packages, installation
from gossamer.launch.ssh.host.folders import (
    CODE,
    ENVIRONMENTS,
    TOOLS,
    USES,
    UV,
    project_of,
    remove_tree,
    root,
    use,
    wait_for_lock,
    write_private,
)
from gossamer.launch.ssh.host.installation import SetupLog

PROJECT_FILES = ("pyproject.toml", "setup.py", "setup.cfg")
_USUAL = re.compile(
    r"(requirements|constraints)[^/]*\.txt|(uv|poetry|pdm|Pipfile)\.lock|uv\.toml|\.python-version"
)
_NAMES_OTHERS = (".txt", ".in", ".sh")
_PACKAGES = (".whl", ".tar.gz", ".zip")
# Around a path, as in --requirement=a.txt, -ra.txt, file:lib, $PWD/a.txt or ./lib[extra].
_DECORATION = re.compile(r"^(--?[\w-]+=|\w+=|-[rcef](?=.))?(file:|\$\{?PWD\}?/)?|\[[^\]]*\]$")
_LINK = "environment"
_READY = "import-roots.json"  # written last
_REPEATED = "repeated without the host's packages, as the environment has its own PyTorch"


def dependency_files(code: Path, copied: list[str], command: str) -> list[str]:
    """Return their names, which are among the `copied` ones."""
    known = set(copied)
    found = {name for name in known if name in PROJECT_FILES or _USUAL.fullmatch(name)}
    found |= _named_in(command, "", known)
    unread = set(found)
    while unread:
        name = unread.pop()
        if name.endswith(_NAMES_OTHERS) and (code / name).is_file():
            text = (code / name).read_text("utf-8", "replace")
            further = _named_in(text, str(Path(name).parent), known) - found
            found |= further
            unread |= further
    return sorted(found)


def _named_in(text: str, folder: str, known: set[str]) -> set[str]:
    """Return the files that a text names, from the copy's top or from its own `folder`."""
    named = set()
    for word in set(_words_in(text)):
        path = _DECORATION.sub("", word)
        for name in {os.path.normpath(path), os.path.normpath(Path(folder, path))}:
            below = {other for other in known if other.startswith(f"{name}/")}
            if name in known:
                named.add(name)
            elif any(f"{name}/{file}" in below for file in PROJECT_FILES):
                named |= below
            else:
                named |= {other for other in below if other.endswith(_PACKAGES)}
    return named


def _words_in(text: str) -> Iterator[str]:
    for line in text.splitlines():
        words = shlex.shlex(line, posix=True, punctuation_chars=True)
        words.whitespace_split = True
        try:
            yield from words
        except ValueError:  # a quote that goes on in the next line
            yield from line.split()


class Setup(TypedDict):
    """The inputs from which an environment is made.

    Args:
        site: the name of the node in whose code the command runs.
        wheel_name: that of the launcher's Gossamer, which has a digest of its files.
        installation: what is done in place of the command, without --setup.
    """

    command: str
    site: str
    wheel_name: str
    variables: dict[str, str]
    installation: NotRequired[installation.Installation]


def python_of(folder: Path) -> str:
    """Return the Python of a node."""
    environment = _environment_of(folder)
    return str(environment / "bin" / "python") if environment else sys.executable


def variables_of(folder: Path, code: Path, import_roots: list[str]) -> dict[str, str]:
    """Return the variables by which a node's programs find its environment, and import its copy."""
    environment = _environment_of(folder)
    variables = {}
    if environment:
        variables = _activation(environment)
        if _is_synced(environment):  # or `uv run` would change it under other runs
            variables["UV_NO_SYNC"] = "1"
        import_roots = [*import_roots, *json.loads((environment / _READY).read_bytes())]
    if import_roots:
        paths = [str(code / name) for name in dict.fromkeys(import_roots)]
        variables["PYTHONPATH"] = os.pathsep.join(paths)
    return variables


def release() -> str | None:
    """Return the version of the Gossamer that the host's own Python imports; None without one."""
    words = [sys.executable, "-Pc", "import gossamer; print(gossamer.__version__)"]
    done = subprocess.run(words, input="", capture_output=True, text=True, check=False)
    return None if done.returncode else done.stdout.strip().rpartition("\n")[2]


def use_own(folder: Path) -> None:
    """Let a node run in the host's own Python."""
    (folder / USES / _LINK).unlink(missing_ok=True)


def reuse(folder: Path, setup: Setup) -> bool:
    """Give a node the environment of a setup, if that is ready; return whether it is."""
    environment = _place_of(folder, setup)
    if not _is_ready(environment):
        return False
    use(folder, _LINK, environment)
    return True


def make(folder: Path, setup: Setup, wheels: dict[str, str], by_uv: bool = False) -> None:
    """Make the environment of a setup, and give it to a node.

    Args:
        wheels: in base64, by name: Gossamer, and pip if the launcher has it.
        by_uv: an installation takes nothing from the host's Python.
    """
    environment = _place_of(folder, setup)
    environment.parent.mkdir(exist_ok=True)
    site = folder.with_name(setup["site"])
    with wait_for_lock(environment.with_suffix(".lock")):
        if not _is_ready(environment):
            remove_tree(environment)  # what an interrupted attempt has left
            outputs_before = code_copy.outputs(site)
            try:
                with tempfile.TemporaryDirectory() as sent:
                    for name, content in wheels.items():
                        Path(sent, name).write_bytes(base64.b64decode(content))
                    _build(environment, site, setup, Path(sent), by_uv)
            except OSError:
                remove_tree(environment)
                raise
            finally:
                code_copy.note_set_up(site, outputs_before)
    use(folder, _LINK, environment)


def _is_ready(environment: Path) -> bool:
    python = environment / "bin" / "python"
    has_lost_python = python.is_symlink() and not python.exists()  # as with a container's disk
    return (environment / _READY).exists() and not has_lost_python


def _is_synced(environment: Path) -> bool:
    """Return whether uv has installed packages in an environment."""
    installers = host_packages.packages_of(environment).glob("*.dist-info/INSTALLER")
    return any(path.read_bytes().strip() == b"uv" for path in installers)


def _environment_of(folder: Path) -> Path | None:
    link = folder / USES / _LINK
    if not link.is_symlink():
        return None
    return project_of(folder) / ENVIRONMENTS / link.readlink().name


def _activation(environment: Path) -> dict[str, str]:
    with_uv = (root() / TOOLS / UV).parent
    folders = [environment / "bin", os.environ.get("PATH", os.defpath), with_uv]
    return {
        "VIRTUAL_ENV": str(environment),
        "UV_PROJECT_ENVIRONMENT": str(environment),  # uv's projects ignore the former
        "PATH": os.pathsep.join(map(str, folders)),
    }


def _place_of(folder: Path, setup: Setup) -> Path:
    site = folder.with_name(setup["site"])
    names = dependency_files(site / CODE, code_copy.copied(site), setup["command"])
    files = {name: _digest_of(site / CODE / name) for name in names}
    sources: list[object] = [setup["command"], setup["wheel_name"], files, host_packages.identity()]
    sources.append(setup.get("installation"))
    key = hashlib.sha256(json.dumps(sources).encode()).hexdigest()[:16]
    return project_of(folder) / ENVIRONMENTS / key


def _digest_of(path: Path) -> str:
    if path.is_file():
        with path.open("rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    return str(path.readlink()) if path.is_symlink() else ""  # a link to data names its version


def _build(environment: Path, site: Path, setup: Setup, wheels: Path, by_uv: bool) -> None:
    variables = os.environ | installation.sources_for_pip() | setup["variables"]
    log = SetupLog(site / "setup.log", site / CODE, variables | _activation(environment))
    wheel = wheels / setup["wheel_name"]
    if by_uv:
        installation.by_uv(environment, log, setup["installation"], wheel)
    else:
        venv = ["-m", "venv", "--without-pip", str(environment)]
        log.run("`python -m venv`", sys.executable, *venv)
        host_packages.lend_to(environment)
        if "installation" in setup:
            _provide_pip(environment, log, wheels)
            installation.by_pip(environment, log, setup["installation"], wheel)
        else:
            _set_up(environment, log, setup["command"], wheel)
    write_private(environment / _READY, json.dumps(_import_roots(environment, site)))


def _set_up(environment: Path, log: SetupLog, command: str, wheel: Path) -> None:
    def install(step: str) -> None:
        _provide_pip(environment, log, wheel.parent)
        pip = [str(environment / "bin" / "python"), "-Pm", "pip", "install"]
        # The command may need Gossamer, and its versions of Gossamer's requirements come first.
        only_itself = ["--no-deps", "--no-index", "--no-compile"]
        log.run("--setup: installing Gossamer", *pip, *only_itself, str(wheel))
        log.run(step, shutil.which("bash") or "sh", "-c", command)
        _provide_pip(environment, log, wheel.parent)  # `uv sync` may have removed it, and Gossamer
        log.run("--setup: installing Gossamer's requirements", *pip, f"{wheel}[cluster]")

    paths_before = set(log.folder.rglob("*"))
    option = f"--setup {shlex.quote(command)}"
    try:
        install(option)
    except OSError:
        if not host_packages.mixes_pytorches(environment):  # which may be the cause
            raise
    if host_packages.mixes_pytorches(environment):
        # pip has skipped what the host has, so the command must run again.
        host_packages.stop_lending_to(environment)
        _remove_new_paths(log.folder, paths_before)
        log.note(f"--setup: {_REPEATED}")
        install(f"{option} ({_REPEATED})")


def _provide_pip(environment: Path, log: SetupLog, wheels: Path) -> None:
    python = str(environment / "bin" / "python")
    if not _can_import(python, "pip", log.variables):
        log.run("installing pip", python, *_pip_installer(python, wheels, log.variables))


def _remove_new_paths(code: Path, before: set[Path]) -> None:
    """Remove what a command has added to the copy, over which its `git clone` would fail."""
    for path in sorted(set(code.rglob("*")) - before):
        if path.is_dir() and not path.is_symlink():
            remove_tree(path)
        else:
            path.unlink(missing_ok=True)


def _can_import(python: str, module: str, variables: dict[str, str]) -> bool:
    words = [python, "-Pc", f"import {module}"]
    done = subprocess.run(words, env=variables, input=b"", capture_output=True, check=False)
    return done.returncode == 0


def _pip_installer(python: str, wheels: Path, variables: dict[str, str]) -> list[str]:
    """Return the arguments with which a Python installs pip; Debian's lacks `ensurepip`."""
    if _can_import(python, "ensurepip", variables):
        return ["-Pm", "ensurepip", "--default-pip"]
    wheel = next(wheels.glob("pip-*.whl"), None)
    if wheel is None:
        raise OSError(
            "neither this host's Python nor the launcher's has `ensurepip`; install "
            "python3-venv on one of them"
        )
    return [str(wheel / "pip"), "install", "--no-index", "--ignore-installed", str(wheel)]


def _import_roots(environment: Path, site: Path) -> list[str]:
    """Return the folders of the copy from which the command has installed packages.

    Later runs import those from their own copies, and not as they were at the installation.
    """
    code = (site / CODE).resolve()
    packages = host_packages.packages_of(environment)
    lines = [line for path in packages.glob("*.pth") for line in _lines_of(path)]
    roots = [Path(line) for line in lines if line.startswith("/")]  # of editable installations
    copied = [code / name for name in code_copy.copied(site)]
    for distribution in distributions(path=[str(packages)]):
        origin = json.loads(distribution.read_text("direct_url.json") or "{}")
        if "dir_info" in origin:
            project = Path(unquote(urlsplit(origin["url"]).path)).resolve()
            sources = [path for path in copied if path.is_relative_to(project)]
            roots += _roots_of(distribution, sources)
    resolved = dict.fromkeys(path.resolve() for path in roots)
    return [str(path.relative_to(code)) for path in resolved if path.is_relative_to(code)]


def _lines_of(path: Path) -> list[str]:
    return path.read_text("utf-8", "surrogateescape").splitlines()


def _roots_of(distribution: Distribution, sources: list[Path]) -> list[Path]:
    """Return the folders among its project's `sources` that hold a distribution's packages."""
    files = distribution.files or []
    if any(file.suffix == ".so" for file in files):  # the copy lacks its compiled parts
        return []
    names = {file.parts[0].removesuffix(".py") for file in files}
    names.update((distribution.read_text("top_level.txt") or "").split())
    roots = []
    for name in sorted(names):
        homes = [path.parent for path in sources if path.name == f"{name}.py"]
        homes += [path.parents[1] for path in sources if path.parts[-2:] == (name, "__init__.py")]
        if homes:
            roots.append(min(homes, key=lambda home: len(home.parts)))
    return roots
