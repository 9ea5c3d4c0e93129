"""The checkpoints of one process on its own disk.

A worker's are folders like `round-000012`, with `worker.safetensors` and `state.json`. A folder
gets its name when both files are complete, and old ones are removed (`Retention`). A syncer saves
what it has merged, in folders like `merge-000000012`.

Each time that a run restarts from checkpoints begins a new *generation*. Checkpoints are compared
by generation first and by round second, so that a run never goes back to what a lost worker had
trained alone. A checkpoint also names the workers without which its last average was repeated:
their checkpoints of that round may hold another result, and do not count.

A syncer of a large model has a file for each fragment. It writes those that were merged, and takes
the others over by hard links; its two checkpoints share no file. One of several syncers that divide
the fragments saves only its own, and takes only those from a checkpoint of the whole model.

`state.json` has a checksum of each file and of itself (`core.files.checkpoint_folders`). A small
checkpoint is verified before it is offered. A large one also has a checksum of each tensor, and
only what is loaded is verified (`checked_tensors`). One that turns out to be damaged is left out
from then on. A large one stores no copies of the parameters, such as DiLoCo's anchor.

On a small disk a worker's checkpoints are *weights-only*; see `Snapshot.weights_only`.
"""

import errno
import logging
import shutil
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from itertools import starmap
from pathlib import Path
from types import MappingProxyType
from typing import Any, ClassVar, NamedTuple

from torch import Tensor

from gossamer.cluster.storage.abandoned import move_aside
from gossamer.cluster.storage.checked_tensors import TENSOR_CHECKSUMS, CheckedTensors
from gossamer.cluster.storage.tensor_file import (
    Checksums,
    read_into,
    write_tensors,
    write_with_checksums,
)
from gossamer.cluster.storage.user_state import USER_FILE, RankStates, user_tensors
from gossamer.comm.context import MethodState
from gossamer.comm.mixing.anchored_average import ANCHOR, RECORD, MergeRecord
from gossamer.comm.state import (
    below,
    ema_names,
    kept_of,
    moments_of,
    progress_of,
    set_progress,
    state_scalars,
    state_tensors,
    tensors_by_name,
    with_tensors,
)
from gossamer.core.files.checkpoint_folders import (
    Damaged,
    FolderLock,
    check_file,
    check_versions,
    complete,
    file_checksums,
    partial_of,
    read_sealed,
    remove,
    seal,
    sweep,
    written_atomically,
)
from gossamer.core.files.run_files import ROUND_PREFIX
from gossamer.core.files.stored_tensors import StoredTensors
from gossamer.core.tensors.profiling import profiled
from gossamer.decoupled.storage.share import SyncerShare
from gossamer.decoupled.updates.downlink import KEPT_ERROR
from gossamer.errors import CheckpointError, ConfigError, OutOfSync
from gossamer.notices import notify
from gossamer.runtime.identity.description import check_model
from gossamer.runtime.membership.lineage import Retention, is_abandoned, last_generation
from gossamer.runtime.membership.protocol import Rollback
from gossamer.runtime.membership.records import Offer
from gossamer.runtime.membership.settings import CHECKPOINTS_KEPT
from gossamer.stored.checkpoints import (
    VERSION,
    VERSIONS,
    has_other_cut,
    is_converted,
    tell_of_rules,
)
from gossamer.stored.states import open_state
from gossamer.training.layout import gather, length_of
from gossamer.training.replica import Replica
from gossamer.training.sharding import ShardedTensor

Write = Callable[[Path, Mapping[str, Tensor]], Checksums]

SMALL_BYTES = 4 << 20  # verifying so much costs less than joining again with an older checkpoint
ORDER = "order"  # the key of that account in `Replica.schedule`, which joiners get too
ANCHORED = (
    "anchored"  # in `state.json`: it has the tensors of `gossamer.comm.mixing.anchored_average`
)
SHARED_MODEL = "shared_model"  # in `state.json`: the tensor that is exported as the parameters
EVALUATES_ANCHOR = "evaluates_anchor"  # in `state.json`: see `Checkpointer.evaluates_anchor`
OF_PARAMETERS = "equal_to_parameters"  # in `state.json`: the tensors that are left out for that
WEIGHTS_ONLY = "weights_only"  # in `state.json`: see `Snapshot.weights_only`
REMAINDER_STEM = "learner-"
OWNER = ".owner"  # has the run and a token of the process that took the folder over last
FORKS_END_S = 15.0  # data loaders hold the lock for 5 s after their process was killed
_NEVER_WRITABLE = (errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOTDIR, errno.EEXIST)
_log = logging.getLogger(__name__)


