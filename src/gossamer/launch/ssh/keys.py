"""The keys of a run over SSH: its certificate authority, its site files, and its tunnels' key.

People pass a run's folder on, so the keys are in the user's own state folder. The run's folder has
all else that was prepared. So a run whose keys are lost, as on another machine, resumes with new
ones.
"""

import os
import secrets
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Literal

from pydantic import BaseModel, Field

from gossamer.core.files.atomic import HOSTS_JSON, write_atomically
from gossamer.core.shell import gossamer_command
from gossamer.errors import ConfigError
from gossamer.launch.sites.site_file import (
    COORDINATOR_FILE,
    PreparedSettings,
    RunOverSsh,
    SiteFile,
    read_site_file,
)
from gossamer.notices import notify
from gossamer.stored.runs import keys_in_run_folder

PREPARED_JSON = "prepared.json"  # in the run's folder


class _Prepared(BaseModel):
    """The content of `PREPARED_JSON`.

    Args:
        keys: the name of their folder.
        run, settings: as in the coordinator's site file.
        owner: the name by which a bucket knows the keys; see `cluster.bucket.owner`.
        former_owner: that of the lost keys which these replace.
    """

    version: Literal[1] = 1
    keys: str = Field(pattern=r"^[0-9a-f]+$")
    run: str
    settings: PreparedSettings | None
    owner: str
    former_owner: str | None = None


def prepared_file(folder: Path) -> Path | None:
    """Return the file that was written when a run over SSH was prepared; None in other folders."""
    files = (folder / name for name in (PREPARED_JSON, COORDINATOR_FILE))  # the latter beside keys
    return next(filter(Path.is_file, files), None) if (folder / HOSTS_JSON).is_file() else None


def folder_of(folder: Path) -> Path:
    """Return the folder that has a run's keys. Raises `ConfigError` if this machine lacks them."""
    prepared = _read(folder)
    if prepared is None:  # see `move_out`
        return folder
    place = _root() / prepared.keys
    if not place.is_dir():
        raise ConfigError(
            f"the keys of {folder} are not in {place}; use the machine and login that launched the "
            f"run, or stop it, after which a resume makes new keys: "
            f"{gossamer_command('stop', folder)}"
        )
    return place


def coordinator_file(folder: Path, *, may_be_expired: bool = False) -> SiteFile:
    """Return the site file of a run's coordinator. Raises `ConfigError`."""
    return read_site_file(folder_of(folder) / COORDINATOR_FILE, may_be_expired=may_be_expired)


def former_owner(folder: Path) -> str | None:
    """Return the lost keys from which a run's coordinator may take its bucket over."""
    prepared = _read(folder)
    return prepared.former_owner if prepared else None


@contextmanager
def preparing(folder: Path) -> Iterator[tuple[Path, RunOverSsh]]:
    """Yield the folder and the run for `prepare_run`, and then record what that has written."""
    kept = _read(folder)
    is_new = kept is None or not (_root() / kept.keys).is_dir()
    place = _new_place() if is_new else folder_of(folder)
    name, settings = (kept.run, kept.settings) if kept else (None, None)
    replaced = kept.former_owner if kept else None
    try:
        yield place, RunOverSsh(folder, name, settings)
    except BaseException:
        if is_new:
            shutil.rmtree(place)
        raise
    if kept and is_new:
        replaced = kept.owner
        text = f"the run's keys are not on this machine, so it gets new ones in {place}"
        notify("new_keys", text, severity="info")
    _record(folder, place, replaced)


def move_out(folder: Path) -> None:
    """Take the keys out of a run's folder, if it has any; see `keys_in_run_folder`."""
    paths = keys_in_run_folder(folder)
    if paths and _read(folder) is None:
        place = _new_place()
        for path in paths:
            path.copy_into(place, preserve_metadata=True)
        _record(folder, place, None)
    for path in paths:  # only now, so that a crash loses none
        if path.is_dir():
            shutil.rmtree(path)
        else:
            path.unlink()


def remove(folder: Path) -> None:
    """Delete the keys of a run that cannot be resumed any more."""
    move_out(folder)
    prepared = _read(folder)
    if prepared and (_root() / prepared.keys).is_dir():
        shutil.rmtree(_root() / prepared.keys)


def _root() -> Path:
    state = os.environ.get("XDG_STATE_HOME")
    return (Path(state) if state else Path.home() / ".local/state") / "gossamer/keys"


def _new_place() -> Path:
    place = _root() / secrets.token_hex(8)
    try:
        place.mkdir(mode=0o700, parents=True)
    except OSError as error:
        raise ConfigError(
            f"cannot keep the run's keys in {place.parent}: {error.strerror}; set XDG_STATE_HOME "
            f"to another folder of your own"
        ) from None
    return place


def _read(folder: Path) -> _Prepared | None:
    path = folder / PREPARED_JSON
    try:
        return _Prepared.model_validate_json(path.read_bytes())
    except FileNotFoundError:
        return None
    except ValueError:
        raise ConfigError(f"{path} is damaged, or needs a later release of Gossamer") from None


def _record(folder: Path, place: Path, replaced: str | None) -> None:
    file = read_site_file(place / COORDINATOR_FILE, may_be_expired=True)
    prepared = _Prepared(
        keys=place.name,
        run=file.run,
        settings=file.settings,
        owner=file.credentials().owner,
        former_owner=replaced,
    )
    if prepared != _read(folder):
        text = prepared.model_dump_json(indent=2)
        write_atomically(folder / PREPARED_JSON, text, is_private=True)
