"""A wheel of the Gossamer that runs here, be that from a wheel, an editable install or a clone."""

import base64
import hashlib
import io
import re
import sys
import sysconfig
import tomllib
import zipfile
from collections.abc import Iterable
from functools import cache
from importlib.metadata import requires
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

import gossamer
from gossamer.errors import ConfigError

_PACKAGE = Path(gossamer.__file__).parent


class Wheel(NamedTuple):
    """A wheel's file. Its version ends with a digest, so pip takes no other Gossamer for it."""

    name: str
    content: bytes


@cache
def own_wheel() -> Wheel:
    """Return the wheel."""
    paths = sorted(path for path in _PACKAGE.rglob("*") if "__pycache__" not in path.parts)
    files = {
        f"gossamer/{path.relative_to(_PACKAGE)}": path.read_bytes()
        for path in paths
        if path.is_file()
    }
    needed = requirements(["cluster"])
    digest = hashlib.sha256(repr([_record_of(files), needed]).encode()).hexdigest()
    version = f"{gossamer.__version__}+g{digest[:12]}"
    metadata = ["Metadata-Version: 2.1", "Name: gossamer", f"Version: {version}"]
    metadata += ["Requires-Python: >=3.14", "Provides-Extra: cluster"]
    metadata += [f"Requires-Dist: {requirement}" for requirement in needed]
    info = f"gossamer-{version}.dist-info"
    files[f"{info}/METADATA"] = "\n".join([*metadata, ""]).encode()
    files[f"{info}/WHEEL"] = b"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
    files[f"{info}/entry_points.txt"] = b"[console_scripts]\ngossamer = gossamer.cli:main\n"
    files[f"{info}/RECORD"] = f"{_record_of(files)}{info}/RECORD,,\n".encode()
    content = io.BytesIO()
    with zipfile.ZipFile(content, "w", zipfile.ZIP_DEFLATED) as archive:
        for name, data in files.items():
            archive.writestr(name, data)
    return Wheel(f"gossamer-{version}-py3-none-any.whl", content.getvalue())


def pip_wheel() -> Wheel | None:
    """Return the pip that this Python's `ensurepip` would install, for hosts that have neither."""
    path = _bundled_pip()
    return None if path is None else Wheel(path.name, path.read_bytes())


def pip_command() -> list[str]:
    """Return the words that run pip here; uv's environments have none. Raises `ConfigError`."""
    if find_spec("pip"):
        return [sys.executable, "-Pm", "pip"]
    path = _bundled_pip()
    if path is None:
        raise ConfigError("this machine needs pip to download for the hosts; install python3-pip")
    return [sys.executable, str(path / "pip")]


def requirements(extras: Iterable[str]) -> list[str]:
    """Return Gossamer's requirements, with those of some extras; unknown ones have none."""
    by_extra = _requirements_by_extra()
    lines = []
    for line in (line for extra in ("", *extras) for line in by_extra.get(extra, [])):
        own = re.match(r"gossamer\[(.+?)\]", line)
        lines += requirements(own[1].split(",")) if own else [line]
    return list(dict.fromkeys(lines))


def _bundled_pip() -> Path | None:
    bundled = Path(sysconfig.get_path("stdlib"), "ensurepip", "_bundled")
    folder = Path(sysconfig.get_config_var("WHEEL_PKG_DIR") or bundled)
    return max([*folder.glob("pip-*.whl"), *bundled.glob("pip-*.whl")], default=None)


def _record_of(files: dict[str, bytes]) -> str:
    lines = []
    for name, data in files.items():
        digest = base64.urlsafe_b64encode(hashlib.sha256(data).digest()).rstrip(b"=")
        lines.append(f"{name},sha256={digest.decode()},{len(data)}\n")
    return "".join(lines)


def _requirements_by_extra() -> dict[str, list[str]]:
    pyproject = _PACKAGE.parents[1] / "pyproject.toml"  # of a clone, whose metadata may be old
    if _PACKAGE.parent.name == "src" and pyproject.is_file():
        project = tomllib.loads(pyproject.read_text("utf-8"))["project"]
        return {"": project["dependencies"], **project["optional-dependencies"]}
    by_extra: dict[str, list[str]] = {}
    for line in requires("gossamer") or []:
        marker = re.search(r"""(;| and) *extra == ["'](.+)["']$""", line)
        extra, requirement = (marker[2], line[: marker.start()]) if marker else ("", line)
        by_extra.setdefault(extra, []).append(requirement)
    return by_extra
