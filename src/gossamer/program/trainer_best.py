"""Keeps a restart or a NaN from costing a Trainer's run its best checkpoint.

`StoredBest` keeps that checkpoint's weights in the worker's folder, for after a restart. The
weights are for Trainers whose own checkpoints only unpickling could read. For every Trainer the
file has the steps and scores of its best checkpoints, so that the run notices if one is lost. A
bucket gets the file with the worker's next checkpoint, and gives it back to a host that lacks it.

Alone, a Trainer that has a best checkpoint trains on with ruined weights, and returns that
checkpoint. A site with such weights would have to leave, and its restart would repeat the same
steps. So it discards gradients that are not finite, and stops if they do not end (`GradientCheck`).
Weights that turn NaN all the same are restored by the update guard.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossamer.cluster.checkpoints.tensor_file import storable, write_tensors
from gossamer.cluster.checkpoints.user_state import decode_state, encode_state
from gossamer.core.files.checkpoint_folders import partial_of
from gossamer.core.files.run_files import TRAINER_BEST
from gossamer.core.files.stored_tensors import StoredTensors
from gossamer.core.tensors.streams import mark_queued, queue_copy
from gossamer.errors import CheckpointError, RunFailed, UnknownVersion
from gossamer.notices import notify
from gossamer.program.ranks.site import notify_of_site
from gossamer.program.site.site_run import SiteRun
from gossamer.runtime.ending.best_model import BestHistory, SavedBest
from gossamer.stored.programs import LABEL_VERSION, open_label
from gossamer.training.layout import plain_name
from gossamer.training.model.saved_tensors import exported_tensors
from gossamer.training.tensor_kinds import gradient_views

_RECORD = ".record"  # no tensor of a module has this name
SKIPPED_MAX = 10  # steps in a row; a bad batch is followed by good ones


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


class _Finding(NamedTuple):
    """The result of a step's check, which is valid once the device has passed `event`."""

    is_bad: Tensor
    event: Any
    is_sharded: bool
    position: str


class GradientCheck:
    """Checks the gradients before each step of one site. All ranks make each call.

    A GPU's result is read a step later, so that its queue never runs empty.

    Attributes:
        has_given_up: the Trainer is to stop.
    """

    def __init__(self, run: SiteRun) -> None:
        self._run = run
        self._unread: _Finding | None = None
        self._num_skipped = 0
        self._in_a_row = 0
        self.has_given_up = False

    def check(self, parameters: Iterable[Tensor], *, has_scaler: bool) -> None:
        """Discard the gradients unless all are finite; a gradient scaler does that itself."""
        self._run.engine.replica.has_fallback = True
        if has_scaler:
            return
        trained = [parameter for parameter in parameters if parameter.grad is not None]
        gradients = [parameter.grad for parameter in trained if parameter.grad is not None]
        parts = [part for gradient in gradients for part in gradient_views(gradient)]
        is_bad = ~torch.nn.utils.get_total_norm(parts).isfinite()
        on_host = queue_copy(is_bad, torch.device("cpu"))
        is_sharded = any(hasattr(gradient, "to_local") for gradient in gradients)
        position = self._run.describe_position()
        finding = _Finding(on_host, mark_queued(is_bad.device), is_sharded, position)
        if finding.event is not None:
            _zero_if(is_bad, parts)
            self._count_earlier(finding)
        elif self._count(finding):
            for parameter in trained:
                parameter.grad = None

    def _count_earlier(self, newest: _Finding) -> None:
        earlier = self._unread
        self._unread = newest
        if earlier is not None:
            earlier.event.synchronize()
            self._count(earlier)

    def _count(self, finding: _Finding) -> bool:
        """Count a step, and return whether its gradients are bad at any rank."""
        is_bad = bool(finding.is_bad)
        if finding.is_sharded:
            is_bad = self._run.site.sum([is_bad])[0] > 0
        if not is_bad:
            self._in_a_row = 0
            return False
        self._num_skipped += 1
        self._in_a_row += 1
        if self._num_skipped == 1:
            result = "so they are discarded, as any further ones will be"
            self._tell("step_skipped", finding.position, result)
        if self._in_a_row == SKIPPED_MAX:
            self._give_up(finding.position)
        return True

    def _give_up(self, position: str) -> None:
        run = self._run
        # With a given length, a loop that stops only leaves the run.
        self.has_given_up = not run.sites.has_given_rounds and run.tokens is None
        run.has_reason_to_stop = self.has_given_up
        result = "this Trainer stops" if self.has_given_up else "this Trainer learns nothing more"
        self._tell(
            "training_diverged",
            position,
            f"for the {SKIPPED_MAX}th time in a row, so {result}. The run's model will be its best "
            f"checkpoint. To train further, lower the learning rate, or check the data",
        )

    def _tell(self, code: str, position: str, result: str) -> None:
        text = f"the gradients are NaN or infinite after {position}, {result}"
        notify_of_site(self._run.site, code, text)

    def error(self) -> RunFailed:
        """Return the error of a site that has given up while the others train on."""
        return RunFailed(
            f"this site's gradients are NaN or infinite after {self._run.describe_position()}, "
            f"while other sites train on; if that recurs, check its data and its hardware"
        )


def _zero_if(condition: Tensor, parts: Sequence[Tensor]) -> None:
    for part in parts:
        part.masked_fill_(condition.to(part.device), 0)
