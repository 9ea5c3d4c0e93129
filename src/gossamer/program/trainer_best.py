"""Keeps the weights of a Trainer's best checkpoint in its worker's folder, for after a restart.

The weights are for Trainers whose own checkpoints only unpickling could read. For every Trainer the
file has the steps and scores of its best checkpoints, so that the run notices if one is lost. A
bucket gets the file with the worker's next checkpoint, and gives it back to a host that lacks it.
"""

import math
from collections.abc import Mapping
from typing import Any

from torch import Tensor

from gossamer.cluster.storage.state_dicts import decode_state, encode_state
from gossamer.cluster.storage.tensor_file import storable, write_tensors
from gossamer.core.checkpoint_folders import partial_of
from gossamer.core.run_files import TRAINER_BEST
from gossamer.core.stored_tensors import StoredTensors
from gossamer.errors import CheckpointError, UnknownVersion
from gossamer.notices import notify
from gossamer.program.site_run import SiteRun
from gossamer.runtime.transfer.best_model import BestHistory, SavedBest
from gossamer.stored.trainer_best import LABEL_VERSION, open_label
from gossamer.training.layout import plain_name
from gossamer.training.model_tensors import exported_tensors

_RECORD = ".record"  # no tensor of a module has this name


class StoredBest:
    """The best weights of one site, with a record in JSON's types. All ranks make each call.

    Attributes:
        weights: by name, in host memory. Only rank 0 has those of an earlier process.
    """

    def __init__(self, run: SiteRun) -> None:
        self._run = run
        self.weights: dict[str, Any] = {}
        self.exists = False
        self._is_on_all_ranks = True
        self._since = run.steps_completed
        self._saved: list[SavedBest] = []  # each better than the one before
        process = run.network.process
        home = None if process is None else process.result_home
        self._path = None if home is None else home.folder / TRAINER_BEST
        self._run_id = None if process is None else process.run_id

    def restore(self, *, expects_weights: bool = True) -> dict[str, Any]:
        """Take up an earlier process's best weights, and return their record; {} without any."""
        record = self._run.site.broadcast(lambda: self._read(expects_weights=expects_weights))
        self._publish()
        self.exists = bool(record)
        self._is_on_all_ranks = not record
        return record

    def _read(self, *, expects_weights: bool) -> dict[str, Any]:
        run = self._run
        if self._path is not None and self._path.is_file():
            try:
                stored = StoredTensors(self._path)
                label = open_label(decode_state(stored[_RECORD]), self._path)
                if label["run_id"] == self._run_id:
                    self.weights = {name: stored[name] for name in stored if name != _RECORD}
                    self._since = min(self._since, label["since"])
                    saved = (SavedBest(*pair) for pair in label["saved"])
                    # The training of later steps was undone, by a rollback or a crash.
                    self._saved = [own for own in saved if own.step <= run.steps_completed]
                    return dict(label["record"])
            except UnknownVersion:
                raise  # the file is not damaged, and must not be overwritten
            except CheckpointError as error:
                notify("best_checkpoint_damaged", str(error))
        is_added = run.worker >= run.sites.planned_sites()
        if expects_weights and run.steps_completed and not is_added:
            notify(
                "best_checkpoint_lost",
                f"this site continues at step {run.steps_completed} without its earlier best "
                f"checkpoint, so it offers only later ones as the run's model. Compare that with "
                f"the Trainer's earlier checkpoint files",
            )
        self._write({}, {})  # which tells a later process that there has been none
        return {}

    def note(self, score: float) -> None:
        """Record the score of a best checkpoint that the Trainer has saved, and loads itself."""
        self._add(score)
        self._write({}, {})

    def _add(self, score: float) -> None:
        if math.isfinite(score) and all(score < own.score for own in self._saved):
            self._saved.append(SavedBest(score, self._run.steps_completed))
            self._publish()

    def _publish(self) -> None:
        self._run.best_history = BestHistory(self._since, min(self._saved, default=None))

    def replace(
        self, state: Mapping[str, Any], record: dict[str, Any], score: float, *, is_whole: bool
    ) -> None:
        """Keep the values in a state dict that training changes.

        Args:
            is_whole: they are not sharded; only then do they outlast this process.
        """
        self._add(score)
        self.exists = True
        self._is_on_all_ranks = True
        self.weights = {
            name: value.to("cpu", copy=True) if isinstance(value, Tensor) else value
            for name, value in state.items()
        }
        if is_whole:
            changing = set(self._run.engine.values.names)
            names = [name for name in self.weights if plain_name(name) in changing]
            self._write({name: storable(self.weights[name]) for name in names}, record)
        else:
            self._write({}, {})

    def _write(self, tensors: dict[str, Tensor], record: dict[str, Any]) -> None:
        if self._path is None:
            return
        history = {"since": self._since, "saved": [list(own) for own in self._saved]}
        header = {"version": LABEL_VERSION, "run_id": self._run_id}
        label = encode_state({**header, "record": record, **history})
        partial = partial_of(self._path)
        try:
            self._path.parent.mkdir(parents=True, exist_ok=True)
            write_tensors(partial, tensors | {_RECORD: label})
            partial.replace(self._path)
        except OSError as error:
            partial.unlink(missing_ok=True)
            self._path.unlink(missing_ok=True)
            text = f"a restart would lose this site's best checkpoint: {self._path}: {error}"
            notify("best_checkpoint_not_kept", text)
            if tensors:  # the scores alone may fit
                self._write({}, {})

    def load_into(self, module: Any) -> None:
        """Give a module the best weights, on all ranks."""
        module.load_state_dict(self.weights, strict=False)
        if self._is_on_all_ranks:
            return
        for tensor in self.changing_in(module).values():
            flat = tensor.flatten().contiguous()
            self._run.site.copy_each([(flat, 0)])
            tensor.copy_(flat.view(tensor.shape))

    def changing_in(self, module: Any) -> dict[str, Tensor]:
        """Return a module's tensors that training changes, by their names in its state dict."""
        changing = set(self._run.engine.values.names)
        named = exported_tensors(module, changing).items()
        return {name: tensor for name, tensor in named if plain_name(name) in changing}
