"""Makes the weights that a program sets after its loop the run's model, as with a best epoch.

A run writes its model in the last `run.step`, and the program goes on. So its trained weights are
read once more, when the model is freed or else at the program's exit. If they have changed at the
run's first site, and the program has ended well, they replace the saved ones (`revised_model`).

The process group may be gone by then, so the ranks of a sharded model hand their shards to rank 0
in files.
"""

from __future__ import annotations

import json
import os
import time
import weakref
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from gossamer.cluster.export import by_folder
from gossamer.cluster.join.loop_exit import call_at_exit
from gossamer.cluster.join.ranks.site import named_parameters
from gossamer.cluster.join.state.held_weights import HeldWeights, Reading, is_shard
from gossamer.cluster.join.state.models import models_by_folder
from gossamer.cluster.storage.pretrained import saved_tensor
from gossamer.cluster.storage.remote import Home
from gossamer.cluster.storage.results import read_summary
from gossamer.cluster.storage.revised_model import upload_results, write_revised
from gossamer.cluster.storage.tensor_file import write_tensors
from gossamer.errors import CheckpointError
from gossamer.notices import notify
from gossamer.utils.checkpoint_folders import remove
from gossamer.utils.files import write_atomically
from gossamer.utils.run_files import LAST_MERGE, PROGRAM_MODEL
from gossamer.utils.stored_tensors import StoredTensors

_RANKS_S = 600.0  # for which rank 0 waits for the other ranks' shards
_RANKS_IF_UNCHANGED_S = 5.0  # their shards rarely change without its own
_POLL_S = 0.05
_CHANGED = "the program has changed its weights after its loop"

_watches: list[AfterLoop] = []  # of this process's runs, while they hold a model's tensors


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


def is_sharded(model: nn.Module) -> bool:
    """Return whether all ranks must watch a model; otherwise rank 0 has all of it."""
    return any(map(is_shard, named_parameters(model).values()))


def stop_watching(model: nn.Module) -> None:
    """Leave earlier runs their results as they are, if a new run trains their `model` further."""
    parameters = set(map(id, model.parameters()))
    for watch in list(_watches):
        if not parameters.isdisjoint(watch.parameter_ids):
            watch.cancel()


