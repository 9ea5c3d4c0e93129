"""Writes the weights that a site's ranks have after their loop into the run's saved model.

The process group may be gone by then, so the ranks of a sharded model hand their shards to rank 0
in files.
"""

import json
import time
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossamer.cluster.bucket.home import Home
from gossamer.cluster.checkpoints.tensor_file import write_tensors
from gossamer.cluster.model.pretrained import saved_tensor
from gossamer.cluster.model.results import read_summary, unrevised_in, write_revised
from gossamer.cluster.model.writing import by_folder
from gossamer.core.files.atomic import write_atomically
from gossamer.core.files.checkpoint_folders import remove
from gossamer.core.files.stored_tensors import StoredTensors
from gossamer.errors import CheckpointError
from gossamer.notices import notify
from gossamer.program.ending.held_weights import Placement, Reading

_RANKS_S = 600.0  # for which rank 0 waits for the other ranks' shards
_QUIET_S = 5.0  # after which it says so
_POLL_S = 0.05


class Destination(NamedTuple):
    """The worker's folder with a finished run's model, as all ranks of its site know it.

    Attributes:
        refusal: why this site's changes cannot become the run's model; "" if they can.
    """

    folder: str
    url: str | None
    summary: Mapping[str, Any]
    refusal: str = ""

    @classmethod
    def of(cls, home: Home, summary: Mapping[str, Any], refusal: str = "") -> Destination:
        """Return the destination of a worker with this summary, in JSON's types."""
        identity = {key: summary[key] for key in ("run_id", "rounds_completed", "time_s")}
        return cls(str(home.folder.absolute()), home.url, identity, refusal)

    @property
    def home(self) -> Home:
        """The worker's folder and its URL."""
        return Home(Path(self.folder), self.url)

    def is_current(self) -> bool:
        """Return whether the folder still has this run's result, and not a later run's."""
        stored = read_summary(self.home.folder)
        return all(stored.get(key) == self.summary[key] for key in ("run_id", "rounds_completed"))


@dataclass(frozen=True, kw_only=True)
class Revision:
    """One rank's part in one replacement of the saved weights.

    Attributes:
        number: how many revisions the program has tried before.
        placements: of this rank's shards, by name.
        folders: of the program's models.
    """

    destination: Destination
    number: int
    reading: Reading
    placements: Mapping[str, Placement]
    folders: Collection[str]
    rank: int
    num_ranks: int

    def save(self) -> bool:
        """Save the reading; return whether this rank has replaced the model.

        Raises `CheckpointError` on rank 0 if any rank's weights are unusable, and `OSError`.
        """
        if self.rank:
            self._hand_over()
            return False
        try:
            self._write(self._await_labels())
            return True
        finally:
            for rank in range(1, self.num_ranks):
                remove(self._rank_file(rank, "json"))
                remove(self._rank_file(rank, "safetensors"))

    def _rank_file(self, rank: int, suffix: str) -> Path:
        summary = self.destination.summary
        run = f"{summary['run_id'][:8]}-{summary['time_s']:.6f}"
        name = f".after-loop-{run}-{self.number}-{rank}.{suffix}"
        return self.destination.home.folder / name

    def _hand_over(self) -> None:
        shards = {n: own for n, own in self.reading.shards.items() if n in self.placements}
        write_tensors(self._rank_file(self.rank, "safetensors"), shards)
        offsets = {name: list(self.placements[name].offsets) for name in shards}
        label = {"flaw": self.reading.flaw, "offsets": offsets, "required": self.reading.required}
        write_atomically(self._rank_file(self.rank, "json"), json.dumps(label))

    def _await_labels(self) -> dict[int, dict[str, Any]]:
        """Return what the other ranks have found, by rank, as far as they have called in time."""
        paths = {rank: self._rank_file(rank, "json") for rank in range(1, self.num_ranks)}
        self._await_files(paths.values(), _QUIET_S)
        if not all(path.exists() for path in paths.values()):
            text = "waiting for the other ranks' shards of the weights from after the loop"
            notify("waits_for_ranks", text, severity="info")
            self._await_files(paths.values(), _RANKS_S)
        return {rank: json.loads(own.read_bytes()) for rank, own in paths.items() if own.exists()}

    def _await_files(self, paths: Collection[Path], patience_s: float) -> None:
        until_s = time.monotonic() + patience_s
        folder = self.destination.home.folder
        # Listed, as NFS remembers for a while that a file is missing.
        while not {*paths} <= {*folder.iterdir()} and time.monotonic() < until_s:
            time.sleep(_POLL_S)

    def _whole(self, name: str, labels: Mapping[int, Mapping[str, Any]]) -> Tensor:
        """Return a tensor with all ranks' shards. Those that are unchanged come from the files."""
        if name not in self.placements:
            return self.reading.shards[name]
        shape, own_offsets = self.placements[name]
        shards = [
            (label["offsets"][name], StoredTensors(self._rank_file(rank, "safetensors"))[name])
            for rank, label in labels.items()
            if name in label["offsets"]
        ]
        if name in self.reading.shards:
            shards.append((own_offsets, self.reading.shards[name]))
        if len(shards) == self.num_ranks:
            whole = shards[0][1].new_empty(shape)
        else:
            whole = saved_tensor(unrevised_in(self.destination.home.folder), name)
        target = whole.view(-1) if len(own_offsets) == 1 else whole
        for offsets, shard in shards:
            ranges = zip(offsets, shard.shape, strict=True)
            target[tuple(slice(start, start + size) for start, size in ranges)] = shard
        return whole

    def _write(self, labels: Mapping[int, Mapping[str, Any]]) -> None:
        """Write the weights of all ranks. Raises `CheckpointError` if unusable."""
        reading = self.reading
        forms = {name: (shard.shape, shard.dtype) for name, shard in reading.shards.items()}
        required = set(reading.required)
        for rank, label in labels.items():
            stored = StoredTensors(self._rank_file(rank, "safetensors"))
            forms |= {name: stored.form(name) for name in stored}
            required.update(label["required"])
        flaws = [reading.flaw, *(label["flaw"] for label in labels.values())]
        if len(labels) < self.num_ranks - 1:
            flaws.append("another rank has not handed over its shards in time")
        if any(flaws):
            raise CheckpointError(next(filter(None, flaws)))
        blank = {}
        for name, (shape, dtype) in forms.items():
            whole_shape = self.placements[name].shape if name in self.placements else shape
            blank[name] = torch.empty(whole_shape, dtype=dtype, device="meta")
        parts = {part: own for part, own in by_folder(blank, self.folders).items() if own}
        root = self.destination.home.folder
        write_revised(root, parts, required, lambda name: self._whole(name, labels))
