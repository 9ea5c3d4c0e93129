"""The checkpoints of one process on its own disk: what those of both roles have in common.

A checkpoint is a folder, which gets its name when its files are complete. Old ones are removed
(`Retention`). `worker` and `syncer` have the rest for each role.

Each time that a run restarts from checkpoints begins a new *generation*. Checkpoints are compared
by generation first and by round second, so that a run never goes back to what a lost worker had
trained alone.

`state.json` has a checksum of each file and of itself (`core.files.checkpoint_folders`). A small
checkpoint is verified before it is offered. A large one also has a checksum of each tensor, and
only what is loaded is verified (`CheckedTensors`). One that turns out to be damaged is left out
from then on. A large one stores no copies of the parameters, such as DiLoCo's anchor.
"""

import errno
import logging
import shutil
import time
import uuid
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from types import MappingProxyType
from typing import Any, ClassVar, NamedTuple

from torch import Tensor

from gossamer.cluster.checkpoints.abandoned import move_aside
from gossamer.cluster.checkpoints.tensor_file import (
    TENSOR_CHECKSUMS,
    CheckedTensors,
    Checksums,
    read_into,
    write_tensors,
    write_with_checksums,
)
from gossamer.cluster.checkpoints.user_state import USER_FILE, RankStates, user_tensors
from gossamer.comm.context import MethodState
from gossamer.comm.state import (
    kept_of,
    moments_of,
    progress_of,
    state_scalars,
    state_tensors,
    tensors_by_name,
    with_tensors,
)
from gossamer.core.files.checkpoint_folders import (
    Damaged,
    FolderLock,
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
from gossamer.decoupled.anchored_average import ANCHOR, RECORD, MergeRecord
from gossamer.errors import CheckpointError, ConfigError, OutOfSync
from gossamer.notices import notify
from gossamer.runtime.membership.lineage import Retention, is_abandoned
from gossamer.runtime.membership.protocol import Rollback
from gossamer.runtime.membership.records import Offer
from gossamer.stored.checkpoints import (
    VERSION,
    VERSIONS,
    is_converted,
)
from gossamer.stored.states import open_state
from gossamer.training.replica import Replica

Write = Callable[[Path, Mapping[str, Tensor]], Checksums]

SMALL_BYTES = 4 << 20  # verifying so much costs less than joining again with an older checkpoint
ORDER = "order"  # the key of that account in `Replica.schedule`, which joiners get too
ANCHORED = (
    "anchored"  # in `state.json`: it has the tensors of `gossamer.decoupled.anchored_average`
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


def _write_small(path: Path, tensors: Mapping[str, Tensor]) -> Checksums:
    return Checksums(write_tensors(path, tensors), {})


def stored_counters(document: Mapping[str, Any], blank: MethodState) -> set[str]:
    """Return the tensors of a state that are read in their stored shapes, for `open_state`."""
    tensors = state_tensors(blank) if is_converted(document) else {}
    return {name for name, tensor in tensors.items() if not tensor.is_floating_point()}


def restored_state[S: MethodState](
    path: Path, blank: S, tensors: dict[str, Tensor], document: dict[str, Any]
) -> S:
    """Return a method's state of the type of `blank`, from a checkpoint of any release."""
    scalars, tensors = open_state(document, blank, document["state"], tensors)
    try:
        return with_tensors(type(blank), tensors, scalars)
    except TypeError as error:  # too many fields, or too few
        raise CheckpointError(f"{path} is of another method: {error}") from None


def fill_targets(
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