class AfterLoop:
    """Watches one rank's trained weights from the end of a run until the program's exit.

    Args:
        trained: the names of the trained parameters.
        on_end: called on the way out, with whether the saved model was replaced.
    """

    def __init__(
        self,
        model: nn.Module,
        trained: Collection[str],
        destination: Destination,
        *,
        rank: int,
        num_ranks: int,
        on_end: Callable[[bool], None] | None = None,
    ) -> None:
        self._destination = destination
        self._rank = rank
        self._on_end = on_end
        self._held: HeldWeights | None = HeldWeights(model, trained)
        self._placements = self._held.placements
        self._num_ranks = num_ranks if self._placements else 1
        self._reading = Reading({})
        self._is_cancelled = False
        self._pid = os.getpid()
        self.parameter_ids = {id(own) for own in model.parameters() if own.requires_grad}
        parts = models_by_folder(model)
        self._folders = list(parts)
        self._num_alive = len(parts)
        for part in parts.values():
            weakref.finalize(part, self._note_freed).atexit = False
        _watches.append(self)
        call_at_exit(self.end)

    def cancel(self) -> None:
        """Ignore whatever the program does to its weights."""
        self._is_cancelled = True
        self._release()

    def _release(self) -> None:
        self._held = None
        with suppress(ValueError):
            _watches.remove(self)

    def _note_freed(self) -> None:
        self._num_alive -= 1
        if not self._num_alive and os.getpid() == self._pid:
            self._read()

    def _read(self) -> None:
        """Read the weights for the last time, and free their memory."""
        held = self._held
        self._release()
        if held is not None:
            self._reading = held.read()

    def end(self, has_ended_well: bool) -> None:
        """Save the program's changes, at its exit. Raises `OSError`, and `on_end`'s errors."""
        is_revised = False
        try:
            if has_ended_well:
                self._read()
            else:
                flaw = "a rank has failed" if self._rank else ""
                self._reading = Reading({}, flaw=flaw)
            if self._is_cancelled or not self._is_current():
                return
            if self._rank:
                self._hand_over()
            elif has_ended_well:
                is_revised = self._revise()
        finally:
            self.cancel()
            if self._on_end is not None:
                self._on_end(is_revised)

    def _is_current(self) -> bool:
        """Return whether the folder still has this run's result, and not a later run's."""
        own = self._destination.summary
        stored = read_summary(self._destination.home.folder)
        return all(stored.get(key) == own[key] for key in ("run_id", "rounds_completed"))

    # ---------------------------------------------------------------------------- the ranks' shards

    def _rank_file(self, rank: int, suffix: str) -> Path:
        summary = self._destination.summary
        name = f".after-loop-{summary['run_id'][:8]}-{summary['time_s']:.6f}-{rank}.{suffix}"
        return self._destination.home.folder / name

    def _hand_over(self) -> None:
        if self._destination.refusal:
            return
        shards = {n: own for n, own in self._reading.shards.items() if n in self._placements}
        write_tensors(self._rank_file(self._rank, "safetensors"), shards)
        offsets = {name: list(self._placements[name].offsets) for name in shards}
        label = {"flaw": self._reading.flaw, "offsets": offsets, "required": self._reading.required}
        write_atomically(self._rank_file(self._rank, "json"), json.dumps(label))

    def _await_labels(self) -> dict[int, dict[str, Any]]:
        """Return what the other ranks have found, by rank, as far as they have ended in time."""
        paths = {rank: self._rank_file(rank, "json") for rank in range(1, self._num_ranks)}
        self._await_files(paths.values(), _RANKS_IF_UNCHANGED_S)
        if self._reading.shards and not all(path.exists() for path in paths.values()):
            text = f"{_CHANGED}; waiting until the other ranks have ended, for their shards"
            notify("waits_for_ranks", text, severity="info")
            self._await_files(paths.values(), _RANKS_S)
        return {rank: json.loads(own.read_bytes()) for rank, own in paths.items() if own.exists()}

    def _await_files(self, paths: Collection[Path], patience_s: float) -> None:
        until_s = time.monotonic() + patience_s
        folder = self._destination.home.folder
        # Listed, as NFS remembers for a while that a file is missing.
        while not {*paths} <= {*folder.iterdir()} and time.monotonic() < until_s:
            time.sleep(_POLL_S)

    def _whole(self, name: str, labels: Mapping[int, Mapping[str, Any]]) -> Tensor:
        """Return a tensor with all ranks' shards. Those that are unchanged come from the files."""
        if name not in self._placements:
            return self._reading.shards[name]
        shape, own_offsets = self._placements[name]
        shards = [
            (label["offsets"][name], StoredTensors(self._rank_file(rank, "safetensors"))[name])
            for rank, label in labels.items()
            if name in label["offsets"]
        ]
        if name in self._reading.shards:
            shards.append((own_offsets, self._reading.shards[name]))
        if len(shards) == self._num_ranks:
            whole = shards[0][1].new_empty(shape)
        else:
            whole = saved_tensor(self._destination.home.folder / PROGRAM_MODEL, name)
        target = whole.view(-1) if len(own_offsets) == 1 else whole
        for offsets, shard in shards:
            ranges = zip(offsets, shard.shape, strict=True)
            target[tuple(slice(start, start + size) for start, size in ranges)] = shard
        return whole

    # --------------------------------------------------------------------------------------- rank 0

    def _revise(self) -> bool:
        """Replace the saved model if the weights have changed, and return whether that was done."""
        if refusal := self._destination.refusal:
            if self._reading.shards:
                notify("changes_not_saved", f"{_CHANGED}, but {refusal}", severity="info")
            return False
        home = self._destination.home
        try:
            if not self._write(self._await_labels()):
                return False
        except CheckpointError as error:
            text = f"{_CHANGED}, but the run's model stays as it was at the loop's end: {error}"
            notify("changes_not_saved", text)
            return False
        finally:
            for rank in range(1, self._num_ranks):
                remove(self._rank_file(rank, "json"))
                remove(self._rank_file(rank, "safetensors"))
        upload_results(home)
        own = home.folder.name  # the user may read this on another machine, which fetches the files
        notify(
            "model_revised",
            f"{_CHANGED}, and these are now the run's model, in {own}/{PROGRAM_MODEL}; "
            f"{own}/{LAST_MERGE} has those from the loop's end",
            severity="info",
        )
        return True

    def _write(self, labels: Mapping[int, Mapping[str, Any]]) -> bool:
        """Write the changed weights, if there are any. Raises `CheckpointError` if unusable."""
        reading = self._reading
        forms = {name: (shard.shape, shard.dtype) for name, shard in reading.shards.items()}
        required = set(reading.required)
        for rank, label in labels.items():
            stored = StoredTensors(self._rank_file(rank, "safetensors"))
            forms |= {name: stored.form(name) for name in stored}
            required.update(label["required"])
        flaws = [reading.flaw, *(label["flaw"] for label in labels.values())]
        if not (forms or reading.flaw):
            return False
        if len(labels) < self._num_ranks - 1:
            flaws.append("another rank has not ended in time")
        if any(flaws):
            raise CheckpointError(next(filter(None, flaws)))
        blank = {}
        for name, (shape, dtype) in forms.items():
            whole_shape = self._placements[name].shape if name in self._placements else shape
            blank[name] = torch.empty(whole_shape, dtype=dtype, device="meta")
        parts = {part: own for part, own in by_folder(blank, self._folders).items() if own}
        root = self._destination.home.folder
        write_revised(root, parts, required, lambda name: self._whole(name, labels))
        return True