class Snapshot(NamedTuple):
    """The content of a checkpoint.

    Args:
        parts: tensors in further files, by file name; see `SyncerCheckpoints.snapshot`.
    """

    number: int
    tensors: dict[str, Tensor]
    document: dict[str, Any]
    parts: Mapping[str, dict[str, Tensor]] = MappingProxyType({})

    @classmethod
    def of_worker(
        cls, replica: Replica, state: MethodState, left_out: Sequence[int] = ()
    ) -> Snapshot:
        """Return a worker's state before round `state.rounds_completed`, without copying it."""
        tensors = tensors_by_name(replica, state_tensors(state))
        tensors |= moments_of(replica) | kept_of(replica)
        document = {
            "state": state_scalars(state),
            "left_out": list(left_out),
            "model": replica.model,
            "schedule": dict(replica.schedule),
            **progress_of(replica),
        }
        return cls(state.rounds_completed, tensors, document)

    @classmethod
    def at_boundary(cls, replica: Replica, state: MethodState, left_out: Sequence[int]) -> Snapshot:
        """Do as `of_worker` does; the parameters stand for the tensors that equal them there."""
        snapshot = cls.of_worker(replica, state, left_out)
        equal = {f"state.{name}": replica.parameters for name in state.equals_parameters}
        return snapshot._replace(tensors=snapshot.tensors | equal)

    @property
    def num_bytes(self) -> int:
        """The size of its tensors, each counted once."""
        files = self.tensors, *self.parts.values()
        sizes = {id(tensor): tensor.nbytes for file in files for tensor in file.values()}
        return sum(sizes.values())

    def without_copies(self) -> Snapshot:
        """Return the snapshot without the further names that the parameters stand for."""
        parameters = self.tensors.get("parameters")
        names = [name for name, tensor in self.tensors.items() if tensor is parameters]
        copies = [name for name in names if name != "parameters"]
        if not copies:
            return self
        tensors = {name: tensor for name, tensor in self.tensors.items() if name not in copies}
        return self._replace(tensors=tensors, document=self.document | {OF_PARAMETERS: copies})

    def weights_only(self) -> Snapshot:
        """Return the least from which a worker resumes: no inner optimizer, and one model.

        A learner keeps the global weights. It gives its unmerged steps up, as one that joins from
        the syncers does, so their data is trained again.
        """
        tensors = {n: tensor for n, tensor in self.tensors.items() if not n.startswith("moments.")}
        document: dict[str, Any] = self.document | {WEIGHTS_ONLY: True, "milestone": False}
        if ANCHORED in document:
            tensors = {n: own for n, own in tensors.items() if not n.startswith("state.residuals.")}
            record = MergeRecord.decoded(tensors[RECORD])
            zeros = [0] * len(record.steps)
            tensors[RECORD] = record._replace(steps=zeros, tokens=zeros).encoded()
            tensors["parameters"] = tensors[ANCHOR]
            document["state"] = document["state"] | {"owner": -1}  # see `LearnerState.begin`
            if order := document["schedule"].get(ORDER):
                merged = {key: value for key, value in order.items() if key != "unmerged"}
                document["schedule"] = document["schedule"] | {ORDER: merged}
        return self._replace(tensors=tensors, document=document)

    def with_user_state(self, states: RankStates) -> Snapshot:
        """Return a worker's snapshot with the states of `gm.join(state=...)`, if there are any."""
        if not states:
            return self
        return self._replace(parts={USER_FILE: user_tensors(states)})


class SavedMoments(NamedTuple):
    """The inner optimizer's state in a worker's checkpoint."""

    round: int
    tensors: dict[str, Tensor]


class Remainder(NamedTuple):
    """The bytes of a learner's state that a syncer keeps beside the weights."""

    round: int
    file: str  # its name in a checkpoint, which no other content has
    content: Tensor


