"""The checkpoints that a Trainer saves itself, for which its host's budget leaves room."""

import math
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from gossamer.cluster.process.needs import TrainerFiles


def hugging_face_files(args: Any, state: Any, callbacks: Iterable[object]) -> TrainerFiles:
    """Return the checkpoints of a Hugging Face Trainer that is about to train.

    With early stopping its length is only a limit, so only the saves until the first stop count.
    """
    saves = 0
    if args.save_strategy == "steps" and state.save_steps > 0:  # it also saves its last step
        saves = math.ceil((state.max_steps - state.global_step) / state.save_steps)
    elif args.save_strategy == "epoch":
        saves = math.ceil(state.num_train_epochs - (state.epoch or 0))
    elif args.save_strategy == "best":
        saves = 1
    for callback in callbacks:
        if isinstance(patience := getattr(callback, "early_stopping_patience", None), int):
            saves = min(saves, patience + 1)
    kept = min(saves, args.save_total_limit or saves)
    most = min(saves, kept + 1)  # it removes the oldest after it has written another
    return TrainerFiles(
        Path(args.output_dir).absolute(),
        most,
        kept,
        has_moments=not args.save_only_model,
        keeps_best=args.load_best_model_at_end or args.save_strategy == "best",
        takes_turns=args.metric_for_best_model is None,  # see `OutputFolder`
    )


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
