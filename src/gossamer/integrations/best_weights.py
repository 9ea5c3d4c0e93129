"""Gives a model the weights of a Hugging Face Trainer's best checkpoint, whatever its files hold.

Transformers renames, splits and joins tensors when it saves them, and PEFT leaves some out. The
Trainer's loader goes by the model's own names, and skips what it does not find. So the best
checkpoint gets an *index*: a file that says where each tensor is stored, and that holds the trained
ones that are stored nowhere as they are.
"""

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any

from torch import Tensor

from gossamer.cluster.storage.read_back import tensor_files
from gossamer.cluster.storage.state_dicts import decode_state, encode_state
from gossamer.cluster.storage.tensor_file import storable, write_tensors
from gossamer.core.stored_tensors import StoredTensors
from gossamer.core.tensors import raw_bytes
from gossamer.integrations.hooks import wrapped
from gossamer.program.ranks.site import named_parameters
from gossamer.program.state.held_weights import is_shard
from gossamer.program.state.models import outside_parameters, with_outside
from gossamer.program.state.optimizer import parameters_by_optimizer
from gossamer.program.state.parameters import sampled
from gossamer.program.state.projection_trace import is_plain
from gossamer.program.trainer_run import TrainerRun
from gossamer.training.model_tensors import persistent_buffers

# 1 is its version. Some loaders take every `*.safetensors` in a folder for a part of the model.
INDEX = "gossamer-index-1.tensors"
_RECORD = ".record"  # no tensor of a module has this name


class BestWeights:
    """Indexes a Trainer's best checkpoints while it trains, and loads them. All ranks call it.

    Args:
        on_saved: called with the metric of each best checkpoint.
    """

    def __init__(
        self, part: TrainerRun, trainer: Any, on_saved: Callable[[float], None] = lambda _: None
    ) -> None:
        self._trainer = trainer
        self._on_saved = on_saved
        self._load_by_trainer = trainer._load_best_model
        # These have checkpoints of their own, with the model's names.
        is_sharded = any(map(is_shard, trainer.model.parameters()))
        self._is_indexed = not (trainer.is_deepspeed_enabled or is_sharded)
        part.hooks.enter_context(wrapped(trainer, "save_model", self._save_model))

    def _save_model(self, save: Callable[..., None], *given: Any, **named: Any) -> None:
        save(*given, **named)
        state = self._trainer.state
        folder = Path((given[0] if given else named.get("output_dir")) or "")
        is_new_best = folder.name == f"checkpoint-{state.best_global_step}"
        if is_new_best or str(folder) == state.best_model_checkpoint:
            self._write_index(folder)

    def _write_index(self, folder: Path) -> None:
        """Index the checkpoint that has just been saved from the model. Raises `OSError`."""
        metric = float(self._trainer.state.best_metric)
        self._on_saved(metric)
        if not (self._is_indexed and self._trainer.args.should_save):
            return
        tensors, trained = self._tensors()
        places = _places(folder, tensors)
        record = {"metric": metric, "places": places}
        others = {name: storable(tensors[name]) for name in trained if name not in places}
        partial = (folder / INDEX).with_suffix(".partial")
        write_tensors(partial, others | {_RECORD: encode_state(record)})
        partial.replace(folder / INDEX)

    def load(self) -> tuple[float, list[str]]:
        """Load the best checkpoint; return its metric, and the trained tensors that it lacks."""
        state = self._trainer.state
        folder = Path(state.best_model_checkpoint)
        if not self._is_indexed:
            self._load_by_trainer()
            return float(state.best_metric), []
        if not (folder / INDEX).is_file():  # it is from earlier training
            self._load_by_trainer()
            tensors, trained = self._tensors()
            weights = {name: tensors[name] for name in trained if tensors[name].requires_grad}
            return float(state.best_metric), sorted(weights.keys() - _places(folder, weights))
        index = StoredTensors(folder / INDEX)
        record = decode_state(index[_RECORD])
        files = tensor_files(folder)
        for name, tensor in self._tensors()[0].items():
            if name in record["places"]:
                path, stored = record["places"][name]
                tensor.detach().copy_(files[path][stored])
            elif name in index:
                tensor.detach().copy_(index[name])
        # The Trainer's own `best_metric` may be of a step that it has not saved.
        return float(record["metric"]), []

    def _tensors(self) -> tuple[dict[str, Tensor], Collection[str]]:
        """Return the parameters and buffers by name, and the names of those that are trained."""
        model, optimizer = self._trainer.model, self._trainer.optimizer
        model = with_outside(model, outside_parameters(model, optimizer), None)
        stepped = {own for group in parameters_by_optimizer(optimizer) for own in group}
        parameters = named_parameters(model)
        buffers = persistent_buffers(model)
        tensors = {name: own for name, own in (parameters | buffers).items() if is_plain(own)}
        trained = [name for name, own in parameters.items() if own.requires_grad or own in stepped]
        trained += [name for name, own in buffers.items() if own.is_floating_point()]
        return tensors, [name for name in trained if name in tensors]


def _places(folder: Path, tensors: Mapping[str, Tensor]) -> dict[str, list[str]]:
    """Return the file and the stored name of each tensor of which a folder has an exact copy."""
    alike = defaultdict(list)
    for name, tensor in tensors.items():
        alike[_key(tensor.detach())].append(name)
    places = {}
    for path, file in tensor_files(folder).items():
        for stored, values in file.items():
            for name in alike[_key(values)]:
                if name not in places and values.equal(tensors[name].cpu()):
                    places[name] = [path, stored]
    return places


def _key(tensor: Tensor) -> tuple[object, ...]:
    sample = raw_bytes(sampled(tensor).cpu().contiguous())
    return tuple(tensor.shape), tensor.dtype, sample.numpy().tobytes()
