"""The coordinator's store: an SQLite file with the state of one run, its events and history.

The state is JSON with a checksum, and is written in one transaction with the events. A process that
is killed loses nothing that was saved. A power failure may lose the newest `lazy` saves; the
version before them is then complete. While the disk is full, a running coordinator's store is in
memory, and the file keeps the last version that fitted.
"""

import json
import os
import shutil
import sqlite3
import tempfile
import time
import zlib
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Any

from gossamer.errors import CheckpointError, ConfigError, UnknownVersion
from gossamer.notices import notify
from gossamer.stored.stores import UPGRADES, VERSION, open_store, open_text

APPLICATION_ID = 0x476F7373  # "Goss"
_VERSIONS = (*UPGRADES, VERSION)
ADDRESS_SUFFIX = ".address"
RETRY_S = 5.0  # between attempts to return to a disk that was full
_WITHOUT = "the coordinator then gets the run from its workers"

_SCHEMA = f"""
PRAGMA journal_mode = WAL;
BEGIN;
CREATE TABLE state (
    id INTEGER PRIMARY KEY CHECK (id = 1),
    revision INTEGER NOT NULL,
    document TEXT NOT NULL
);
CREATE TABLE event (
    id INTEGER PRIMARY KEY,
    revision INTEGER NOT NULL,
    kind TEXT NOT NULL,
    document TEXT NOT NULL
);
PRAGMA application_id = {APPLICATION_ID};
{UPGRADES[1]}
COMMIT;
"""


class StoreInUse(ConfigError):
    """Raised for a store that another process holds."""


def address_file(store: Path) -> Path:
    """Return the file next to a store that holds its coordinator's address while that runs."""
    return Path(f"{store}{ADDRESS_SUFFIX}")


def is_store(path: Path) -> bool:
    """Return whether a file is a coordinator's store, of any version."""
    return _header(path)[1] == APPLICATION_ID


def is_in_use(path: Path) -> bool:
    """Return whether another process holds a store; a killed one leaves its address behind."""
    with path.open("rb") as file:
        try:
            os.lockf(file.fileno(), os.F_TEST, 0)
        except OSError as error:
            return isinstance(error, BlockingIOError | PermissionError)
    return False


def check_store_version(path: Path) -> None:
    """Raise `UnknownVersion` if a store is a later release's."""
    version, application = _header(path)
    if application == APPLICATION_ID and version not in _VERSIONS:
        raise UnknownVersion.of(path, version, _VERSIONS)


def _header(path: Path) -> tuple[int, int]:
    """Return a database's version and application; opening it would write beside it."""
    try:
        with path.open("rb") as file:
            header = file.read(100)
    except OSError:
        return 0, 0
    return int.from_bytes(header[60:64]), int.from_bytes(header[68:72])


def peek_state(path: Path) -> dict[str, Any] | None:
    """Return a store's state, if it can be read; from a copy, as opening locks and upgrades it."""
    with suppress(OSError, CheckpointError), tempfile.TemporaryDirectory() as folder:
        for file in filter(Path.exists, (path, Path(f"{path}-wal"))):
            shutil.copyfile(file, Path(folder, file.name))
        with closing(Store(Path(folder, path.name))) as store:
            return store.load()
    return None


def forget_state(path: Path) -> None:
    """Remove the membership from a store, and keep the history. A damaged store is set aside."""
    address_file(path).unlink(missing_ok=True)
    if not path.exists():
        return
    try:
        with closing(Store(path)) as store, store.transaction() as db:
            db.execute("DELETE FROM state")
    except UnknownVersion:
        raise
    except CheckpointError:
        aside = path.replace(f"{path}.damaged")
        Path(f"{path}-wal").unlink(missing_ok=True)
        notify(
            "history_damaged",
            f"{path} is damaged: the run's history begins anew; it is kept as {aside}",
        )


