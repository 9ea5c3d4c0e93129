"""Copies a process's files to a URL, for hosts that lose their disk when they stop.

Checkpoints and results are copied in the background, `state.json` last. A process whose folder has
no checkpoint, or only older ones, fetches the newest complete one before it joins. Only `url_store`
calls `fsspec`; `core.redaction` hides the secrets of a URL.

A syncer copies only the merges that it keeps by rounds, and its last one when it ends. Merges
follow each other within steps, so copying each would fill the link for the whole run.
"""

import asyncio
import json
import math
import os
import re
import shutil
import time
from collections.abc import Callable, Container, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from gossamer.cluster.bucket.downloads import WARN_EVERY_S, Downloads
from gossamer.cluster.bucket.home import Home
from gossamer.cluster.bucket.owner import Claim
from gossamer.cluster.bucket.url_store import UrlStore
from gossamer.cluster.checkpoints.abandoned import RESULTS, ROLLBACKS, abandoned_name
from gossamer.cluster.checkpoints.syncer import SyncerCheckpoints, SyncerRounds
from gossamer.core.files.checkpoint_folders import (
    STATE,
    appear,
    check_version,
    complete,
    partial_of,
    read_sealed,
    remove,
    seal,
)
from gossamer.core.files.metrics_file import METRICS
from gossamer.core.files.run_files import BEST_RECORD, SUMMARY, TRAINER_BEST
from gossamer.errors import CheckpointError, ConfigError
from gossamer.notices import channel_initializer, notify
from gossamer.runtime.membership.checkpoint_plan import UPLOAD_SHARE
from gossamer.runtime.membership.lineage import Retention, is_abandoned, last_generation
from gossamer.runtime.membership.protocol import Rollback
from gossamer.stored.checkpoints import VERSIONS

LAST_PAUSES_S = (2.0, 10.0)  # before further attempts at the last copy, which has the results


class _Order(NamedTuple):
    """The content of a copy, fixed when it is asked for: training continues while it is made."""

    last: float = math.inf  # later checkpoints are left out
    best: tuple[int, ...] = ()  # see `Retention`
    best_record: bytes | None = None  # which names them


