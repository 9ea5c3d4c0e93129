"""Site files: all that one site, or the coordinator, needs to take part in a prepared run.

A site's file names no program or module, as it comes from somebody else. Its checksum finds damage,
not forgery, and is taken of the content, so that other indentation or line ends do no harm.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Annotated, Any, NamedTuple

from pydantic import BaseModel, ConfigDict, Field

from gossamer.cluster.net import validity
from gossamer.cluster.net.certs import (
    COORDINATOR,
    RELAY_NAME,
    SITES_NAME,
    Credentials,
    identity_of,
    worker_name,
)
from gossamer.cluster.net.tls_diagnosis import ForeignPeer
from gossamer.cluster.net.validity import REVOKED
from gossamer.core.files.atomic import write_atomically
from gossamer.core.files.run_files import SITE_FILE_NOTE
from gossamer.core.fingerprint import fingerprint
from gossamer.errors import ConfigError, UnknownVersion
from gossamer.launch.sites.later_runs import run_folder, stamp_in
from gossamer.recipe.overrides import apply_overrides
from gossamer.stored.settings import open_options

COORDINATOR_FILE = "coordinator.json"
SHARED_FILE = "site.json"
_FORMAT = "gossamer site file"
_VERSIONS = (1, 2, 3)  # 2 and 3 add fields that have defaults
_BYTES_MAX = 2**24

_FileName = Annotated[str, Field(pattern=r"^\w[\w.-]*$")]


class PreparedSettings(BaseModel):
    """The settings of a prepared run, which only the coordinator's file has.

    Args:
        recipe: an absolute path, or the name of an included recipe; None for programs.
        method, workers, rounds: the settings of a run of programs.
        newcomers: sites that were added beyond the planned workers.
        is_shared: one file serves all sites, up to `cluster.max_workers`.
        default_syncers: see `runtime.default_syncers`; `method` and `changes` do not name them.
    """

    model_config = ConfigDict(frozen=True, extra="forbid")

    recipe: str | None = None
    method: str | None = None
    workers: int | None = None
    rounds: int | None = None
    changes: tuple[str, ...] = ()
    newcomers: int = 0
    is_shared: bool = False
    default_syncers: int = 0

    def in_effect(self) -> PreparedSettings:
        """Return the settings as processes get them, with the default syncers written out."""
        if not self.default_syncers:
            return self
        values = [f"syncers={self.default_syncers}", "syncers_at=sites"]
        update: dict[str, Any] = {"default_syncers": 0}
        if self.method is None:
            update["changes"] = (*self.changes, *(f"method.{value}" for value in values))
        else:
            separator = "," if "=" in self.method else ":"
            update["method"] = self.method + separator + ",".join(values)
        return self.model_copy(update=update)


class RunOverSsh(NamedTuple):
    """A run whose site files are not in its `folder`; the rest is None until it is prepared."""

    folder: Path
    name: str | None
    settings: PreparedSettings | None


class SiteFile(BaseModel):
    """The content of a site's or the coordinator's file.

    Args:
        run: the prepared run's name, which no other has.
        coordinator: its address, HOST:PORT.
        worker: the site's index; None in the coordinator's and the relay's file, 0 in a shared one.
        number: that in the file's name, if it is not `worker`.
        syncers: the indices of those that run here.
        changes: KEY=VALUE to apply to the site's recipe; None: the sites run programs.
        restarts: how often in a row a process that dies is restarted.
        places: in a file that all sites share, the syncers that run with each worker.
        bucket: the URL that holds the run's checkpoints and the coordinator's store.
        certificates: the text of each file of a `--certs` folder, by name.
    """

    model_config = ConfigDict(frozen=True, extra="forbid")

    run: _FileName
    coordinator: str
    worker: int | None = Field(ge=0)
    number: int | None = Field(default=None, ge=1)
    syncers: tuple[int, ...]
    changes: tuple[str, ...] | None
    restarts: int
    settings: PreparedSettings | None = None
    places: dict[int, tuple[int, ...]] = Field(default_factory=dict)
    is_relay: bool = False
    bucket: str | None = None
    certificates: dict[_FileName, str] = Field(repr=False)

    @property
    def name(self) -> str:
        """Return the name of the file without its suffix, and of its folder in `--out`."""
        if self.worker is None:
            return RELAY_NAME if self.is_relay else COORDINATOR
        return "site" if self.places else f"site-{self.number or self.worker}"

    def at(self, place: int) -> SiteFile:
        """Return the numbered file of one of a shared file's places."""
        syncers = self.places[place]
        own = {name: self.certificates[name] for name in files_of(holders_at(place, syncers))}
        update = {"worker": place, "syncers": syncers, "places": {}, "certificates": own}
        return self.model_copy(update=update)

    @property
    def default_folder(self) -> Path:
        """Return the run's folder if `--out` names none."""
        return Path("runs", self.run)

    def credentials(self, name: str | None = None) -> Credentials:
        """Return those of this name, by default the file's own. Raises `KeyError`."""
        own = self.name if self.worker is None else worker_name(self.worker)
        name = name or (SITES_NAME if self.places else own)
        ca, certificate, key = (self.certificates[file].encode() for file in files_of([name]))
        return Credentials(name, ca, certificate, key)

    def write(self, folder: Path) -> bool:
        """Write this file, readable by its owner only; return whether it is new or has changed."""
        content = self.model_dump(mode="json")
        header = {"format": _FORMAT, "version": _VERSIONS[-1], "checksum": fingerprint(content)}
        data = (json.dumps(header | content, indent=2) + "\n").encode()
        path = folder / f"{self.name}.json"
        if path.is_file() and path.read_bytes() == data:
            return False
        write_atomically(path, data, is_private=True)
        return True

    @contextmanager
    def unpacked(self, folder: Path) -> Iterator[None]:
        """Put the certificates into a folder; remove them later, as run folders are passed on."""
        folder.mkdir(exist_ok=True, mode=0o700)
        try:
            for name, text in self.certificates.items():
                write_atomically(folder / name, text, is_private=True)
            yield
        finally:
            for name in self.certificates:
                (folder / name).unlink(missing_ok=True)


