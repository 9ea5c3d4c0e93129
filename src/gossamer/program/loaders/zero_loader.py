"""Lets the run divide the data of `deepspeed.initialize(training_data=...)` over the sites.

DeepSpeed's loader is converted to a plain `DataLoader`, whose sampler the run can replace.
"""

from typing import Any

from torch.utils.data import DataLoader


def as_data_loader(given: Any) -> Any:
    """Return a `DataLoader` equivalent to a `DeepSpeedDataLoader`; other objects unchanged.

    A DeepSpeed loader with curriculum learning is also returned unchanged.
    """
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
