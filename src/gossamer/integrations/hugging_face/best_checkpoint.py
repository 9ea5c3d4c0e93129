"""Ends a run whose Hugging Face Trainers keep a best checkpoint with one such model at all sites.

`BestWeights` gives a model that checkpoint's weights, whatever its files hold. Transformers
renames, splits and joins tensors when it saves them, and PEFT leaves some out. The Trainer's loader
goes by the model's own names, and skips what it does not find. So the best checkpoint gets an
*index*: a file that says where each tensor is stored, and that holds the trained ones that are
stored nowhere as they are.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Collection, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor

from gossamer.cluster.checkpoints.tensor_file import storable, write_tensors
from gossamer.cluster.checkpoints.user_state import decode_state, encode_state
from gossamer.cluster.model.read_back import tensor_files
from gossamer.core.files.stored_tensors import StoredTensors
from gossamer.core.tensors.values import raw_bytes
from gossamer.integrations.evaluated_weights import (
    Samples,
    has_changed,
    samples_of,
    save_as_evaluated,
)
from gossamer.integrations.hooks import wrapped
from gossamer.notices import notify
from gossamer.printing import tensors_named
from gossamer.program.ending.held_weights import is_shard
from gossamer.program.projections.trace import is_plain
from gossamer.program.ranks.site import Site, named_parameters, notify_of_site
from gossamer.program.state.models import outside_parameters, with_outside
from gossamer.program.state.optimizer import parameters_by_optimizer
from gossamer.program.state.parameters import sampled
from gossamer.program.trainer_run import TrainerRun
from gossamer.program.trainer_site import is_site
from gossamer.training.model.saved_tensors import persistent_buffers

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


def evaluate_merged_model(part: TrainerRun, trainer: Any) -> None:
    """Let a Hugging Face Trainer evaluate and save merged weights, unless it swaps others in."""
    if part.decides:
        return
    save_as_evaluated(part, trainer)
    before: Samples | None = None  # from when an evaluation fell due

    def _decide(call: Callable[..., Any], args: Any, state: Any, control: Any, **named: Any) -> Any:
        nonlocal before
        result = call(args, state, control, **named)
        before = samples_of(trainer.model) if control.should_evaluate else None
        return result

    def _evaluation_loop(loop: Callable[..., Any], *given: Any, **named: Any) -> Any:
        optimizer = getattr(trainer.optimizer, "optimizer", trainer.optimizer)
        is_schedule_free = hasattr(optimizer, "eval")  # which puts its average in
        if before is not None and not is_schedule_free:
            part.begin_evaluation(is_replaced=has_changed(trainer.model, before))
        return loop(*given, **named)

    flow = trainer.callback_handler.callbacks[0]  # decides on evaluations before the others act
    for event in ("on_step_end", "on_epoch_end"):
        part.hooks.enter_context(wrapped(flow, event, _decide))
    part.hooks.enter_context(wrapped(trainer, "evaluation_loop", _evaluation_loop))


def is_seen_by_all(site: Site, checkpoint: str | None) -> bool:
    """Return whether all ranks have found a best checkpoint, and warn if only some have.

    Each rank gives a share of the run's model, so all must load it, or none. All make this call.
    """
    num_seeing = round(site.sum([checkpoint is not None])[0])
    if 0 < num_seeing < site.size:
        notify_of_site(
            site,
            "best_checkpoint_not_shared",
            f"only {num_seeing} of this site's {site.size} ranks see its best checkpoint, so that "
            f"cannot be the run's model. It stays in the Trainer's `output_dir`. Put that on a "
            f"shared disk, or give `save_on_each_node=True`",
        )
    return num_seeing == site.size


def _load_best(best: BestWeights, state: Any) -> float | None:
    """Load a Hugging Face Trainer's best checkpoint; return its metric, or None if that fails."""
    if state.best_model_checkpoint is None:
        return None
    metric, missing = best.load()
    if missing:
        notify(
            "best_checkpoint_not_loaded",
            f"the Trainer cannot load {tensors_named(missing)} from {state.best_model_checkpoint}, "
            f"so that is not the run's model. It stays as it is; load it with `from_pretrained`",
        )
        return None
    return metric


def _hugging_face_score(trainer: Any, metric: str, sign: int) -> float:
    """Evaluate the model, without the callbacks that would act on the result."""
    handler = trainer.callback_handler
    with wrapped(handler, "on_evaluate", lambda *_, **__: trainer.control):
        return sign * float(trainer.evaluate()[metric])


def load_hugging_face_best_alone(part: TrainerRun, trainer: Any) -> None:
    """Let `load_best_model_at_end` load all trained tensors, in a Trainer without other sites."""
    if trainer.args.load_best_model_at_end:
        best = BestWeights(part, trainer)
        load = wrapped(trainer, "_load_best_model", lambda _: _load_best(best, trainer.state))
        part.hooks.enter_context(load)


def share_hugging_face_best(part: TrainerRun, trainer: Any) -> None:
    """Let the sites agree on a best model, before any callback hears of the training's end."""
    args, state = trainer.args, trainer.state
    if not (args.load_best_model_at_end or args.save_strategy == "best"):
        return
    sign = -1 if args.greater_is_better else 1
    part.stored_best.restore(expects_weights=False)
    best = BestWeights(part, trainer, lambda metric: part.stored_best.note(sign * metric))
    earlier = state.best_model_checkpoint if part.first_step else None  # is never overwritten

    def load() -> float | None:
        nonlocal earlier
        if (metric := _load_best(best, state)) is None:
            earlier = state.best_model_checkpoint
            return None
        return sign * metric

    def offer() -> float | None:
        assert is_site(part.run)
        return load() if is_seen_by_all(part.run.site, state.best_model_checkpoint) else None

    def save(score: float) -> None:
        if state.best_model_checkpoint in (None, earlier):
            folder = Path(trainer._get_output_dir(trial=None))
            state.best_model_checkpoint = str(folder / f"checkpoint-{state.global_step}")
        state.best_metric = sign * score
        trainer.save_model(state.best_model_checkpoint, _internal_call=True)
        trainer.accelerator.wait_for_everyone()

    def _on_train_end(call: Callable[..., Any], *given: Any, **named: Any) -> Any:
        metric = "eval_" + (args.metric_for_best_model or "loss").removeprefix("eval_")
        keeps = args.load_best_model_at_end
        evaluate = partial(_hugging_face_score, trainer, metric, sign)
        has_result = part.share_best(offer, save, (metric, sign), keeps=keeps, evaluate=evaluate)
        result = call(*given, **named)
        if keeps and not has_result:  # it has left the run
            load()
        return result

    def _check_gradients(call: Callable[..., Any], *given: Any, **named: Any) -> Any:
        control = call(*given, **named)
        # All ranks have the metric; `best_model_checkpoint` depends on each one's disk.
        has_best = state.best_metric is not None and math.isfinite(state.best_metric)
        if has_best:
            has_scaler = trainer.accelerator.scaler is not None
            part.gradients.check(trainer.model.parameters(), has_scaler=has_scaler)
            control.should_training_stop |= part.gradients.has_given_up
        return control

    handler = trainer.callback_handler
    part.hooks.enter_context(wrapped(handler, "on_pre_optimizer_step", _check_gradients))
    evaluate_merged_model(part, trainer)
    part.hooks.enter_context(wrapped(trainer, "_load_best_model", lambda _: None))
    part.hooks.enter_context(wrapped(handler, "on_train_end", _on_train_end))