def holders_at(site: int | None, syncers: Sequence[int]) -> list[str]:
    """Return the names of the certificates at a site; for None, at the coordinator."""
    return [COORDINATOR if site is None else worker_name(site), *(f"syncer-{i}" for i in syncers)]


def files_of(holders: Sequence[str]) -> list[str]:
    """Return the files of a `--certs` folder that the holders of these certificates need."""
    return ["ca.pem", *(f"{holder}{end}" for holder in holders for end in (".pem", "-key.pem"))]


@contextmanager
def explaining_refusal(path: Path, address: str) -> Iterator[None]:
    """Turn a coordinator's refusal of a site file's certificate into an error about that file."""
    from gossamer.cluster.coordinator.client import JoinRefused

    try:
        yield
    except JoinRefused as error:
        if error.code != REVOKED:
            raise
        raise ConfigError(
            f"{path} was revoked; use the file that `gossamer prepare --revoke` has written in its "
            f"place"
        ) from None
    except ForeignPeer as error:
        raise ConfigError(
            f"{path} is of the run {read_site_file(path).run}, and the coordinator at {address} of "
            f"another; use files of one `gossamer prepare` ({error})"
        ) from None


def note_start(path: Path, file: SiteFile, folder: Path) -> None:
    """Let a site file and its run's folder name each other, as far as they can be written."""
    with suppress(OSError):
        _folder_note(path, file).write_text(str(folder.absolute()), "utf-8")
    with suppress(OSError):
        (folder / SITE_FILE_NOTE).write_text(str(path.absolute()), "utf-8")


def started_in(path: Path, file: SiteFile) -> Path:
    """Return the folder of a site file's latest run here: by its last --out, or the default."""
    out = file.default_folder
    with suppress(OSError):
        if (folder := Path(_folder_note(path, file).read_text("utf-8"))).is_dir():
            out = folder
    return run_folder(out, file.run, stamp_in(out, file.run))


def _folder_note(path: Path, file: SiteFile) -> Path:
    return path.with_name(f".{path.stem}.{file.run}.folder")


def names_site_file(argument: str) -> bool:
    """Return whether a command's argument is meant as a site file, not as a store or an address."""
    path = Path(argument)
    try:
        with path.open("rb") as file:
            return path.suffix == ".json" or file.read(1) == b"{"
    except OSError:
        return path.suffix == ".json" and not path.is_dir()


def read_site_file(path: Path, *, may_be_expired: bool = False) -> SiteFile:
    """Return a file's content. Raises `ConfigError` if it is missing, damaged or expired."""
    content = _checked_content(path)
    try:
        file = SiteFile.model_validate(open_options(content))
        end = min(identity_of(pem).end for pem in _public_certificates(file))
    except KeyError, ValueError:
        raise _damaged(path) from None
    if end <= validity.utc_now() and not may_be_expired:
        raise ConfigError(
            f"{path} expired on {end:%Y-%m-%d}; renew it with `gossamer prepare --out DIR` where "
            f"the run was prepared, and copy the new {file.name}.json here"
        )
    if file.changes is not None:
        settings = file.settings or PreparedSettings()  # a site may be sent a coordinator's file
        check_names_no_code((*file.changes, *settings.changes))
        if settings.method is not None:
            raise _damaged(path)
    return file


def check_names_no_code(changes: tuple[str, ...]) -> None:
    """Raise `ConfigError` if a KEY=VALUE for the sites would make them import a file or module."""
    # Each by itself: a class is also imported for a change that a later one replaces.
    tables = (item for change in changes for item in apply_overrides({}, [change]).items())
    for section, table in tables:
        for key in ("name", "optimizer") if isinstance(table, dict) else ():
            if ":" in str(table.get(key)):
                raise ConfigError(
                    f"{section}.{key}={table[key]}: a site takes no code by its site file; name "
                    f"that class in the recipe, and not with --set of `gossamer prepare`"
                )


def _public_certificates(file: SiteFile) -> list[bytes]:
    own = file.credentials()
    syncers = (file.certificates[f"syncer-{index}.pem"].encode() for index in file.syncers)
    of_places = (pem for place in file.places for pem in _public_certificates(file.at(place)))
    return [own.ca, own.certificate, *syncers, *of_places]


def _checked_content(path: Path) -> dict[str, Any]:
    wanted = (
        f"give a site.json, site-N.json or {COORDINATOR_FILE} that `gossamer prepare` has written"
    )
    try:
        with path.open("rb") as file:
            data = file.read(_BYTES_MAX)
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}; {wanted}") from None
    try:
        content = json.loads(data)
    except ValueError, RecursionError:
        if _FORMAT.encode() in data or not data:
            raise _damaged(path) from None
        content = None
    if not isinstance(content, dict) or content.pop("format", None) != _FORMAT:
        raise ConfigError(f"{path} is not a site file; {wanted}")
    if (version := content.pop("version", None)) not in _VERSIONS:
        raise UnknownVersion.of(path, version, _VERSIONS)
    with suppress(ValueError):  # NaN has no fingerprint
        if content.pop("checksum", None) == fingerprint(content):
            return content
    raise _damaged(path)


def _damaged(path: Path) -> ConfigError:
    return ConfigError(
        f"{path} is damaged, or was edited; copy it again, or write it again with "
        f"`gossamer prepare`, which also changes settings"
    )
