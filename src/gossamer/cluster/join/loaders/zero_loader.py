"""The loader that `deepspeed.initialize(training_data=...)` returns."""

from __future__ import annotations

from typing import Any

from torch.utils.data import DataLoader


def as_data_loader(given: Any) -> Any:
    """Return the `DataLoader` that DeepSpeed's loader makes for each epoch; any other as it is."""
    if type(given).__name__ != "DeepSpeedDataLoader" or given.curriculum_learning_enabled:
        return given
    return DataLoader(
        given.dataset,
        given.batch_size,
        sampler=given.data_sampler,
        num_workers=given.num_local_io_workers,
        collate_fn=given.collate_fn,
        pin_memory=given.pin_memory,
        drop_last=given.dataloader_drop_last,
    )