class Checkpoints:
    """The checkpoints of one process. Damaged ones are skipped with a warning.

    Methods that read or remove checkpoints raise `UnknownVersion` for an unknown layout.

    Args:
        root: folder of this process.
        run_id: the id of the run that they belong to.
    """

    stem: ClassVar[str]
    digits: ClassVar[int]
    file: ClassVar[str]
    kept: ClassVar[int]

    def __init__(
        self,
        root: Path,
        run_id: str | None = None,
    ) -> None:
        self.root = root
        self.run_id = run_id
        self.retention = Retention(self.kept)
        self.settings: Mapping[str, Any] = {}  # the run's configuration, saved with each
        self.data_weights: tuple[float, ...] | None = None  # likewise the sites' shares
        self.admit: Callable[[Snapshot], None] = lambda _: None  # makes room, or raises `OSError`
        self.finds_quota: Callable[[int], bool] = lambda _: False  # see `DiskRoom`
        self.generation = 0  # of those that are saved from now on
        self.has_other_writer = False  # a thread of this process, whose incomplete files must stay
        self._documents: dict[int, dict[str, Any] | None] = {}  # None: damaged
        self._unverified: set[int] = set()  # whose tensors were not read
        self._suspects: set[int] = set()  # damaged when they were loaded, so verified whole
        self._lock: FolderLock | None = None
        self._token: str | None = None  # since `take_over`
        self._written: dict[int, dict[str, Checksums]] = {}  # by this process, and by file

    def numbers(self) -> tuple[int, ...]:
        """Return the numbers of the valid checkpoints, ascending; each is verified only once.

        Of old ones only `state.json` is read, as there may be terabytes of them, and of large ones
        also the files' headers; see `verify`.
        """
        found = self._found()
        valid: list[int] = []
        for number in reversed(found):
            if self._is_valid(number, with_files=len(valid) <= self.kept):
                valid.append(number)
        self._documents = {n: own for n, own in dict(self._documents).items() if n in found}
        return tuple(reversed(valid))

    def verify(self, number: int) -> bool:
        """Return whether a checkpoint is there, and all its files are whole."""
        if number in self.numbers() and number in self._unverified:
            with suppress(Damaged), self._reading(number):
                read_sealed(self._folder(number))
                self._unverified.discard(number)
        return number in self.labels()

    def labels(self) -> dict[int, dict[str, Any]]:
        """Return the documents of the valid checkpoints as last seen; any thread may call this."""
        return {n: own for n, own in dict(self._documents).items() if own is not None}

    def size_of(self, number: int) -> int:
        """Return the bytes of a checkpoint."""
        return sum(path.stat().st_size for path in self._folder(number).iterdir())

    def _found(self) -> dict[int, Path]:
        """Return the complete checkpoints, damaged or not, after checking new ones' versions."""
        found = complete(self.root, self.stem)
        unread = [folder for n, folder in found.items() if self._documents.get(n) is None]
        check_versions(unread, VERSIONS)
        return found

    def damaged(self) -> set[int]:
        """Return the numbers of the damaged checkpoints; they are verified again at next use."""
        found = set(complete(self.root, self.stem)).difference(self.numbers())
        for number in found:
            del self._documents[number]
        return found

    def _is_valid(self, number: int, *, with_files: bool = True) -> bool:
        if number not in self._documents:
            try:
                if with_files:
                    self._documents[number] = self._document(number)
                else:
                    self._unverified.add(number)
                    self._documents[number] = read_sealed(self._folder(number), with_files=False)
            except CheckpointError as error:
                self._leave_out(number, error)
        return self._documents[number] is not None

    @property
    def read_damage(self) -> list[Path]:
        """The checkpoints from which damaged values may have been read into a model."""
        return [self._folder(number) for number in sorted(self._suspects)]

    def _leave_out(self, number: int, error: CheckpointError) -> None:
        self._documents[number] = None
        notify("checkpoint_damaged", f"{error}; this checkpoint is left out")

    def _document(self, number: int) -> dict[str, Any]:
        """Return a checkpoint's document, after the checks that are cheap. Raises `Damaged`."""
        folder = self._folder(number)
        check_versions([folder], VERSIONS)
        paths = [folder / name for name in file_checksums(folder)]
        num_bytes = sum(path.stat().st_size for path in paths if path.is_file())
        if num_bytes <= SMALL_BYTES or number in self._suspects:
            self._unverified.discard(number)
            return read_sealed(folder)
        self._unverified.add(number)
        document = read_sealed(folder, with_files=False)
        for path in paths:
            StoredTensors(path)  # which compares the header with the file's length
        return document

    @contextmanager
    def _reading(self, number: int) -> Iterator[None]:
        """Leave a checkpoint out from now on, if the block raises `Damaged`."""
        try:
            yield
        except Damaged as error:
            self._suspects.add(number)
            self._leave_out(number, error)
            raise

    def _read_newest[T](self, read: Callable[[int], T], numbers: Sequence[int]) -> T | None:
        """Return `read` of the last of these checkpoints in which it meets no damage, if any."""
        for number in reversed(numbers):
            with suppress(Damaged), self._reading(number):
                return read(number)
        return None

    def _tensors(self, number: int, file: str | None = None) -> CheckedTensors:
        """Return the tensors in a checkpoint's file, by default the main one. Raises `Damaged`."""
        return CheckedTensors(self._folder(number) / (file or self.file), self.about(number))

    def _content(self, number: int) -> tuple[dict[str, Any], StoredTensors]:
        """Return a checkpoint's document, verified anew, and the tensors of its main file."""
        document = self._document(number)
        return document, CheckedTensors(self._folder(number) / self.file, document)

    def about(self, number: int) -> Mapping[str, Any]:
        """Return the document of a valid checkpoint."""
        return self._documents.get(number) or self._document(number)

    def offer(self) -> Offer:
        """Return the valid checkpoints of the newest generation."""
        return Offer.of({number: self._documents[number] or {} for number in self.numbers()})

    def _folder(self, number: int) -> Path:
        return self.root / f"{self.stem}{number:0{self.digits}d}"

    def take_over(self) -> None:
        """Take the folder over, so that its previous process cannot write to it if still alive.

        That process may have been frozen, and evicted, while it saved. Call this when the
        coordinator has decided that this process takes part. Raises `ConfigError` as `sweep` does,
        and for a folder that may not be written to.
        """
        token = f"{self.run_id} {uuid.uuid4().hex}"
        try:
            self.root.mkdir(parents=True, exist_ok=True)
            self._acquire_lock()
            (self.root / OWNER).write_text(token)
            self._token = token
        except OSError as error:
            if error.errno in _NEVER_WRITABLE:
                raise ConfigError(
                    f"cannot write to {self.root} ({error.strerror}), so nothing that is trained "
                    f"could be saved; give another folder"
                ) from None
            self._token = None  # the disk is full: the next checkpoint says so

    def _acquire_lock(self) -> None:
        """Lock the folder until `release`, unless an earlier process of the run still has it."""
        until_s = time.monotonic() + FORKS_END_S
        while self._lock is None:
            try:
                self._lock = FolderLock(self.root)
            except ConfigError:
                if self._owner().partition(" ")[0] in ("", self.run_id):
                    return
                if time.monotonic() >= until_s:
                    raise
                time.sleep(0.2)

    def release(self) -> None:
        """Release the folder's lock."""
        if self._lock is not None:
            self._lock.release()

    def _owner(self) -> str:
        """Return the token of the process that took the folder over last; empty if none has."""
        try:
            return (self.root / OWNER).read_text()
        except OSError:
            return ""

    def _is_replaced(self) -> bool:
        """Return whether another process has taken the folder over."""
        return self._token is not None and self._owner() not in ("", self._token)

    def _check_owner(self) -> None:
        if self._is_replaced():
            raise OutOfSync(f"a new process has taken over {self.root}")

    def sweep(self) -> None:
        """Remove the incomplete files of killed processes, unless another one uses the folder.

        Raises `ConfigError` where a process of another run does, whose checkpoints would mix with
        this one's.
        """
        if self._is_replaced() or not self.root.is_dir():
            return
        self._found()  # what another release has left incomplete is not ours to remove
        with suppress(OSError):  # the disk is full or read-only: the next checkpoint says so
            self._acquire_lock()
        if self._lock is not None:
            stems = dict.fromkeys((self.stem, ROUND_PREFIX))  # a syncer keeps rounds too
            for folder in [found for stem in stems for found in sweep(self.root, stem)]:
                notify(
                    "checkpoint_damaged", f"{folder} has no state.json; this checkpoint is removed"
                )

    @profiled("checkpoint_write")
    def write(self, snapshot: Snapshot) -> Path:
        """Write a checkpoint, complete or not at all, and remove old ones.

        Raises `OSError` where the disk is full or may not be written to, and `OutOfSync` where
        another process has taken the folder over.
        """
        self._check_owner()
        if not self.has_other_writer:
            self.sweep()
        is_large = snapshot.num_bytes > SMALL_BYTES
        if is_large:
            snapshot = snapshot.without_copies()
        self.admit(snapshot)
        try:
            return self._write_admitted(snapshot, is_large=is_large)
        except OSError as error:
            is_interrupted = isinstance(error.__context__, FileNotFoundError)
            if is_interrupted or not self.finds_quota(snapshot.num_bytes):
                raise
        self.admit(snapshot)
        return self._write_admitted(snapshot, is_large=is_large)

    def _write_admitted(self, snapshot: Snapshot, *, is_large: bool) -> Path:
        number = snapshot.number
        folder = self._folder(number)
        document = self.labelled(snapshot)
        write = write_with_checksums if is_large else _write_small
        try:
            with written_atomically(folder) as temporary:
                written = {self.file: write(temporary / self.file, snapshot.tensors)}
                written |= self._write_parts(number, temporary, snapshot.parts, write)
                if is_large:
                    document[TENSOR_CHECKSUMS] = {n: sums.tensors for n, sums in written.items()}
                seal(temporary, document, {name: sums.file for name, sums in written.items()})
                self._check_owner()  # writing takes long, and longer if the process was frozen
        except OSError as error:
            raise OSError(f"cannot write checkpoint {folder}: {error}") from None
        self._documents[number] = document
        self._written[number] = written
        _log.debug("wrote %s", folder)
        self._prune()
        return folder

    def interrupt_write(self, number: int) -> None:
        """Make another thread's `write` fail soon, by removing its incomplete files."""
        with suppress(OSError):  # it has just completed them
            remove(partial_of(self._folder(number)))

    def labelled(self, snapshot: Snapshot) -> dict[str, Any]:
        """Return a snapshot's document with the labels and the version of this run."""
        label: dict[str, Any] = {
            "schema_version": VERSION,
            "run_id": self.run_id,
            **self._marks(snapshot.number),
            "settings": self.settings,
        }
        if self.data_weights:
            label["data_weights"] = list(self.data_weights)
        return {**label, **snapshot.document}

    def _marks(self, number: int) -> dict[str, Any]:
        """Return a new checkpoint's generation, and its mark if it is or replaces a milestone."""
        was_milestone = (self._documents.get(number) or {}).get("milestone")
        stays = was_milestone or self.retention.is_milestone(number)
        return {"generation": self.generation, **({"milestone": True} if stays else {})}

    def link(
        self, number: int, source: Checkpoints, original: int, changes: dict[str, Any]
    ) -> None:
        """Make a checkpoint of hard links to one of `source`, with changes to its document."""
        self._check_owner()
        source._check_owner()
        folder = source._folder(original)
        document = source.labels()[original] | self._marks(number) | changes
        with written_atomically(self._folder(number)) as temporary:
            for path in folder.glob("*.safetensors"):
                try:
                    (temporary / path.name).hardlink_to(path)
                except OSError:  # the file system has no hard links
                    shutil.copyfile(path, temporary / path.name)
            seal(temporary, document, file_checksums(folder))
        self._documents[number] = document
        self._unverified.add(number)

    def abandon(self, rollbacks: Sequence[Rollback]) -> None:
        """Move the checkpoints aside that the run has gone back from."""
        for number in self.numbers():
            if self._is_abandoned(rollbacks, self.labels()[number]["generation"], number):
                move_aside(self._folder(number), rollbacks)
                del self._documents[number]

    def _is_abandoned(self, rollbacks: Sequence[Rollback], generation: int, number: int) -> bool:
        return is_abandoned(rollbacks, generation, number)

    def _prune(self) -> None:
        self.numbers()
        kept = self.retention.kept(self.labels())
        for old in complete(self.root, self.stem):
            if old not in kept:
                self.discard(old)
                _log.debug("removed %s", self._folder(old))

    def discard(self, number: int) -> None:
        """Remove a checkpoint, if it is there."""
        remove(self._folder(number))
        self._documents.pop(number, None)
        self._written.pop(number, None)

    def _write_parts(
        self, number: int, folder: Path, parts: Mapping[str, dict[str, Tensor]], write: Write
    ) -> dict[str, Checksums]:
        """Write the changed parts, hard-link the others, and return the checksums of all.

        Links are to the checkpoint that is about to be removed. So those that are kept share
        no file, and a damaged file spoils only one of them. One part after the other is
        written again in any case, so that damage does not last.
        """
        oldest = number - self.kept
        checksums = {}
        for index, (name, tensors) in enumerate(parts.items()):
            has_turn = index == number // self.kept % len(parts)
            is_remainder = name.startswith(REMAINDER_STEM)  # which is new in each round
            is_renewed = has_turn and not is_remainder
            if name in self._written.get(oldest, ()) and not is_renewed:
                with suppress(OSError):  # the file system has no hard links
                    (folder / name).hardlink_to(self._folder(oldest) / name)
                    checksums[name] = self._written[oldest][name]
            if name not in checksums:
                checksums[name] = write(folder / name, tensors)
        return checksums