class UrlCopy:
    """Copies a process's folder to a URL in a separate thread, and fetches checkpoints from there.

    The URL has the checkpoints of `retention`, whose `state.json` is written last, and the other
    files of the folder. If a copy fails, the user is told, and the next copy tries again. Each copy
    removes what killed ones have left.

    Args:
        home: the folder and the URL.
        stem: the beginning of the checkpoints' names.
        other_files: False: only the checkpoints are copied.
        claim: is checked at the run's URL, above this one, before each copy and the first fetch.
    """

    def __init__(
        self, home: Home, *, stem: str, other_files: bool = True, claim: Claim | None = None
    ) -> None:
        assert home.url is not None
        self._folder = home.folder.absolute()  # a program may leave its directory after its loop
        self._stem = stem
        self.claim = claim
        self._has_other_files = other_files
        self._store = UrlStore(home.url)
        self._downloads = Downloads(self._store)
        self.url = self._store.shown
        self.retention = Retention(2)
        self.rate: float | None = None  # of the uplink in bytes per second, if it is given
        self.upload_s = 0.0  # the link's time for the newest checkpoint, and all that went with it
        self._link_s = 0.0  # likewise, for the copy under way
        self._affordable_at_s = 0.0  # the next copy
        self._saved: int | None = None  # the round of the last `note_saved`
        self._is_behind = False  # that round was skipped
        self._order = _Order()
        self.on_copied: Callable[[], None] = lambda: None  # called in the thread, per checkpoint
        self.labels: dict[int, dict[str, Any]] = {}  # of the URL's checkpoints, as last seen
        self._milestones: dict[str, bytes] = {}  # their `state.json`, which is read only once
        self._rollbacks: Sequence[Rollback] = ()  # that the next copy applies
        self._may_have_uploads = True  # unfinished ones, of a killed process or a failed copy
        self._thread = ThreadPoolExecutor(1, "gossamer-copies", channel_initializer())
        self._held = self._folder / ".copying"
        self._next: Future[None] | None = None
        self._unusable: set[str] = set()  # damaged checkpoints, which are not offered again
        self._withdrawn: tuple[str, ...] = ()
        self._copied: dict[str, tuple[int, int]] = {}  # size and time of each file then

    # ------------------------------------------------------------------------------------ uploading

    def note_saved(self, number: int, every: int) -> None:
        """Copy a new checkpoint if it is the first since a multiple of `every` rounds.

        Args:
            every: see `CheckpointPlan.upload_every`; while it is 0, this process's times decide.
        """
        before = self._saved
        self._saved = number
        is_idle = self._next is None or self._next.done()
        if before is None or every == 1 or (is_idle and not self.is_complete):
            is_due = True
        elif every:
            is_due = number // every != before // every
        else:
            is_due = is_idle and time.monotonic() >= self._affordable_at_s
        self._is_behind = True
        if is_due or self.retention.is_milestone(number):
            self.push(number)

    def note_best(self) -> None:
        """Copy a new record of the best round, unless it may name one that was skipped."""
        if not self._is_behind:
            self.push(self._order.last)

    def push(self, last: float = math.inf) -> None:
        """Start copying the folder, with its checkpoints up to `last`, and return at once."""
        record = None
        with suppress(OSError):
            record = (self._folder / BEST_RECORD).read_bytes()
        self._order = _Order(last, self.retention.best, record)
        self._is_behind = False
        waits = self._next is not None and not (self._next.running() or self._next.done())
        if not waits:  # a copy that has not started yet will include the new files
            self._next = self._thread.submit(self._store.attempt, self._copy)
            self._next.add_done_callback(self._warn_of_failure)

    def withdraw(self, names: Sequence[str]) -> None:
        """Start a copy as `push` does, which also removes these files or folders from the URL."""
        self._withdrawn = tuple(names)
        self.push()

    def abandon(self, rollbacks: Sequence[Rollback]) -> None:
        """Start a copy as `push` does, which first moves aside what the run has gone back from."""
        self._rollbacks = rollbacks
        self._saved = None
        self.push()

    def _move_abandoned(self, rollbacks: Sequence[Rollback]) -> None:
        self._put(self._folder / ROLLBACKS, ROLLBACKS)
        names = self._store.names()
        moved = [
            name
            for name, number in self._numbered(self._checkpoints(names)).items()
            if is_abandoned(rollbacks, self.labels[number].get("generation", 0), number)
        ]
        summary = _label(self._store.read(SUMMARY)) if SUMMARY in names else {}
        if summary.get("generation", 0) < last_generation(rollbacks):
            moved += [name for name in RESULTS if name in names]
        for name in moved:
            self._forget(name)
            self._store.move(name, abandoned_name(rollbacks))

    async def settle(self) -> None:
        """Wait until all that is saved is copied, or the last copy has failed repeatedly."""
        if self._is_behind:
            self.push()
        ended = asyncio.get_running_loop().run_in_executor(None, self._finish)
        while not (await asyncio.wait([ended], timeout=WARN_EVERY_S))[0]:
            notify(
                "upload_slow", f"still copying to {self.url}; this process ends when that is done"
            )

    def copy_checkpoints(self) -> None:
        """Copy a checkpoint that was written after `settle`, and wait for that."""
        self._has_other_files = False
        self._thread = ThreadPoolExecutor(1, "gossamer-copies", channel_initializer())
        self.push()
        self._finish()

    @property
    def is_complete(self) -> bool:
        """Return whether the last copy has succeeded; for use after `settle`."""
        return self._next is None or self._next.exception() is None

    def _finish(self) -> None:
        """Wait for the last copy. No later one makes up for it, so a failed one is repeated."""
        for pause_s in LAST_PAUSES_S:
            if self.is_complete:
                break
            time.sleep(pause_s)
            self.push()
        self._thread.shutdown()

    def _warn_of_failure(self, copied: Future[None]) -> None:
        error = copied.exception()
        if error is not None:
            notify(
                "upload_failed",
                f"cannot copy to {self.url} ({self._store.describe(error)}); the run continues, "
                f"and {self._folder} has everything",
                severity="error",
            )

    def _check_owner(self) -> None:
        if self.claim is not None:
            self.claim.check(self._store.parent())

    def _copy(self) -> None:
        order = self._order
        began_s = time.monotonic()
        self._link_s = 0.0
        local = complete(self._folder, self._stem)
        newest = max((n for n in local if n <= order.last), default=max(local, default=0))
        if order.last in self.labels.keys() - local.keys():  # copied, and since removed here
            newest = int(order.last)
        # Before the first request, as a few short rounds suffice to remove them.
        remove(self._held)
        urgent = {newest, *(order.best - self.labels.keys())} & local.keys()
        held = {number: self._hold_if_new(local[number]) for number in urgent}
        self._check_owner()
        if rollbacks := self._rollbacks:
            self._move_abandoned(rollbacks)
            self._rollbacks = ()
        names = self._store.names()
        if self._may_have_uploads:
            self._abort_uploads()
        self._may_have_uploads = True
        has_news = self._copy_checkpoint(newest, held.get(newest))
        for number in sorted(n for n in local if n < newest):
            with suppress(FileNotFoundError):
                if number in held or self._is_owed(number, local[number]):
                    files = held.get(number) or self._hold_if_new(local[number])
                    self._copy_checkpoint(number, files)
        if order.best_record is not None:
            self._store.write(BEST_RECORD, order.best_record)
        if newest in self.labels:
            self._prune(newest, order.best)
        remove(self._held)
        for name in self._withdrawn:
            if name in names:
                self._store.remove(name)
        for path in self._other_files() if self._has_other_files else ():
            self._put(path, path.relative_to(self._folder).as_posix())
        self._may_have_uploads = False
        if has_news:
            self.upload_s = self._link_s
            self._affordable_at_s = began_s + self.upload_s / UPLOAD_SHARE

    def _is_owed(self, number: int, folder: Path) -> bool:
        """Return whether an older checkpoint is skipped yet to stay, or changed after its copy."""
        if number not in self.labels:
            is_milestone = _label((folder / STATE).read_bytes()).get("milestone")
            return bool(is_milestone) or number in self.retention.older
        return f"{folder.name}/{STATE}" in self._copied and not self._is_copied(folder / STATE)

    def _abort_uploads(self) -> None:
        try:
            self._store.abort_uploads()
        except PermissionError as error:
            notify(
                "uploads_left_over",
                f"cannot remove unfinished uploads at {self.url} ({self._store.describe(error)}); "
                f"allow s3:ListBucketMultipartUploads and s3:AbortMultipartUpload, or give the "
                f"bucket a lifecycle rule for them",
            )

    def _hold_if_new(self, folder: Path) -> Path | None:
        """Return `_hold` of a checkpoint; None if it is copied, or replaced by a newer one."""
        with suppress(FileNotFoundError):
            if not self._is_copied(folder / STATE):
                return self._hold(folder)
        return None

    def _copy_checkpoint(self, number: int, held: Path | None) -> bool:
        """Upload a checkpoint, and remove incomplete ones; return whether the URL lacked it."""
        if held is None:
            return False
        names = self._store.names()
        remote = self._checkpoints(names)
        for name in self._numbered(names).keys() - remote.keys():
            is_begun_here = any(copied.startswith(f"{name}/") for copied in self._copied)
            if not (name == held.name and is_begun_here):
                self._remove(name)
        if remote.get(held.name) == (held / STATE).read_bytes():
            return False  # it was fetched from there
        if remote.pop(held.name, None) is not None:
            self._remove(held.name)  # its round was repeated
        for path in sorted(held.iterdir(), key=lambda path: path.name == STATE):
            self._put(path, f"{held.name}/{path.name}")
        self.labels = self.labels | {number: _label((held / STATE).read_bytes())}
        self.on_copied()
        return True

    def _prune(self, newest: int, best: tuple[int, ...]) -> None:
        """Remove the checkpoints that are not to be kept, and those of rounds that are repeated."""
        retention = self.retention._replace(best=best)
        kept = retention.kept({n: label for n, label in self.labels.items() if n <= newest})
        if self.labels.keys() - kept and self.retention.newest is not None:
            for name, number in self._numbered(self._store.names()).items():
                if number not in kept:
                    self._remove(name)

    def _hold(self, folder: Path) -> Path:
        """Return links to a checkpoint's files, which may be deleted before they are copied.

        Raises `FileNotFoundError` if that has happened already.
        """
        held = self._held / folder.name
        remove(held)
        stamp = _file_stamp(folder / STATE)
        try:
            shutil.copytree(folder, held, copy_function=os.link)
        except OSError:  # no links on this disk
            remove(held)
            try:
                shutil.copytree(folder, held)
            except OSError:
                if _file_stamp(folder / STATE) == stamp:
                    raise
                return self._hold(folder)
        # A syncer replaces a round's folder when another learner passes it.
        if _file_stamp(held / STATE) != stamp:
            return self._hold(folder)
        return held

    def _forget(self, checkpoint: str) -> None:
        number = self._numbered([checkpoint]).get(checkpoint)
        self.labels = {n: label for n, label in self.labels.items() if n != number}
        self._milestones.pop(checkpoint, None)
        self._copied = {n: a for n, a in self._copied.items() if n.split("/")[0] != checkpoint}

    def _remove(self, checkpoint: str) -> None:
        self._forget(checkpoint)
        self._unusable.discard(checkpoint)
        self._store.remove(f"{checkpoint}/{STATE}")  # incomplete from now on
        self._store.remove(checkpoint)

    def _other_files(self) -> Iterator[Path]:
        """Yield the files that are not part of a checkpoint."""
        # Checkpoints and hidden folders are not entered, as they vanish at any time.
        vanishing = (self._stem, SyncerCheckpoints.stem, "abandoned-", ".")
        skipped = (*vanishing, BEST_RECORD)
        tops = (top for top in self._folder.glob("*") if not top.name.startswith(skipped))
        for path in sorted(path for top in tops for path in (top, *top.rglob("*"))):
            parts = path.relative_to(self._folder).parts
            if path.is_file() and not any(part.startswith(".") for part in parts):
                yield path

    def _is_copied(self, path: Path) -> bool:
        return self._copied.get(path.relative_to(self._folder).as_posix()) == _file_stamp(path)

    def _put(self, path: Path, name: str) -> None:
        """Copy a file if it has changed since the last copy."""
        stamp = _file_stamp(path)
        if self._copied.get(name) != stamp:
            began_s = time.monotonic()
            self._store.put(path, name)
            at_rate_s = stamp[0] / (self.rate or math.inf)
            self._link_s += max(time.monotonic() - began_s, at_rate_s)
            self._copied[name] = stamp

    # ------------------------------------------------------------------------------------- fetching

    def bring_back(self, *, is_needed: bool, damaged: Container[int] = ()) -> None:
        """Fetch the newest complete checkpoint if the folder has none or an older one.

        Args:
            damaged: numbers of checkpoints in the folder that count as missing.
            is_needed: no other worker has the state of the run, which would otherwise start again.

        Raises `CheckpointError` if the URL cannot be read although `is_needed`, and `ConfigError`
        if its bucket does not exist, is another run's, or has a checkpoint of an unknown version.
        """
        try:
            self._downloads.attempt(self._thread, lambda: self._fetch(damaged))
        except ConfigError:  # an unknown version is both
            raise
        except CheckpointError as error:
            if is_needed:
                raise CheckpointError(
                    f"{error}, and without its checkpoints the run might start again from the "
                    f"beginning; try again, or choose another URL"
                ) from None
            notify("download_failed", str(error))

    def fetch(self, name: str, *, without: str | None = None) -> None:
        """Fetch an older checkpoint, if the URL has it whole. Raises as `Downloads.attempt`.

        Args:
            without: the name of a file that is left out.
        """

        def work() -> None:
            if name not in self._store.names() or not self._fetch_checkpoint(name, without):
                self._unusable.add(name)
                self._forget(name)

        self._downloads.attempt(self._thread, work)

    def _fetch(self, damaged: Container[int]) -> None:
        self._check_owner()
        names = self._store.names()
        remote = self._checkpoints(names)
        for name in (METRICS, ROLLBACKS, BEST_RECORD, TRAINER_BEST):
            if name in names and not (self._folder / name).is_file():
                self._fetch_file(name)
        found = complete(self._folder, self._stem).items()
        local = [_age(n, (path / STATE).read_bytes()) for n, path in found if n not in damaged]
        ages = {_age(number, remote[name]): name for name, number in self._numbered(remote).items()}
        for age in sorted(ages, reverse=True):
            if local and age <= max(local):
                return
            if self._fetch_checkpoint(ages[age]):
                if local and TRAINER_BEST in names:  # the one here is as old as the checkpoints
                    self._fetch_file(TRAINER_BEST)
                return

    def _fetch_file(self, name: str) -> None:
        path = self._folder / name
        self._downloads.get(name, {name: partial_of(path)})
        partial_of(path).replace(path)
        self._copied[name] = _file_stamp(path)

    def _fetch_checkpoint(self, name: str, without: str | None = None) -> bool:
        """Fetch a checkpoint, and return whether it is undamaged."""
        temporary = partial_of(self._folder / name)
        remove(temporary)
        try:
            files = self._store.names(name)
            wanted = {f"{name}/{file}": temporary / file for file in files if file != without}
            self._downloads.get(name, wanted)
            document = read_sealed(temporary, without=without)
            if without in files:
                (temporary / STATE).unlink()
                seal(temporary, document)
            appear(temporary, self._folder / name)
        except CheckpointError as error:
            notify(
                "checkpoint_damaged",
                f"{error}; so is its copy at {self.url}; trying an older checkpoint",
            )
            return False
        finally:
            remove(temporary)
        return True

    def _numbered(self, names: Iterable[str]) -> dict[str, int]:
        """Return the checkpoint number for each of `names` that is a checkpoint's name."""
        found = (re.fullmatch(rf"{re.escape(self._stem)}([0-9]+)", name) for name in names)
        return {numbered[0]: int(numbered[1]) for numbered in found if numbered}

    def _checkpoints(self, names: Iterable[str]) -> dict[str, bytes]:
        """Return the `state.json` of each complete checkpoint among these names at the URL.

        Raises `UnknownVersion` if another version of gossamer has written one.
        """
        states = {}
        for name in self._numbered(names):
            if name in self._milestones:
                states[name] = self._milestones[name]
            elif name not in self._unusable and STATE in self._store.names(name):
                states[name] = self._store.read(f"{name}/{STATE}")
                check_version(f"{self.url}/{name}", states[name], VERSIONS)
        numbers = self._numbered(states)
        self.labels = {number: _label(states[name]) for name, number in numbers.items()}
        self._milestones = {
            n: states[n] for n in states if self.labels[numbers[n]].get("milestone")
        }
        return states


