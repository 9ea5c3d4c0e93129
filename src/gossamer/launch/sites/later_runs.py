"""The runs that `--new-run` begins with the same site files.

Each has a *stamp*, the UTC time of its beginning, which names its folder and its place in the
bucket; the first run's is empty. A machine takes the latest stamp that it knows, and never goes
back. No file of an earlier run is moved.
"""

import re
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from pathlib import Path

from gossamer.errors import GossamerError
from gossamer.notices import notify
from gossamer.runtime.membership.protocol import STAMP

RUN_NAME = "prepared-run.txt"  # in each run's folder
_FORMAT = "%Y%m%d-%H%M%S"


class LaterRun(GossamerError):
    """Raised when a site learns of a later run, which it then joins."""

    def __init__(self, stamp: str) -> None:
        self.stamp = stamp


def run_name(prepared: str, stamp: str) -> str:
    """Return a run's name; `prepared` is the name in its site files."""
    return f"{prepared}-{stamp}" if stamp else prepared


def run_folder(out: Path, prepared: str, stamp: str) -> Path:
    """Return a run's folder: beside one that has a run's name, and inside any other `out`."""
    return _root(out, prepared) / run_name(prepared, stamp) if stamp else out


def stamp_in(out: Path, prepared: str) -> str:
    """Return the stamp of the latest run that has a folder here."""
    folders = _root(out, prepared).glob(f"{prepared}-*")
    return latest(folder.name.removeprefix(f"{prepared}-") for folder in folders)


def latest(names: Iterable[str]) -> str:
    """Return the latest stamp among some names."""
    return max((name for name in names if re.fullmatch(STAMP, name)), default="")


def stamp_after(stamp: str) -> str:
    """Return the stamp of a new run, which is the later one even if a clock was wrong."""
    following = stamp and f"{datetime.strptime(stamp, _FORMAT) + timedelta(seconds=1):{_FORMAT}}"
    return max(f"{datetime.now(UTC):{_FORMAT}}", following)


def warn_of_later_run(source: str, names: Iterable[str]) -> None:
    """Warn if a run's folder or URL, which has these names, also holds a later run."""
    if name := max((name for name in names if re.search(f"{STAMP}$", name)), default=""):
        notify("later_run", f"this is the first run in {source}; the latest is in its {name}/")


def _root(out: Path, prepared: str) -> Path:
    return out.parent if re.fullmatch(f"{re.escape(prepared)}(-{STAMP})?", out.name) else out