class WorkerCheckpoints(Checkpoints):
    """The checkpoints of one worker, by completed rounds."""

    stem = ROUND_PREFIX
    digits = 6
    file = "worker.safetensors"
    kept = CHECKPOINTS_KEPT

    def save(self, replica: Replica, state: MethodState, left_out: Sequence[int] = ()) -> Path:
        """Write the boundary before round `state.rounds_completed`; see `Offer` for `left_out`.

        Raises `OSError` where the disk is full or may not be written to; what was there stays, and
        nothing half-written does.
        """
        return self.write(Snapshot.of_worker(replica, state, left_out))

    def _write_parts(
        self, number: int, folder: Path, parts: Mapping[str, dict[str, Tensor]], write: Write
    ) -> dict[str, Checksums]:
        """Write all parts: unlike a syncer's, they change under the same name."""
        return {name: write(folder / name, tensors) for name, tensors in parts.items()}

    def shrink(self, number: int) -> None:
        """Replace a full checkpoint by a weights-only one, which needs room beside it.

        Raises `OSError` or `Damaged`; the checkpoint then stays as it is.
        """
        document, saved = self._content(number)
        tensors = {name: saved[name] for name in saved if not name.startswith("moments.")}
        tensors |= dict.fromkeys(document.get(OF_PARAMETERS, ()), tensors["parameters"])
        about = {
            n: own for n, own in document.items() if n not in (OF_PARAMETERS, TENSOR_CHECKSUMS)
        }
        others = file_checksums(self._folder(number)).keys() - {self.file}
        parts = {name: dict(self._tensors(number, name)) for name in others}
        snapshot = Snapshot(number, tensors, about, parts).weights_only().without_copies()
        self._write_admitted(snapshot, is_large=True)

    def folder_of(self, round_index: int | None = None) -> Path | None:
        """Return the folder of a round's checkpoint, or of the last written; None without one.

        That may be one which `set_aside` has renamed: the worker's data had gone on from there.
        Its file with the user's state is whole.
        """
        rounds = [number for number in self.numbers() if round_index in (None, number)]
        own = self._read_newest(lambda number: _with_whole_user_file(self._folder(number)), rounds)
        aside = complete(self.root, "abandoned-").values() if round_index is None else ()
        found: list[Path] = [folder for folder in (own, *aside) if folder is not None]
        last = max(found, key=lambda folder: folder.stat().st_mtime_ns, default=None)
        if last is None or last == own:
            return own
        with suppress(CheckpointError):  # it is damaged
            if read_sealed(last, with_files=False).get("run_id") == self.run_id:
                return _with_whole_user_file(last)
        return own

    def set_aside(self, *, after: int) -> Path | None:
        """Rename the newest checkpoint, if it is of a round after `after`; return the new folder.

        The run has continued from an earlier round without this worker. So what it had trained is
        no longer part of the run, and this may be the only copy.
        """
        later = [completed for completed in self.numbers() if completed > after]
        if not later:
            return None
        for completed in later[:-1]:
            remove(self._folder(completed))
        kept = self.root / f"abandoned-{later[-1]:06d}"
        check_versions([kept], VERSIONS)
        remove(kept)
        return self._folder(later[-1]).rename(kept)

    def load(self, round_index: int, replica: Replica, blank: MethodState) -> MethodState:
        """Restore the replica, and return the method's state, loaded into `blank`'s tensors.

        Checkpoints of later rounds are removed, as the run does these again.

        Raises `Damaged`, after which the replica's values must be replaced; `CheckpointError` if
        files are of another model, and `ConfigError` if it is known how the models differ.
        """
        with self._reading(round_index):
            state = self._load(round_index, replica, blank)
        for later in [r for r in self._found() if r > round_index]:
            remove(self._folder(later))  # rounds that the run repeats
        return state

    def _load(self, round_index: int, replica: Replica, blank: MethodState) -> MethodState:
        document, saved = self._content(round_index)
        _with_whole_user_file(self._folder(round_index))
        path = self._folder(round_index) / self.file
        check_model(document.get("model") or replica.model, replica.model, str(path), saved)
        if replica.optimizer is not None:
            replica.optimizer.load_state_tensors({})  # frees memory for the saved state
        counters = _stored_counters(document, blank)
        vectors = {n: tensor for n, tensor in state_tensors(blank).items() if n not in counters}
        targets = tensors_by_name(replica, vectors)
        copies = [targets.pop(name) for name in document.get(OF_PARAMETERS, ()) if name in targets]
        unsharded = {*targets, *(f"state.{name}" for name in counters)}
        others = _new_shards(saved, replica, [name for name in saved if name not in unsharded])
        others |= _read_into(path, saved, targets | others)
        for copy in copies:
            copy.copy_(replica.parameters)
        set_progress(replica, document)
        replica.schedule = document.get("schedule") or replica.schedule
        replica.kept = below("kept.", others)
        if replica.optimizer is not None:
            replica.optimizer.load_state_tensors(below("moments.", others), copy=False)
        tell_of_rules(document)
        return _state(path, blank, vectors | below("state.", others), document)

    def load_anchor(self, replica: Replica) -> Tensor | None:
        """See `gossamer.runtime.transfer.syncer_link.SyncerLink`."""

        def read(number: int) -> Tensor | None:
            saved = self._tensors(number)
            has_fragments = not has_other_cut(self.about(number))
            name = "parameters" if ANCHOR in self.about(number).get(OF_PARAMETERS, ()) else ANCHOR
            with suppress(KeyError):  # then it fetches a snapshot
                if has_fragments and saved.fits(name, replica.parameters):
                    read_into(saved, {name: replica.parameters})
                    return saved["state.versions"]
            return None

        return self._read_newest(read, self.numbers())

    def load_ema(self, replica: Replica, round_index: int) -> None:
        """Add the EMA of the newest checkpoint up to a round to `Replica.kept`, if there is one."""

        def read(number: int) -> None:
            saved = self._tensors(number)
            tensors = _read_new(saved, replica, [n for n in ema_names(replica) if n in saved])
            replica.kept = replica.kept | below("kept.", tensors)

        self._read_newest(read, [number for number in self.numbers() if number <= round_index])

    def read_moments(self, replica: Replica) -> SavedMoments | None:
        """Return the newest whole optimizer state, if any. The replica stays as it is."""

        def read(number: int) -> SavedMoments:
            saved = self._tensors(number)
            moments = _read_new(saved, replica, [n for n in saved if n.startswith("moments.")])
            return SavedMoments(number, below("moments.", moments))

        full = [number for number in self.numbers() if WEIGHTS_ONLY not in self.about(number)]
        return self._read_newest(read, full)

    def load_moments(self, replica: Replica, ahead: SavedMoments | None = None) -> int | None:
        """Load only the optimizer state of the newest checkpoint, for a joiner that keeps its own.

        Args:
            ahead: a result of `read_moments`, which is then not read again.

        Returns the rounds of that checkpoint; None where there is none, and the state is reset.
        """
        optimizer = replica.optimizer
        if optimizer is None:
            return None
        # Those in memory are on no tape, so that a replay could not have them, and need the room.
        optimizer.load_state_tensors({})
        saved = ahead or self.read_moments(replica)
        if saved is None:
            return None
        optimizer.load_state_tensors(saved.tensors, copy=False)
        return saved.round


