"""The files that a node takes along to a new host, when its old one still answers.

All of them pass through the launcher's machine, whose link may be the slowest. So the node takes
its records along, such as the coordinator's store, but a model only if the run would else lose
something. Otherwise it begins like a node that has lost its disk, and gets the weights from the
other hosts. The old host keeps all its files until `gossamer clean`.
"""

import json
import re
import secrets
import tempfile
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path, PurePosixPath
from typing import Any, NamedTuple

from gossamer.cluster.checkpoints.abandoned import RESULTS
from gossamer.cluster.checkpoints.user_state import GENERATORS, SHARDS, USER_FILE
from gossamer.cluster.checkpoints.worker import WorkerCheckpoints
from gossamer.cluster.model.best_record import BestRecord
from gossamer.cluster.model.selection import is_whole
from gossamer.core.files.checkpoint_folders import STATE, remove
from gossamer.core.files.run_files import (
    BEST,
    BEST_RECORD,
    DELIVERED,
    EMA_STEPS,
    FINAL,
    NEEDS,
    PROGRAM_MODEL,
    RESERVED,
    UPDATE_LOG,
)
from gossamer.launch.ssh.connection import transfer
from gossamer.launch.ssh.connection.node import Node, persistently
from gossamer.launch.ssh.fetching.download import Download
from gossamer.launch.ssh.host import file_lists, holdings, storage
from gossamer.notices import notify
from gossamer.runtime.membership.protocol import STATE_COPY_BYTES

_CHECKPOINT = re.compile(
    r"run/(?P<role>worker|syncer)-(?P<index>\d+)/(?P<kind>round|merge)-(?P<number>\d+)"
)
_RESULT = re.compile(rf"run/worker-\d+/({'|'.join(map(re.escape, RESULTS))})")
_DELIVERED = f"run/{DELIVERED}"
_OF_ONE_HOST = "|".join(map(re.escape, (UPDATE_LOG, RESERVED, NEEDS)))
_UNNEEDED = (
    re.compile(rf"run/(.*/)?({_OF_ONE_HOST})"),
    re.compile(r"run/.*/(abandoned-[^/]*|\.[^/]*\.(partial|replaced))"),
    re.compile(rf"{re.escape(holdings.MARK)}.*"),
    re.compile(BEST),  # see `models`
)


class Checkpoint(NamedTuple):
    """A worker's checkpoint; they sort from the oldest to the newest."""

    generation: int
    round: int
    worker: int
    folder: str  # below its node's

    @property
    def position(self) -> tuple[int, int]:
        """Its place in the run, which other workers' checkpoints may share."""
        return self.generation, self.round


class SyncerCheckpoint(NamedTuple):
    """A syncer's merge, or one that it keeps for a round; the newest merge sorts last."""

    is_merge: bool
    number: int
    folder: str


class NodeFiles:
    """A node's files and checkpoints on its old host.

    Attributes:
        names: of its files and folders.
        labels: the `state.json` of each of its worker's checkpoints, oldest first.
    """

    def __init__(self, node: Node, *, with_code: bool) -> None:
        self.node = node
        self.names = node.call(file_lists.movable, with_code)
        self.labels: dict[Checkpoint, dict[str, Any]] = {}
        self.best = BestRecord(run_id=None)
        for name, text in node.call(storage.model_labels).items():
            with suppress(ValueError, AttributeError):  # it is damaged, and so of no use
                self._read_label(PurePosixPath("run", name), text)
        self.labels = dict(sorted(self.labels.items()))

    def _read_label(self, path: PurePosixPath, text: str) -> None:
        checkpoint = _CHECKPOINT.fullmatch(str(path.parent))
        if checkpoint and path.name == STATE:
            label = json.loads(text)
            generation = label.get("generation", 0)
            worker = int(checkpoint["index"])
            key = Checkpoint(generation, int(checkpoint["number"]), worker, checkpoint[0])
            self.labels[key] = label
        elif path.name == BEST_RECORD and not path.is_relative_to(_DELIVERED):
            self.best = BestRecord.model_validate_json(text)

    @property
    def has_result(self) -> bool:
        """True if its worker has the model of a finished run."""
        results = filter(None, map(_RESULT.fullmatch, self.names))
        return any(result[1] in (PROGRAM_MODEL, FINAL) for result in results)

    def syncer_checkpoints(self) -> list[list[SyncerCheckpoint]]:
        """Return the checkpoints of each of its syncers."""
        found: dict[str, list[SyncerCheckpoint]] = {}
        for match in filter(None, map(_CHECKPOINT.fullmatch, self.names)):
            if match["role"] == "syncer":
                checkpoint = SyncerCheckpoint(
                    match["kind"] == "merge", int(match["number"]), match[0]
                )
                found.setdefault(match["index"], []).append(checkpoint)
        return list(found.values())


