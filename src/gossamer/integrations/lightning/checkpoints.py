"""Fits the checkpoints that a Lightning Trainer saves itself into a run.

A run whose Trainers keep a best checkpoint ends with one such model at all sites, and a host's
budget leaves room for the files.
"""

import math
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any

import torch

from gossamer.cluster.process.needs import TrainerFiles
from gossamer.integrations.evaluated_weights import save_as_evaluated
from gossamer.integrations.hooks import wrapped
from gossamer.program.trainer_run import TrainerRun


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
                save_as_evaluated(part, saver)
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


def lightning_files(trainer: Any) -> TrainerFiles | None:
    """Return the fewest checkpoints that a Lightning Trainer's first `ModelCheckpoint` saves."""
    saving = trainer.checkpoint_callback
    folder = getattr(saving, "dirpath", None)
    if folder is None or "://" in str(folder) or not hasattr(saving, "save_top_k"):
        return None
    kept = int(bool(saving.save_top_k)) + int(saving.save_last is True)
    most = kept + 1 if kept and (trainer.max_epochs or 0) > 1 else kept
    return TrainerFiles(
        Path(folder).absolute(),
        most,
        kept,
        has_moments=not saving.save_weights_only,
        keeps_best=saving.monitor is not None,
        has_stored_best=saving.monitor not in (None, "step", "epoch"),
    )