class SyncerCheckpoints(Checkpoints):
    """The states of one syncer after its newest merges, on disk."""

    stem = "merge-"
    digits = 9
    file = "syncer.safetensors"
    kept = 2
    remainder: Remainder | None = None  # the newest, which is saved with each merge

    def save(
        self,
        state: MethodState,
        parts: Mapping[str, Sequence[slice]] | None = None,
        share: SyncerShare | None = None,
        number: int | None = None,
    ) -> int:
        """Write a `snapshot` of the state, wait until it is on disk, and return its number.

        Raises `OSError` where the disk is full or may not be written to; what was there stays.
        """
        snapshot = self.snapshot(state, parts, share, number)
        self.write(snapshot)
        return snapshot.number

    def snapshot(
        self,
        state: MethodState,
        parts: Mapping[str, Sequence[slice]] | None = None,
        share: SyncerShare | None = None,
        number: int | None = None,
    ) -> Snapshot:
        """Return the content of a checkpoint of the state, without copying it.

        Args:
            parts: see `gossamer.methods.base.Method.syncer_parts`. Each gets a file, which is
                written only if it is new. Its tensors are named "vector@offset", by their offsets
                in the whole model. A part without slices is another syncer's.
            share: what the state's vectors hold of the model; None: all of it.
            number: the merges so far, which replays count; None: one more than was saved.
        """
        if number is None:
            number = max(self.numbers(), default=-1) + 1
        tensors = state_tensors(state)
        vectors = {}
        if parts:
            vectors = {name: tensors.pop(name) for name in state.in_parts}
        files = {
            f"{part}.safetensors": {
                f"{name}@{piece.start}": vector[piece if share is None else share.local(piece)]
                for name, vector in vectors.items()
                for piece in slices
            }
            for part, slices in (parts or {}).items()
            if slices and (share is None or share.holds(slices))
        }
        for index, part in enumerate(parts or ()):  # a rounding error changes with its fragment
            error = f"residuals.{KEPT_ERROR}{index}"
            if error in tensors:
                files[f"{part}.safetensors"][error] = tensors.pop(error)
        document: dict[str, Any] = {"state": state_scalars(state), "parts": list(files)}
        if share is not None and not share.is_whole:
            document["share"] = _bounds(share)
        if parts and not all(parts.values()):
            document["num_values"] = sum(map(length_of, parts.values()))
        remainder = self.remainder
        if remainder is not None:
            files[remainder.file] = {"content": remainder.content}
            document["remainder"] = [remainder.round, remainder.file]
        return Snapshot(number, tensors, document, files)

    def offer(self) -> Offer:
        """Return the valid checkpoints; none if they hold other parts of the model than today's."""
        offer = super().offer()
        newest = self.about(max(offer.numbers)) if offer.numbers else {}
        return Offer.of({}) if has_other_cut(newest) and "share" in newest else offer

    def load_remainder(self) -> None:
        """Take the `remainder` of the newest checkpoint."""

        def read(number: int) -> Remainder | None:
            if not self.about(number).get("remainder"):
                return None
            round_index, file = self.about(number)["remainder"]
            return Remainder(round_index, file, self._tensors(number, file)["content"])

        self.remainder = self._read_newest(read, self.numbers())

    def load(
        self,
        blank: MethodState,
        share: SyncerShare | None = None,
        needed: SyncerShare | None = None,
    ) -> MethodState:
        """Return the newest state, whose tensors are `blank`'s; see `snapshot` for `share`.

        Args:
            needed: parts outside it may stay unread, so the caller must give them up; None: all.

        Raises `Damaged`, after which `blank` is unusable, and `CheckpointError` if there is no
        checkpoint or it is of another model.
        """
        numbers = self.numbers()
        if not numbers:
            raise CheckpointError(f"{self.root} holds no checkpoint of a syncer")
        with self._reading(numbers[-1]):
            if share is not None and share.is_whole and needed is not None:
                held = self.newest_share(share.numel)
                if not held.is_whole:
                    return self._load_unpacked(numbers[-1], blank, held)
            return self._load(numbers[-1], blank, share, needed)

    def newest_share(self, model_numel: int) -> SyncerShare:
        """Return the fixed share of the newest checkpoint; the whole model if it has none."""
        numbers = self.numbers()
        bounds = self.about(numbers[-1]).get("share") if numbers else None
        return SyncerShare(starmap(slice, bounds or [(0, model_numel)]), model_numel)

    def _load_unpacked(self, number: int, blank: MethodState, held: SyncerShare) -> MethodState:
        """Load the checkpoint of a fixed share into a state with vectors for the whole model."""
        whole = {name: getattr(blank, name) for name in blank.in_parts}
        packed = {name: vector.new_empty(held.numel) for name, vector in whole.items()}
        state = self._load(number, replace(blank, **packed), held, None)
        for name, vector in whole.items():
            for piece in held.slices:
                vector[piece] = packed[name][held.local(piece)]
        return replace(state, **whole)

    def _load(
        self, number: int, blank: MethodState, share: SyncerShare | None, needed: SyncerShare | None
    ) -> MethodState:
        document, saved = self._content(number)
        path = self._folder(number) / self.file
        tensors = state_tensors(blank)
        resized = {*blank.by_learner, *_stored_counters(document, blank)}
        fixed = {name: tensor for name, tensor in tensors.items() if name not in resized}
        if "share" in document and (share is None or document["share"] != _bounds(share)):
            raise CheckpointError(f"{path} is of another model, or of another syncer's fragments")
        files = [self._tensors(number, name) for name in document.get("parts", ())]
        own: Mapping[str, Tensor] = saved
        if files or "num_values" in document:
            vectors = {name: fixed.pop(name) for name in blank.in_parts}
            tensors |= _read_parts(files, vectors, share, document.get("num_values"), needed)
        elif share is not None and not share.is_whole and "share" not in document:
            own = {
                name: _share_of(path, saved[name], share) if name in blank.in_parts else saved[name]
                for name in saved
            }
        self._written.clear()  # merges that were lost are made again, under the same names
        return _state(path, blank, tensors | _read_into(path, own, fixed), document)

    def _is_abandoned(self, rollbacks: Sequence[Rollback], generation: int, number: int) -> bool:
        return generation < last_generation(rollbacks)  # `SyncerRounds` has the earlier ones

    def forget(self) -> None:
        """Remove all checkpoints, because the run starts over."""
        self._written.clear()
        for number in self._found():
            remove(self._folder(number))


