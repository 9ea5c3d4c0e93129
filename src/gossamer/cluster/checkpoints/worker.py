"""The checkpoints of a worker, by its completed rounds.

They are folders like `round-000012`, with `worker.safetensors` and `state.json`. Each also names
the workers without which its last average was repeated: their checkpoints of that round may hold
another result, and do not count.

On a small disk they are *weights-only*; see `Snapshot.weights_only`.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from torch import Tensor

from gossamer.cluster.checkpoints.checkpoint import (
    OF_PARAMETERS,
    WEIGHTS_ONLY,
    Checkpoints,
    Snapshot,
    Write,
    fill_targets,
    restored_state,
    stored_counters,
)
from gossamer.cluster.checkpoints.tensor_file import TENSOR_CHECKSUMS, Checksums, read_into
from gossamer.cluster.checkpoints.user_state import USER_FILE
from gossamer.comm.context import MethodState
from gossamer.comm.state import below, ema_names, set_progress, state_tensors, tensors_by_name
from gossamer.core.files.checkpoint_folders import (
    check_file,
    check_versions,
    complete,
    file_checksums,
    read_sealed,
    remove,
)
from gossamer.core.files.run_files import ROUND_PREFIX
from gossamer.core.files.stored_tensors import StoredTensors
from gossamer.decoupled.anchored_average import ANCHOR
from gossamer.errors import CheckpointError
from gossamer.runtime.identity.description import check_model
from gossamer.runtime.membership.settings import CHECKPOINTS_KEPT
from gossamer.stored.checkpoints import VERSIONS, has_other_cut, tell_of_rules
from gossamer.training.replica import Replica
from gossamer.training.sharding import ShardedTensor


class SavedMoments(NamedTuple):
    """The inner optimizer's state in a worker's checkpoint."""

    round: int
    tensors: dict[str, Tensor]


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
        counters = stored_counters(document, blank)
        vectors = {n: tensor for n, tensor in state_tensors(blank).items() if n not in counters}
        targets = tensors_by_name(replica, vectors)
        copies = [targets.pop(name) for name in document.get(OF_PARAMETERS, ()) if name in targets]
        unsharded = {*targets, *(f"state.{name}" for name in counters)}
        others = _new_shards(saved, replica, [name for name in saved if name not in unsharded])
        others |= fill_targets(path, saved, targets | others)
        for copy in copies:
            copy.copy_(replica.parameters)
        set_progress(replica, document)
        replica.schedule = document.get("schedule") or replica.schedule
        replica.kept = below("kept.", others)
        if replica.optimizer is not None:
            replica.optimizer.load_state_tensors(below("moments.", others), copy=False)
        tell_of_rules(document)
        return restored_state(path, blank, vectors | below("state.", others), document)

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


def _with_whole_user_file(folder: Path) -> Path:
    """Return a checkpoint's folder. Raises `Damaged` if its file with the user's state is."""
    checksum = file_checksums(folder).get(USER_FILE)
    if checksum is not None:
        check_file(folder / USER_FILE, checksum)
    return folder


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
