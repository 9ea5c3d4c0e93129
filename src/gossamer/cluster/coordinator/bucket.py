"""The copy of the coordinator's store in the run's bucket, from which an empty machine continues.

URL/coordinator/state.json        the stored state, soon after each change
URL/coordinator/store.sqlite      the history too, as often as that is cheap
URL/coordinator/states/           see `cluster.checkpoints.state_copies`
URL/owner.json                    see `cluster.bucket.owner`
URL/rollbacks.json                for exports

Workers that know more than the copy restore the membership, as after any lost store. They cannot
restore a rollback, so that is copied before it is confirmed.
"""

import asyncio
import json
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from typing import Any

from gossamer.cluster.bucket.owner import Claim
from gossamer.cluster.bucket.url_store import UrlStore
from gossamer.cluster.checkpoints.abandoned import ROLLBACKS, beside_store
from gossamer.cluster.checkpoints.state_copies import copies_folder
from gossamer.cluster.coordinator.store import Store
from gossamer.core.files.atomic import write_atomically
from gossamer.core.files.checkpoint_folders import STATE
from gossamer.core.files.run_files import ROUND_PREFIX, WORKER_PREFIX, round_of
from gossamer.errors import CheckpointError, ConfigError, NotOwner, RunFailed
from gossamer.notices import notify
from gossamer.runtime.membership.lineage import Labels
from gossamer.stored.stores import open_store

EVERY_S = 1.0
PATIENCE_S = 20.0  # for a bucket that does not answer, where a user waits
_CLAIM_S = 5.0  # likewise at the start, where workers wait
_HISTORY_SHARE = 0.02  # of the time, for copies of the whole store
_STATE_SHARE = 0.03  # likewise for the other files
_PAUSE_MAX_S = 60.0
_FOLDER = "coordinator"
_STATE, _STORE, _COPIES = (f"{_FOLDER}/{name}" for name in (STATE, "store.sqlite", "states"))


def fetch_store(url: str, path: Path, claim: Claim | None = None) -> None:
    """Replace the store at `path` by the bucket's copy, if it is missing or older.

    Raises `ConfigError` for another run's copy, and `RunFailed` if the bucket cannot be read.
    """
    remote = UrlStore(url)
    if "://" not in url or "{run}" in url:
        allowed = "a URL such as s3://bucket/run, without {run}"
        raise ConfigError(f"--bucket: give {allowed}; got {remote.shown!r}")
    own = claim or Claim(None)
    with ThreadPoolExecutor(1) as thread:
        fetched: list[bool] = []
        work = thread.submit(remote.attempt, lambda: fetched.append(_fetch(remote, path, own)))
    error = work.exception()
    if isinstance(error, ConfigError | CheckpointError):
        raise error
    if error is not None:
        text = f"cannot read the coordinator's store in {remote.shown} ({remote.describe(error)})"
        if not path.exists():
            raise RunFailed(f"{text}, and without it the run might begin again; try again")
        notify("download_failed", f"{text}; continuing from {path}")
    elif any(fetched):
        text = f"continuing the run in {remote.shown}; a new run needs --new-run or another URL"
        notify("store_fetched", text, severity="info")


def read_state(remote: UrlStore, claim: Claim | None = None) -> dict[str, Any] | None:
    """Return the coordinator's state in a bucket, if any. Raises `NotOwner` for a wrong `claim`."""
    if claim is not None:
        claim.check(remote)
    if STATE not in remote.names(_FOLDER):
        return None
    return open_store(json.loads(remote.read(_STATE)))


def replace_state(remote: UrlStore, state: dict[str, Any]) -> None:
    """Replace the bucket's copy of a state while no coordinator runs. Raises `NotOwner`."""
    if theirs := read_state(remote):
        is_same_run = theirs["membership"]["run_id"] == state["membership"]["run_id"]
        if not is_same_run or theirs["saves"] >= state["saves"]:
            raise NotOwner(
                f"{remote.shown} holds another run than this store, or a later state; start the "
                f"coordinator, and then repeat this command"
            )
        remote.write(_STATE, json.dumps(state).encode())


def _fetch(remote: UrlStore, path: Path, claim: Claim) -> bool:
    theirs = read_state(remote, claim)
    ours = None
    if theirs is None:
        return False
    if path.exists():
        with closing(Store(path)) as store:
            ours = store.load()
    if ours is not None:
        run = theirs["membership"]
        is_current = ours["saves"] >= theirs["saves"]
        # Until a run has trained, its coordinator may take another id.
        if ours["membership"]["run_id"] != run["run_id"] and (run["history"] or not is_current):
            raise NotOwner(f"{remote.shown} holds another run than {path}; give another URL")
        if is_current:
            return False
    for name in remote.files(_COPIES):
        remote.get(f"{_COPIES}/{name}", copies_folder(path) / name)
    content = remote.read(_STORE)
    path.parent.mkdir(parents=True, exist_ok=True)
    Path(f"{path}-wal").unlink(missing_ok=True)
    write_atomically(path, content)
    with closing(Store(path)) as store:
        store.save(theirs["membership"]["revision"], theirs)
    return True