def _write_small(path: Path, tensors: Mapping[str, Tensor]) -> Checksums:
    return Checksums(write_tensors(path, tensors), {})


def _with_whole_user_file(folder: Path) -> Path:
    """Return a checkpoint's folder. Raises `Damaged` if its file with the user's state is."""
    checksum = file_checksums(folder).get(USER_FILE)
    if checksum is not None:
        check_file(folder / USER_FILE, checksum)
    return folder


def _stored_counters(document: Mapping[str, Any], blank: MethodState) -> set[str]:
    """Return the tensors of a state that are read in their stored shapes, for `open_state`."""
    tensors = state_tensors(blank) if is_converted(document) else {}
    return {name for name, tensor in tensors.items() if not tensor.is_floating_point()}


def _state[S: MethodState](
    path: Path, blank: S, tensors: dict[str, Tensor], document: dict[str, Any]
) -> S:
    scalars, tensors = open_state(document, blank, document["state"], tensors)
    try:
        return with_tensors(type(blank), tensors, scalars)
    except TypeError as error:  # too many fields, or too few
        raise CheckpointError(f"{path} is of another method: {error}") from None


def _bounds(share: SyncerShare) -> list[list[int]]:
    return [[piece.start, piece.stop] for piece in share.slices]


def _share_of(path: Path, whole: Tensor, share: SyncerShare) -> Tensor:
    """Return a syncer's share of a vector [P] from `path`. Raises `CheckpointError`."""
    if whole.shape != (share.model_numel,):
        raise CheckpointError(f"{path} is of another model")
    return gather(whole, share.slices)