class Store:
    """One run's file, held by one process at a time.

    Args:
        path: the file; made where it is missing.
        outlasts_disk: continue in memory while the file cannot be written.

    Raises `ConfigError` where another process holds it or it is not a coordinator's, and
    `CheckpointError` where it is damaged or of another version.
    """

    def __init__(self, path: Path, *, outlasts_disk: bool = False) -> None:
        self.path = path
        self._outlasts_disk = outlasts_disk
        self._retry_at_s = 0.0
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            self._file = sqlite3.connect(path, timeout=0.2, isolation_level=None)
            self._db = self._file
        except (OSError, sqlite3.OperationalError) as error:
            raise ConfigError(f"the coordinator cannot write to {path}: {error}") from None
        try:
            self._open()
        except sqlite3.DatabaseError as error:
            self._db.close()
            if "locked" in str(error):
                raise StoreInUse(
                    f"{path} is in use by another coordinator; stop it, or name another file (on a "
                    f"local disk, if this file system has no locks)"
                ) from None
            if isinstance(error, sqlite3.OperationalError):  # a full disk, no locks, no permission
                raise ConfigError(
                    f"the coordinator cannot write to {path}: {error}; name a file on a local disk "
                    f"that has room"
                ) from None
            raise CheckpointError(
                f"{path} is not a coordinator's file: {error}; name another one: {_WITHOUT}"
            ) from None
        except ConfigError, CheckpointError:
            self._db.close()
            raise

    def _open(self) -> None:
        self._db.execute("PRAGMA locking_mode = EXCLUSIVE")
        self._db.execute("PRAGMA cache_spill = OFF")  # a full disk shows only at a commit
        tables = self._db.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]
        (application,) = self._db.execute("PRAGMA application_id").fetchone()
        (version,) = self._db.execute("PRAGMA user_version").fetchone()
        is_new = tables == 0 and application in (0, APPLICATION_ID) and version in (0, *_VERSIONS)
        if is_new:
            self._db.executescript(_SCHEMA)
            self._db.execute("PRAGMA wal_checkpoint")  # for `is_store`
        elif application != APPLICATION_ID:
            raise ConfigError(f"{self.path} is an SQLite file of another program")
        elif version in UPGRADES:
            self._db.executescript(f"BEGIN IMMEDIATE; {UPGRADES[version]} COMMIT;")
            self._db.execute("PRAGMA wal_checkpoint")  # for `check_store_version`
        elif version != VERSION:
            raise UnknownVersion.of(self.path, version, _VERSIONS)
        # Takes the lock, which stays until the process ends.
        self._db.executescript("BEGIN IMMEDIATE; COMMIT;")

    def load(self) -> dict[str, Any] | None:
        """Return the stored state; None if nothing was saved. Raises `CheckpointError`."""
        try:
            row = self._db.execute("SELECT document FROM state").fetchone()
            document = None if row is None else _document(row[0])
        except (sqlite3.DatabaseError, ValueError) as error:
            raise CheckpointError(
                f"{self.path} cannot be read: {error}; remove it: {_WITHOUT}"
            ) from None
        return None if document is None else open_store(document)

    def save(
        self,
        revision: int,
        document: dict[str, Any],
        events: Iterable[tuple[str, dict[str, Any]]] = (),
        *,
        lazy: bool = False,
    ) -> None:
        """Replace the stored state, and append to the log of events (kind, fields).

        Args:
            lazy: do not wait for the disk.

        Raises `CheckpointError` where the disk is full or gone.
        """
        text = json.dumps(document, separators=(",", ":"))
        text += f"\n{zlib.crc32(text.encode())}"
        rows = [(revision, kind, json.dumps(fields)) for kind, fields in events]
        with self.transaction(lazy=lazy) as db:
            db.execute(
                "INSERT INTO state VALUES (1, ?, ?) ON CONFLICT (id) DO UPDATE "
                "SET revision = excluded.revision, document = excluded.document",
                (revision, text),
            )
            db.executemany("INSERT INTO event (revision, kind, document) VALUES (?, ?, ?)", rows)

    @contextmanager
    def transaction(self, *, lazy: bool = False) -> Iterator[sqlite3.Connection]:
        """Write all or nothing; `lazy` and errors as in `save`."""
        if time.monotonic() >= self._retry_at_s:
            self._return_to_disk()
        statements: list[str] = []
        try:
            self._db.execute(f"PRAGMA synchronous = {'NORMAL' if lazy else 'FULL'}")
            self._db.execute("BEGIN IMMEDIATE")
            try:
                self._db.set_trace_callback(statements.append)
                yield self._db
                self._db.set_trace_callback(None)
                self._commit(statements)
            finally:
                if self._db.in_transaction:
                    self._db.execute("ROLLBACK")
        except sqlite3.Error as error:
            raise CheckpointError(f"{self.path} cannot be written: {error}") from None

    def _commit(self, statements: list[str]) -> None:
        """Commit; if the disk fails, repeat the transaction's statements on a copy in memory."""
        try:
            self._db.execute("COMMIT")
        except sqlite3.OperationalError as error:
            if not self._outlasts_disk:
                raise
            self._db.rollback()
            memory = sqlite3.connect(":memory:", isolation_level=None)
            self._db.backup(memory)
            for statement in statements:
                memory.execute(statement)
            self._db = memory
            self._retry_at_s = time.monotonic() + RETRY_S
            notify(
                "store_in_memory",
                f"{self.path} cannot be written ({error}); the run continues, and the coordinator "
                f"keeps its store in memory until that disk has room",
                severity="error",
            )

    def _return_to_disk(self) -> None:
        if self._db is self._file:
            return
        self._retry_at_s = time.monotonic() + RETRY_S
        ((size,),) = self.query(
            "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
        )
        with suppress(OSError, sqlite3.OperationalError):
            if shutil.disk_usage(self.path).free > 2 * size:  # with the write-ahead log
                self._db.backup(self._file)
                self._db.close()
                self._db = self._file
                notify("store_on_disk", f"{self.path} is up to date again", severity="info")

    def content(self) -> bytes:
        """Return the bytes of a file that holds the store as it is now."""
        return self._db.serialize()

    def query(self, statement: str, *values: object) -> list[Any]:
        """Return the rows of an SQL query. Raises `CheckpointError` if the file is damaged."""
        try:
            return self._db.execute(statement, values).fetchall()
        except sqlite3.Error as error:
            raise CheckpointError(
                f"{self.path} cannot be read: {error}; remove it: {_WITHOUT}"
            ) from None

    def events(self) -> list[tuple[str, dict[str, Any]]]:
        """Return the run's events, oldest first."""
        rows = self._db.execute("SELECT kind, document FROM event ORDER BY id").fetchall()
        return [(kind, json.loads(document)) for kind, document in rows]

    def close(self) -> None:
        """Close the file, and release its lock."""
        self._return_to_disk()
        self._db.close()
        self._file.close()
        self._db = self._file


def _document(text: str) -> dict[str, Any]:
    document = json.loads(open_text(text))
    if not isinstance(document, dict):
        raise ValueError("the state is not an object")
    return document