class RunBucket:
    """A coordinator's access to the bucket, in a thread. Of failures it raises only `NotOwner`."""

    def __init__(self, url: str, store: Store, claim: Claim) -> None:
        self._claim = claim
        self._remote = UrlStore(url)
        self._store = store
        self._thread = ThreadPoolExecutor(1, "gossamer-bucket")
        self._state: dict[str, Any] | None = None  # as last copied
        self._stamps: dict[str, int] | None = None  # likewise, the times of the other files
        self._history_due_s = 0.0
        self._state_s = 0.0  # of the last copy, without the history

    async def claim(self) -> None:
        """Become the bucket's owner; if it does not answer, the first copy does so."""
        hold = partial(self._claim.hold, self._remote)
        with suppress(TimeoutError):
            await asyncio.wait_for(self._attempt(hold, "upload_failed", "write to"), _CLAIM_S)

    async def keep_copying(self) -> None:
        """Copy what has changed, until cancelled."""
        while True:
            await self._copy(with_history=time.monotonic() >= self._history_due_s)
            await asyncio.sleep(min(max(EVERY_S, self._state_s / _STATE_SHARE), _PAUSE_MAX_S))

    async def flush(self, *, with_history: bool = False) -> None:
        """Copy the present state, and wait for that."""
        try:
            await asyncio.wait_for(self._copy(with_history=with_history), PATIENCE_S)
        except TimeoutError:
            notify("upload_slow", f"the coordinator's store in {self._remote.shown} is out of date")

    async def _copy(self, *, with_history: bool) -> None:
        began_s = time.monotonic()
        is_first = self._state is None
        whole = self._store.content() if with_history or is_first else None
        upload = partial(self._upload, self._store.load(), whole)
        is_copied = await self._attempt(upload, "upload_failed", "copy the coordinator's store to")
        if is_copied and whole:
            self._history_due_s = began_s + (time.monotonic() - began_s) / _HISTORY_SHARE

    def _upload(self, state: dict[str, Any] | None, whole: bytes | None) -> None:
        remote = self._remote
        folder = copies_folder(self._store.path)
        self._claim.hold(remote)
        if whole is not None:
            remote.write(_STORE, whole)
        began_s = time.monotonic()
        if state != self._state:
            remote.write(_STATE, json.dumps(state).encode())
            self._state = state
        if self._stamps is None:
            self._stamps = {f"{_COPIES}/{name}": 0 for name in remote.files(_COPIES)}
        files = {f"{_COPIES}/{own.relative_to(folder)}": own for own in folder.glob("*/*/[0-9]*")}
        files[ROLLBACKS] = beside_store(self._store.path)
        for name, path in files.items():
            with suppress(FileNotFoundError):
                stamp = path.stat().st_mtime_ns
                if self._stamps.get(name) != stamp:
                    remote.write(name, path.read_bytes())
                    self._stamps[name] = stamp
        self._state_s = time.monotonic() - began_s
        for name in self._stamps.keys() - files.keys():
            remote.remove(name)
            del self._stamps[name]

    async def checkpoints(self, run_id: str) -> dict[int, Labels]:
        """Return the run's complete checkpoints by worker; none if the bucket cannot be read."""
        found: dict[int, Labels] = {}

        def read() -> None:
            for name in self._remote.names():
                index = name.removeprefix(WORKER_PREFIX)
                if index.isdecimal():
                    found[int(index)] = self._labels_in(name, run_id)

        return found if await self._attempt(read, "download_failed", "list") else {}

    def _labels_in(self, folder: str, run_id: str) -> Labels:
        labels = {}
        for name in self._remote.names(folder):
            with suppress(FileNotFoundError, ValueError, KeyError, TypeError):  # incomplete
                if name.startswith(ROUND_PREFIX):
                    label = json.loads(self._remote.read(f"{folder}/{name}/{STATE}"))
                    if label["run_id"] == run_id and label["generation"] >= 0:
                        labels[round_of(Path(name))] = label
        return labels

    async def _attempt(self, work: Callable[[], None], code: str, verb: str) -> bool:
        remote = self._remote
        done = asyncio.wrap_future(self._thread.submit(remote.attempt, work))
        (error,) = await asyncio.gather(done, return_exceptions=True)
        if isinstance(error, NotOwner):
            raise error
        if error is not None:
            text = f"cannot {verb} {remote.shown} ({remote.describe(error)}); the run continues"
            notify(code, text, severity="error")
        return error is None