def _read_parts(
    files: Sequence[StoredTensors],
    vectors: dict[str, Tensor],
    share: SyncerShare | None,
    num_values: int | None,
    needed: SyncerShare | None,
) -> dict[str, Tensor]:
    """Fill vectors from their parts' files; return the other tensors. Raises `CheckpointError`.

    Args:
        num_values: of each vector in the files; None: all.
    """
    others: dict[str, Tensor] = {}
    missing = sum(len(vector) if num_values is None else num_values for vector in vectors.values())
    for file in files:
        pieces = _pieces_in(file)
        if needed is not None and pieces and not any(map(needed.local, pieces.values())):
            missing -= length_of(list(pieces.values()))
            continue
        others |= {name: file[name] for name in file if name not in pieces}
        for key, piece in pieces.items():
            name = key.partition("@")[0]
            local = piece if share is None else share.local(piece)
            if local is None and share is not None and piece.stop <= share.model_numel:
                continue  # another syncer's
            target = None
            if local is not None and name in vectors:
                target = vectors[name][local]
            if target is None or not file.fits(key, target):
                raise CheckpointError(f"{file.path} is of another model")
            file.read_into(key, target)
            missing -= len(target)
    if missing:
        raise CheckpointError(f"{files[0].path.parent} is of another model")
    return others