class Luggage(NamedTuple):
    """The files of one node that travel.

    Args:
        checkpoints: lists of folders, of each of which only the first whole one travels.
    """

    names: list[str]
    checkpoints: list[list[str]]


class Replacements:
    """Chooses and copies the files of all nodes that change their hosts at one start.

    Args:
        former: the run's nodes until now; those that are connected have their files.
        nodes: its nodes from now on, connected.
        with_code: the run keeps its code, and does not take this machine's.
    """

    def __init__(self, former: Sequence[Node], nodes: Sequence[Node], *, with_code: bool) -> None:
        new_by_index = {node.index: node for node in nodes}
        kept = [old for old in former if old.is_connected and old.index in new_by_index]
        moved = [old for old in kept if not _shares_folder(old, new_by_index[old.index])]
        self._files = {old: NodeFiles(old, with_code=with_code) for old in kept}
        self._has_all_sites = all(old in kept for old in former[1:])
        staying = [self._files[old] for old in kept if old not in moved]
        # What the run's new hosts will have, as far as that is decided.
        self._held = [key for files in staying for key in files.labels]
        self._has_result = any(files.has_result for files in staying)
        self._luggage: dict[int | None, tuple[NodeFiles, Luggage]] = {}
        newest_first = sorted((self._files[old] for old in moved), key=_newest_of, reverse=True)
        of_workers = [self._worker_checkpoints(files) for files in newest_first]
        for files, checkpoints in zip(newest_first, of_workers, strict=True):
            luggage = Luggage(self._records(files), checkpoints + self._syncer_checkpoints(files))
            self._luggage[files.node.index] = files, luggage

    def has_files_for(self, node: Node) -> bool:
        """Return whether a node replaces one whose files have to be copied."""
        return node.index in self._luggage

    def copy_to(self, node: Node, folder: Path) -> None:
        """Copy the chosen files to a node's new host, through `folder`. Raises `RunFailed`."""
        files, luggage = self._luggage[node.index]
        old = files.node
        text = f"copying {node.name} from {old.host} to {node.host}"
        if not luggage.checkpoints:
            text += ", without checkpoints, as the other hosts have the run's state"
        notify("moving", text, severity="info")
        download = Download()
        with tempfile.TemporaryDirectory(dir=folder) as name:
            staging = Path(name)

            def fetch(names: list[str]) -> None:
                persistently(partial(download.fetch, source=".", target=staging, names=names), old)

            fetch(luggage.names)
            for choices in luggage.checkpoints:
                for checkpoint in choices:
                    fetch([name for name in files.names if _is_in(name, checkpoint)])
                    if is_whole(staging / checkpoint):
                        break
                    remove(staging / checkpoint)
            num_bytes = sum(path.lstat().st_size for path in staging.rglob("*"))
            send = partial(transfer.send, total_bytes=num_bytes)
            persistently(lambda new: send(new, staging, ".", "--delete"), node)

    def _worker_checkpoints(self, files: NodeFiles) -> list[list[str]]:
        """Choose the newest round, the best one and the milestones, unless others have them."""
        if not files.labels:
            return []
        newest = max(files.labels)
        chosen = []
        is_newest_held = any(held.position >= newest.position for held in self._held)
        if not is_newest_held or self._has_own_state(files, newest):
            chosen.append([key.folder for key in reversed(files.labels)])
            self._held.append(newest)
        for key in files.labels:
            if key not in self._held and self._is_kept_only_there(files, key):
                chosen.append([key.folder])
                self._held.append(key)
        return chosen

    def _is_kept_only_there(self, files: NodeFiles, checkpoint: Checkpoint) -> bool:
        """Return whether a milestone or the best round would be lost without this checkpoint."""
        label = files.labels[checkpoint]
        holders = {held.worker for held in self._held if held.position == checkpoint.position}
        if checkpoint.round not in files.best.rounds:
            return bool(label.get("milestone")) and not holders
        if label.get("data_weights"):  # the best model is then the mean of all sites' checkpoints
            return True
        best = files.best.verdict.best if files.best.verdict else None
        if best is not None and best.round == checkpoint.round:
            holders.intersection_update(best.workers)
        return not holders

    def _has_own_state(self, files: NodeFiles, newest: Checkpoint) -> bool:
        """Return whether a checkpoint has more than weights and optimizer state, which others have.

        That is progress on the site's own data, its EMA, or `state=` without a copy.
        """
        node = files.node
        has_own_copies = any(PurePosixPath(name).name == ".states" for name in files.names)
        if files.labels[newest].get("data_weights") or has_own_copies:
            return True
        tensors = node.call(file_lists.tensor_sizes, f"{newest.folder}/{WorkerCheckpoints.file}")
        if f"kept.{EMA_STEPS}" in tensors:
            return True
        states = node.call(file_lists.tensor_sizes, f"{newest.folder}/{USER_FILE}")
        objects = {name.rpartition("@")[0] for name in states}
        if objects <= {GENERATORS, SHARDS}:
            return False
        sizes = [size + len(name) for name, size in states.items() if GENERATORS not in name]
        return sum(sizes) > STATE_COPY_BYTES or not self._has_state_copy(node, newest)

    def _has_state_copy(self, site: Node, checkpoint: Checkpoint) -> bool:
        """Return whether the coordinator has a site's `state=` of a checkpoint's round."""
        ending = f"/{site.index}/{checkpoint.generation}-{checkpoint.round}.safetensors"
        coordinators = [files for node, files in self._files.items() if node.index is None]
        return any(name.endswith(ending) for files in coordinators for name in files.names)

    def _syncer_checkpoints(self, files: NodeFiles) -> list[list[str]]:
        """Choose each syncer's newest merge, unless the workers can give it its weights."""
        labels = [label for each in self._files.values() for label in each.labels.values()]
        # Decoupled DiLoCo's setting; a user's subclass has another name.
        recovers = any(
            "fragmentation" in own.get("settings", {}).get("method", {}) for own in labels
        )
        held_round = max(self._held).round if self._held else -1
        chosen = []
        for checkpoints in files.syncer_checkpoints():
            rounds = [each.number for each in checkpoints if not each.is_merge]
            if not recovers or max(rounds, default=0) > held_round:
                chosen.append([each.folder for each in sorted(checkpoints, reverse=True)])
        return chosen

    def _records(self, files: NodeFiles) -> list[str]:
        """Choose all that is no checkpoint; of final models only one that no other host has."""
        left = [_CHECKPOINT, *_UNNEEDED]
        if self._has_result:
            left.append(_RESULT)
        if self._has_all_sites:
            left.append(re.compile(_DELIVERED))
        self._has_result |= files.has_result
        return [name for name in files.names if not _is_in_any(name, left)]


def _shares_folder(old: Node, new: Node) -> bool:
    """Return whether two nodes have one folder, as on hosts with a shared home."""
    if old.host == new.host:
        return True
    token = secrets.token_hex()
    old.call(holdings.mark, token)
    return new.call(holdings.has_mark, token)


def _newest_of(files: NodeFiles) -> tuple[int, int]:
    return max((key.position for key in files.labels), default=(0, 0))


def _is_in(name: str, folder: str) -> bool:
    return PurePosixPath(name).is_relative_to(folder)


def _is_in_any(name: str, folders: Iterable[re.Pattern[str]]) -> bool:
    path = PurePosixPath(name)
    return any(folder.fullmatch(str(each)) for folder in folders for each in (path, *path.parents))
