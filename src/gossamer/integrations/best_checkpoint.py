"""Ends a run whose Trainers keep a best checkpoint with one such model at all sites."""

import math
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch

from gossamer.integrations.best_weights import BestWeights
from gossamer.integrations.hooks import wrapped
from gossamer.integrations.weight_samples import Samples, has_changed, samples_of
from gossamer.notices import notify
from gossamer.printing import tensors_named
from gossamer.program.ranks.site import Site, notify_of_site
from gossamer.program.trainer_run import TrainerRun
from gossamer.program.trainer_site import is_site


def _save_as_evaluated(part: TrainerRun, saver: object) -> None:
    """Let checkpoints hold the shared model, where that is the one with their score."""

    def _save(call: Callable[..., None], *given: Any, **named: Any) -> None:
        with part.shared_model():
            call(*given, **named)

    part.decides = True
    part.hooks.enter_context(wrapped(saver, "_save_checkpoint", _save))


def evaluate_merged_model(part: TrainerRun, trainer: Any) -> None:
    """Let a Hugging Face Trainer evaluate and save merged weights, unless it swaps others in."""
    if part.decides:
        return
    _save_as_evaluated(part, trainer)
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


def _lightning_score(trainer: Any, metric: str, sign: int) -> float:
    """Validate the module, without callbacks; NaN if the metric is one of its training."""
    callbacks = trainer.callbacks
    trainer.callbacks = []
    trainer.validating = True
    trainer.callback_metrics.pop(metric, None)
    try:
        trainer.fit_loop.epoch_loop.val_loop.run()
    finally:
        trainer.callbacks = callbacks
        trainer.training = True
    return sign * float(trainer.callback_metrics.get(metric, math.nan))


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


def _ranking_of(saving: Any) -> dict[str, Any]:
    """Return what a `ModelCheckpoint` knows of its best checkpoints, in JSON's types."""
    return {
        "scores": {str(path): float(score) for path, score in saving.best_k_models.items()},
        "best": str(saving.best_model_path),
        "last_kept": str(saving.kth_best_model_path),
    }


def _restore_ranking(saving: Any, ranking: Mapping[str, Any]) -> None:
    """Give a `ModelCheckpoint` the result of `_ranking_of`, as Lightning's own resume would."""
    if not ranking:
        return
    scores = {path: torch.tensor(score, device="cpu") for path, score in ranking["scores"].items()}
    saving.best_k_models = scores
    saving.best_model_path = ranking["best"]
    saving.best_model_score = scores[ranking["best"]]
    saving.kth_best_model_path = ranking["last_kept"]
    saving.kth_value = scores.get(ranking["last_kept"], saving.kth_value)


def share_lightning_best(part: TrainerRun, trainer: Any) -> None:
    """Let the sites agree on the model in `best_model_path` of the first monitoring callback."""
    monitoring = (
        saving
        for saving in trainer.checkpoint_callbacks
        if getattr(saving, "monitor", None) not in (None, "step", "epoch")
    )
    saving = next(monitoring, None)
    if saving is not None or part.decides:
        for saver in trainer.checkpoint_callbacks:
            if hasattr(saver, "_save_checkpoint"):
                _save_as_evaluated(part, saver)
    if saving is None:
        return
    module, sign = trainer.lightning_module, -1 if saving.mode == "max" else 1
    best = part.stored_best
    _restore_ranking(saving, best.restore())
    is_agreed = False

    def _keep_weights(call: Callable[..., None], checkpoint: Any, path: str, **more: Any) -> None:
        """Note the best checkpoint's weights, for which a callback may have put in its average."""
        if is_agreed and path == saving.best_model_path:
            agreed = trainer.strategy.lightning_module_state_dict()
            checkpoint["state_dict"] |= {
                n: agreed[n] for n in checkpoint["state_dict"] if n in agreed
            }
        elif path == saving.best_model_path:
            # A sharding strategy gathers the weights in another form than the module loads.
            is_sharded = trainer.strategy.restore_checkpoint_after_setup
            state = module.state_dict() if is_sharded else checkpoint["state_dict"]
            state = best.changing_in(module) | state  # which may leave trained tensors out
            score = sign * float(saving.best_model_score)
            best.replace(state, _ranking_of(saving), score, is_whole=not is_sharded)
        call(checkpoint, path, **more)

    def _check_gradients(call: Callable[..., None], *given: Any, **named: Any) -> None:
        call(*given, **named)
        if best.exists:
            part.gradients.check(module.parameters(), has_scaler=trainer.scaler is not None)
            trainer.should_stop |= part.gradients.has_given_up

    def load() -> float | None:
        if not best.exists:
            return None
        best.load_into(module)
        return sign * float(saving.best_model_score)

    def save(score: float) -> None:
        nonlocal is_agreed
        is_agreed = True
        saving.best_model_score = torch.tensor(sign * score, device="cpu")
        if not best.exists:  # a checkpoint of earlier training is never overwritten
            name = f"best-step={trainer.global_step}"
            saving.best_model_path = saving.format_checkpoint_name({}, name)
        trainer.save_checkpoint(saving.best_model_path, saving.save_weights_only)

    def on_run_end(call: Callable[[], None]) -> None:
        evaluate = partial(_lightning_score, trainer, saving.monitor, sign)
        part.share_best(load, save, (saving.monitor, sign), keeps=False, evaluate=evaluate)
        call()

    part.hooks.enter_context(wrapped(trainer.strategy, "save_checkpoint", _keep_weights))
    part.hooks.enter_context(wrapped(trainer.precision_plugin, "_after_closure", _check_gradients))
    part.hooks.enter_context(wrapped(trainer.fit_loop, "on_run_end", on_run_end))