def _label(state: bytes) -> dict[str, Any]:
    """Return the document of a `state.json`; empty if it is damaged, which `read_sealed` says."""
    with suppress(ValueError, TypeError):
        return dict(json.loads(state))
    return {}


def _file_stamp(path: Path) -> tuple[int, int]:
    """Return the size and the time of a file, which show whether it has changed."""
    stamp = path.stat()
    return stamp.st_size, stamp.st_mtime_ns


def _age(number: int, state: bytes) -> tuple[int, int]:
    """Return the sort key of a checkpoint: a new generation may start at an earlier round."""
    try:
        return int(json.loads(state)["generation"]), number
    except ValueError, KeyError, TypeError:  # damaged: `read_sealed` says so
        return -1, number


class SyncerCopies:
    """Adds the last merge to `of_rounds`, the copy of the folder. The two never work at once."""

    def __init__(self, home: Home, rounds: SyncerRounds, of_rounds: UrlCopy) -> None:
        self._rounds = rounds
        self._of_rounds = of_rounds
        self._of_merges = UrlCopy(
            home, stem=SyncerCheckpoints.stem, other_files=False, claim=of_rounds.claim
        )
        self._of_merges.retention = Retention(1)

    def bring_back(self, *, others_train: bool) -> None:
        """Fetch the URL's newest merge, if the folder's is older; see `UrlCopy.bring_back`."""
        merges = self._rounds.merges
        is_needed = not others_train and not merges.numbers()
        self._of_rounds.bring_back(is_needed=is_needed, damaged=self._rounds.damaged())
        self._of_merges.bring_back(is_needed=is_needed, damaged=merges.damaged())
        self._rounds.restore_newest()

    async def finish(self, rollbacks: Sequence[Rollback]) -> None:
        """Copy what is left, and wait for it; `rollbacks` have led to the syncer's generation."""
        self._of_rounds.push()
        await self._of_rounds.settle()
        # A merge's number is no round: all from before a rollback are abandoned.
        self._of_merges.abandon([back.model_copy(update={"to_round": 0}) for back in rollbacks])
        await self._of_merges.settle()
