"""How a host installs a project's packages: by which tool, from where, and with what log.

Without --setup, pip does it beside the host's own PyTorch, as only pip sees the packages that the
host lends. Otherwise uv makes a whole environment, with the build of PyTorch that it finds for the
driver. All commands that make an environment, also that of --setup, run through a `SetupLog`.

The packages come from what `gossamer send-packages` has sent, or else by pip's settings. uv does
not read those settings, with which providers and labs name their mirrors.
"""

import configparser
import os
import re
import subprocess
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import TypedDict

from gossamer.launch.ssh.host import agent, host_packages, project
from gossamer.launch.ssh.host.folders import CACHE, PACKAGES, PYTHONS, TOOLS, UV, root

PROGRESS_S = 15.0
_LAST_LINES = 8
_TAIL_BYTES = 20_000
_SHOWN_MAX = 120  # characters of a line
_UV_NAMES = {
    "index-url": "UV_DEFAULT_INDEX",
    "extra-index-url": "UV_INDEX",
    "trusted-host": "UV_INSECURE_HOST",
    "cert": "SSL_CERT_FILE",
    "proxy": "ALL_PROXY",
}
_STEP = "installing the packages"
_CHOOSES_BUILD = re.compile(rf"torch *(==.*\+|@)|.*{re.escape(project.PYTORCH_INDEX)}")


class SetupLog:
    """Runs commands in a folder with these variables, and writes their output to `path`."""

    def __init__(self, path: Path, folder: Path, variables: dict[str, str]) -> None:
        self.path = path
        self.folder = folder
        self.variables = variables
        self._began_s = time.monotonic()
        path.unlink(missing_ok=True)

    def run(self, step: str, *words: str) -> None:
        """Run a command, and tell the launcher its last line now and then. Raises `OSError`."""
        with self.path.open("ab") as output:
            start = output.tell()
            process = subprocess.Popen(
                words,
                cwd=self.folder,
                env=self.variables,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
            )
        while process.poll() is None:
            try:
                process.wait(PROGRESS_S)
            except subprocess.TimeoutExpired:
                last = "".join(self._lines_from(start)[-1:])[:_SHOWN_MAX]
                agent.tell(time.monotonic() - self._began_s, last)
        if process.returncode != 0:
            problem = f"{step} has failed with exit code {process.returncode}"
            end = " | ".join(self._lines_from(start)[-_LAST_LINES:])
            raise OSError(f"{problem}; the end of {self.path}: {end}")

    def note(self, text: str) -> None:
        """Add a line."""
        with self.path.open("a") as output:
            print(text, file=output)

    def _lines_from(self, start: int) -> list[str]:
        with self.path.open("rb") as file:
            file.seek(max(start, self.path.stat().st_size - _TAIL_BYTES))
            lines = file.read().decode(errors="replace").splitlines()
        return [line.strip() for line in lines if line.strip()]


def sources_for_pip() -> dict[str, str]:
    """Return the variables that confine pip to the packages that were sent, if there are any."""
    sent = root() / TOOLS / PACKAGES
    return {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": sent.as_uri()} if sent.is_dir() else {}


def sources_for_uv(variables: Mapping[str, str]) -> tuple[list[str], dict[str, str]]:
    """Return the options and the further variables with which uv looks where pip would.

    No address is an option: it may have a password, which `ps` would show.
    """
    settings = _settings_of_pip(variables)
    places = settings.get("find-links", "").split()
    links = {"UV_FIND_LINKS": ",".join(places)} if places else {}
    if settings.get("no-index", "").lower() in ("1", "true", "yes", "on"):
        return ["--no-index"], links
    named = {own: settings[name] for name, own in _UV_NAMES.items() if settings.get(name)}
    return [], links | {
        name: " ".join(v.split()) for name, v in named.items() if name not in variables
    }


def _settings_of_pip(variables: Mapping[str, str]) -> dict[str, str]:
    user = Path(variables.get("XDG_CONFIG_HOME") or Path.home() / ".config")
    files = ["/etc/xdg/pip/pip.conf", "/etc/pip.conf", str(Path.home() / ".pip/pip.conf")]
    files += [str(user / "pip/pip.conf"), variables.get("PIP_CONFIG_FILE", "")]
    parser = configparser.RawConfigParser(strict=False)
    try:
        parser.read([] if files[-1] == os.devnull else files, "utf-8")
    except (configparser.Error, UnicodeError) as error:
        raise OSError(f"its pip.conf is damaged: {error}") from None
    sections = filter(parser.has_section, ("global", "install"))
    pairs = [pair for section in sections for pair in parser.items(section)]
    pairs += [(name[4:], value) for name, value in variables.items() if name.startswith("PIP_")]
    return {name.lower().replace("_", "-"): value for name, value in pairs}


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
    options, sources = sources_for_uv(log.variables)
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
