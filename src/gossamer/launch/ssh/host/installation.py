"""How a host installs a project's packages without --setup.

pip does it beside the host's own PyTorch, as only pip sees the packages that the host lends.
Otherwise uv makes a whole environment, with the build of PyTorch that it finds for the driver.
"""

import re
import sys
from pathlib import Path
from typing import TypedDict

from gossamer.launch.ssh.host import host_packages, package_sources, project
from gossamer.launch.ssh.host.folders import CACHE, PYTHONS, TOOLS, UV, root
from gossamer.launch.ssh.host.setup_log import SetupLog

_STEP = "installing the packages"
_CHOOSES_BUILD = re.compile(rf"torch *(==.*\+|@)|.*{re.escape(project.PYTORCH_INDEX)}")


class Installation(TypedDict):
    """The packages that the launcher has a host install, besides the project's own.

    Args:
        lines: the requirements of Gossamer and its extras.
        python: the version, such as "3.15", if the project does not allow the host's.
    """

    lines: list[str]
    python: str | None


def by_pip(environment: Path, log: SetupLog, wanted: Installation, wheel: Path) -> None:
    """Install into an environment that has pip and the host's packages, whose PyTorch stays."""
    needs = project.needs_of(log.folder)
    kept = f"torch=={host_packages.version_of('torch')}"
    listing = _listing(wheel.parent, [*needs["lines"], *wanted["lines"], kept, _named(wheel)])
    pip = [str(environment / "bin" / "python"), "-Pm", "pip", "install", "--no-compile"]
    log.run(_STEP, *pip, "-r", listing)
    if needs["has_programs"]:
        log.run(_STEP, *pip, "--no-deps", ".")


def by_uv(environment: Path, log: SetupLog, wanted: Installation, wheel: Path) -> None:
    """Make an environment that takes no package from the host's Python."""
    uv = str(root() / TOOLS / UV)
    options, sources = package_sources.for_uv(log.variables)
    defaults = {
        "UV_CACHE_DIR": str(environment.with_name(CACHE)),  # on one disk, files are only linked
        "UV_PYTHON_INSTALL_DIR": str(root() / TOOLS / PYTHONS),
    }
    log.variables = defaults | log.variables | sources
    python = f"--python={wanted['python'] or sys.executable}"
    log.run("making the environment", uv, "venv", "--no-project", python, str(environment))
    log.variables["UV_PYTHON"] = str(environment / "bin" / "python")
    needs = project.needs_of(log.folder)
    lines = needs["lines"]
    if needs["is_for_uv"]:
        target = wheel.with_name("exported.txt")
        log.run("`uv export`", uv, *project.export_words(log.folder, target), *options)
        lines = project.exported(log.folder, target)
    else:  # such files are written for pip, which takes the best version of all indexes
        log.variables.setdefault("UV_INDEX_STRATEGY", "unsafe-best-match")
    override = wheel.with_name("override.txt")  # for packages that require a Gossamer themselves
    override.write_text(_named(wheel), "utf-8")
    install = [uv, "pip", "install", *options, f"--overrides={override}"]
    listing = _listing(wheel.parent, [*lines, *wanted["lines"], _named(wheel)])
    is_chosen = "UV_TORCH_BACKEND" in log.variables or any(map(_CHOOSES_BUILD.match, lines))
    is_offline = "--no-index" in [*options, *lines]
    if is_chosen or is_offline or not _installs_for_driver(log, [*install, "-r", listing]):
        log.run(_STEP, *install, "-r", listing)
    if needs["has_programs"]:
        log.run(_STEP, *install, "--no-deps", ".")


def _installs_for_driver(log: SetupLog, words: list[str]) -> bool:
    """Install with a build from PyTorch's own index; a host behind a mirror may not reach that."""
    try:
        log.run(_STEP, *words, "--torch-backend=auto")
    except OSError:
        log.note("repeated without PyTorch's own index")
        return False
    return True


def _named(wheel: Path) -> str:
    return f"gossamer @ {wheel.as_uri()}"


def _listing(folder: Path, lines: list[str]) -> str:
    path = folder / "packages.txt"
    path.write_text("\n".join(lines), "utf-8")
    return str(path)
