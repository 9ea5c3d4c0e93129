"""A user's `DataLoader` inside its wrappers, and copies of it that read other examples."""

from __future__ import annotations

import copy
import sys
from collections.abc import Iterable, Iterator
from typing import Any

import torch
from torch.utils.data import DataLoader, IterableDataset

from gossamer.errors import ConfigError

_MAY_ITERATE = ("_iterator", "dataset", "sampler", "batch_sampler")  # which a copy replaces


def shallow_copy(own: Any) -> Any:
    """Return `copy.copy(own)`, even of a wrapper whose `__getattr__` reads its own attribute."""
    try:
        return copy.copy(own)
    except RecursionError:
        new = object.__new__(type(own))
        vars(new).update(vars(own))
        return new


def is_of(value: object, library: str, name: str) -> bool:
    """Return whether a value is of a library's class, without importing that library."""
    return isinstance(value, getattr(sys.modules.get(library), name, ()))


def _is_of_accelerate(own: object) -> bool:
    return type(own).__module__ == "accelerate.data_loader"


class UserLoader:
    """The parts of a loader, without Accelerate's division over ranks. Raises `ConfigError`.

    Attributes:
        given: the program's object: a loader, or a wrapper with a `.loader`, such as a prefetcher.
        of_library: the loader, if it is WebDataset's or litdata's; these divide by rank themselves.
        keys: the sampler that yields what the dataset is asked for in each batch.
        batch: examples in a rank's batch; 1 if that is unknown.
    """

    def __init__(self, given: Any) -> None:
        self.given = inner = given
        self._wrappers: list[Any] = []
        self.of_library: Any = None
        if is_of(inner, "webdataset", "DataPipeline"):
            if not isinstance(inner.pipeline[0], DataLoader):
                inner = sys.modules["webdataset"].WebLoader(inner, None, collate_fn=lambda x: x)
            self.of_library, inner = inner, inner.pipeline[0]
        while not isinstance(inner, DataLoader):
            if not hasattr(inner, "__iter__") or "loader" not in getattr(inner, "__dict__", ()):
                raise ConfigError(
                    f"run.prepare: needs a torch DataLoader, or a wrapper that has one as "
                    f"`.loader`; got {type(given).__name__}. Prepare the DataLoader before you "
                    f"wrap it, or draw batches yourself under `run.steps(n)`"
                )
            self._wrappers.append(inner)
            inner = inner.loader
        self.is_wrapped = bool(self._wrappers)
        self._accelerated: Any = inner if _is_of_accelerate(inner) else None
        self.loader: DataLoader[Any] = getattr(inner, "base_dataloader", inner)
        if is_of(self.loader, "litdata", "StreamingDataLoader"):
            self.of_library = self.loader
        else:
            self._check_not_begun()
        self.dataset: Any = self.loader.dataset
        self.keys_name = "sampler" if self.loader.batch_sampler is None else "batch_sampler"
        self.keys: Any = getattr(self.loader, self.keys_name)
        splits = self._undo_accelerate()
        self.batch: int = max(1, (getattr(self.keys, "batch_size", None) or 1) // splits)

    def _check_not_begun(self) -> None:
        for layer in (*self._wrappers, self.loader):
            for name, value in vars(layer).items():
                if name not in _MAY_ITERATE and isinstance(value, Iterator):
                    raise ConfigError(
                        f"run.prepare: this {type(layer).__name__} has begun to read (its "
                        f"`{name}`), so its order cannot be set; prepare a plain DataLoader, with "
                        f"`persistent_workers=True` to keep its processes"
                    )

    def _undo_accelerate(self) -> int:
        """Unwrap the dataset and the sampler; return the ranks over which a batch is split."""
        if self._accelerated is None:
            return 1
        ranks: int = sys.modules["accelerate"].PartialState().num_processes
        splits = getattr(self._accelerated, "split_batches", None)  # a dispatcher has it
        if _is_of_accelerate(self.dataset):
            self.dataset = self.dataset.dataset
        elif isinstance(self.dataset, IterableDataset) and ranks > 1 and splits is None:
            raise ConfigError(
                "run.prepare: Accelerate has divided this stream over the ranks already; call "
                "`run.prepare` before `accelerator.prepare`, or leave `dispatch_batches` unset"
            )
        while _is_of_accelerate(self.keys) and hasattr(self.keys, "batch_sampler"):
            if getattr(self.keys, "split_batches", False):
                splits, ranks = True, self.keys.num_processes
            self.keys = self.keys.batch_sampler
        return ranks if splits else 1

    def copy(self, dataset: object, keys: Iterable[Any], seed: int) -> Any:
        """Return a loader of the same class and settings, in copies of the same wrappers."""
        # With the global generator each iteration would draw a number from it, and a resumed run
        # would have other dropout masks.
        loader = shallow_copy(self.loader)
        vars(loader).update(
            {self.keys_name: keys},
            dataset=dataset,
            generator=torch.Generator().manual_seed(seed % (1 << 63)),
            in_order=True,
            _iterator=None,
        )
        if hasattr(loader, "next_iter_state"):  # a StatefulDataLoader forgets its position
            vars(loader).update(next_iter_state=None, _initial_iter_for_state_dict=False)
        for wrapper in reversed(self._wrappers):
            inner, loader = loader, shallow_copy(wrapper)
            vars(loader)["loader"] = inner
        return loader

    def begin_epoch(self, epoch: int) -> None:
        """Tell the dataset its epoch, if the loader would."""
        if self._accelerated is not None and hasattr(self.dataset, "set_epoch"):
            self.dataset.set_epoch(epoch)

    def placed(self, batch: Any) -> Any:
        """Return a batch on the device of the program's `Accelerator`, if it has one.

        `accelerator.prepare` returns a prepared loader unchanged, so it would move no batches.
        """
        state = getattr(sys.modules.get("accelerate.state"), "AcceleratorState", None)
        if state is None:
            return batch
        device = getattr(self._accelerated, "device", state._shared_state.get("device"))
        if device is None or device.type == "cpu":
            return batch
        is_async = getattr(self._accelerated, "_non_blocking", False)
        return sys.modules["accelerate.utils"].send_to_device(batch, device, non_blocking=is_async)