def _pieces_in(file: StoredTensors) -> dict[str, slice]:
    """Return the range of the model for each tensor of a file that is named "vector@offset"."""
    offsets = {key: int(key.partition("@")[2]) for key in file if "@" in key}
    return {key: slice(start, start + file.form(key)[0].numel()) for key, start in offsets.items()}


def _read_new(saved: StoredTensors, replica: Replica, names: list[str]) -> dict[str, Tensor]:
    """Return new tensors with the saved values, sharded if the replica is."""
    shards = _new_shards(saved, replica, names)
    read_into(saved, shards)
    return {name: shards[name] if name in shards else saved[name] for name in names}


def _new_shards(
    saved: Mapping[str, Tensor], replica: Replica, names: Sequence[str]
) -> dict[str, Tensor]:
    """Return room for saved tensors on the ranks of a site; none for a worker of one process."""
    if not isinstance(replica.parameters, ShardedTensor) or not isinstance(saved, StoredTensors):
        return {}
    forms = {name: saved.form(name) for name in names}
    new_empty = replica.parameters.new_empty
    return {name: new_empty(shape, dtype=dtype) for name, (shape, dtype) in forms.items()}


def _read_into(
    path: Path, saved: Mapping[str, Tensor], targets: dict[str, Tensor]
) -> dict[str, Tensor]:
    """Copy the tensors of `path` into the `targets` of the same name, and return the others.

    Raises `CheckpointError` where files are damaged or of another model.
    """
    others: dict[str, Tensor] = {}
    fitting: dict[str, Tensor] = {}
    for name in saved:
        target = targets.pop(name, None)
        if target is None:
            others[name] = saved[name]
        elif isinstance(saved, StoredTensors) and saved.fits(name, target):
            fitting[name] = target
        else:
            tensor = saved[name]
            if target.shape != tensor.shape or target.dtype != tensor.dtype:
                raise CheckpointError(f"{path} is of another model")
            target.copy_(tensor)
    if targets:
        raise CheckpointError(f"{path} has no {', '.join(targets)}")
    if isinstance(saved, StoredTensors):
        read_into(saved, fitting)
    return others
