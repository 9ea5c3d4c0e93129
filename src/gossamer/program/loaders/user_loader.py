"""Lets the run choose which examples a user's `DataLoader` reads, and change nothing else.

The loader's class, settings and wrappers (Accelerate, Fabric, prefetchers) must stay. So this
module finds the innermost `DataLoader`, and copies it with another sampler.

The loader of `deepspeed.initialize(training_data=...)` is first converted to a plain `DataLoader`,
whose sampler the run can replace.
"""

import copy
import sys
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sized
from typing import Any, cast

import torch
from torch.utils.data import ChainDataset, DataLoader, Dataset, DistributedSampler, IterableDataset

from gossamer.core.private import set_private
from gossamer.errors import ConfigError

_SETTINGS = ("batch_size", "drop_last", "collate_fn", "num_workers", "pin_memory")
_MAY_ITERATE = ("_iterator", "dataset", "sampler", "batch_sampler")  # a copy replaces these


def _as_data_loader(given: Any) -> Any:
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


def shallow_copy(original: Any) -> Any:
    """Return a copy of an object, whose attributes can be set without changing the original."""
    try:
        new = copy.copy(original)
    except RecursionError:  # a wrapper whose `__getattr__` reads its own attribute
        new = object.__new__(type(original))
        vars(new).update(vars(original))
    if is_of(new, "datasets", "IterableDataset"):  # its copies share one `__dict__`
        new.__dict__ = dict(vars(new))
    return new


def is_of(value: object, library: str, name: str) -> bool:
    """Return whether `value` is an instance of `library.name`, without importing the library."""
    return isinstance(value, getattr(sys.modules.get(library), name, ()))


def _is_of_accelerate(value: object) -> bool:
    return type(value).__module__ == "accelerate.data_loader"


def start_on_cpu(loader: DataLoader[Any]) -> None:
    """Make a loader create its iterators with the CPU as the default device.

    It draws its seed from a CPU generator, which would fail under another default device.
    """
    reference = weakref.ref(loader)  # a reference cycle would keep its workers alive

    def start() -> Any:
        started: Any = reference()
        with torch.device("cpu"):
            return type(started)._get_iterator(started)

    set_private(loader, "_get_iterator", start)


class _DividedSampler(DistributedSampler[Any]):
    """A proxy that makes a sampler look like a `DistributedSampler`, so Fabric leaves it alone.

    Fabric would otherwise divide the data over the ranks again.
    """

    def __init__(self, sampler: Any) -> None:
        vars(self)["_sampler"] = sampler

    def __getattr__(self, name: str) -> Any:
        return getattr(vars(self).get("_sampler"), name)

    def __setattr__(self, name: str, value: object) -> None:
        setattr(self._sampler, name, value)

    def __iter__(self) -> Iterator[Any]:
        return iter(cast("Iterable[Any]", self._sampler))

    def __len__(self) -> int:
        return len(self._sampler)

    def set_epoch(self, epoch: int) -> None:
        """Do nothing: the run sets the epoch."""


def _begun_part(layer: object) -> str | None:
    """Return the name of a loader's attribute that holds a running iterator; None if none does."""
    running = (name for name, value in vars(layer).items() if isinstance(value, Iterator))
    # Lightning also keeps the `dataset` of a loader that its hooks make, as `__dataset`.
    return next((name for name in running if name.removeprefix("__") not in _MAY_ITERATE), None)


def _is_wrapper(layer: object) -> bool:
    """Return whether an object wraps a `.loader`, and may iterate it anew for each iteration."""
    has_loader = isinstance(layer, Iterable) and "loader" in getattr(layer, "__dict__", ())
    if not has_loader or isinstance(layer, DataLoader) or _begun_part(layer):
        return False
    if isinstance(layer, Sized) or not isinstance(layer, Iterator):
        return True
    with torch.random.fork_rng(devices=[]):  # an endless iterator's `iter` begins nothing
        tried = shallow_copy(layer)
        return iter(tried) is not tried or _begun_part(tried) is not None


def _check_iterable(given: object) -> None:
    is_indexed = hasattr(given, "__getitem__") and not isinstance(given, Dataset | type)
    is_data = isinstance(given, str | bytes | Mapping)
    can_iterate = isinstance(given, Iterable) or is_indexed
    if is_data or not can_iterate:
        raise ConfigError(
            f"run.prepare: needs a DataLoader or another iterable of batches; got "
            f"{type(given).__name__}. Put a dataset in a DataLoader, and call a generator function"
        )


class SiteLoader(DataLoader[Any]):
    """A `DataLoader` of a whole site's batches, which the run does not divide over the ranks."""


class UserLoader:
    """A user's loader taken apart into `DataLoader`, dataset, sampler and wrappers.

    Accelerate's division over ranks is undone. Raises `ConfigError` for an object that is no
    iterable of batches, or a loader that has begun to read.

    Attributes:
        given: the program's object: a loader, or a wrapper with a `.loader`, such as a prefetcher.
        of_library: the loader, if it is WebDataset's or litdata's; these divide by rank themselves.
        is_plain: `given` is any other iterable of batches, and `loader` an empty stand-in.
        keys: the batch sampler, or without one the sampler; it yields each batch's dataset indices.
        batch: examples in a rank's batch; 1 if that is unknown.
    """

    def __init__(self, given: Any) -> None:
        inner = _as_data_loader(given)
        self.given = inner
        self._wrappers: list[Any] = []
        self.of_library: Any = None
        if is_of(inner, "webdataset", "DataPipeline"):
            if not isinstance(inner.pipeline[0], DataLoader):
                inner = sys.modules["webdataset"].WebLoader(inner, None, collate_fn=lambda x: x)
            self.of_library = inner
            inner = inner.pipeline[0]
        while _is_wrapper(inner):
            self._wrappers.append(inner)
            inner = inner.loader
        self._of_fabric: Any = None
        if type(inner).__name__ == "_FabricDataLoader":
            self._of_fabric = inner
            inner = inner._dataloader
        self.is_plain = not isinstance(inner, DataLoader)
        if self.is_plain:
            _check_iterable(given)
            inner = DataLoader(ChainDataset([]), batch_size=None)
            self._wrappers = []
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
        self.is_map_style = not isinstance(self.dataset, IterableDataset)
        whole_batch = getattr(self.keys, "batch_size", None) or 1
        self.batch: int = max(1, whole_batch // splits)

    @property
    def is_dealt_out(self) -> bool:
        """True if Accelerate divides what the loader has read over the ranks, and not its keys."""
        is_dispatcher = hasattr(self._accelerated, "split_batches")
        is_accelerated_stream = self._accelerated is not None and not self.is_map_style
        return is_dispatcher or is_accelerated_stream

    def _check_not_begun(self) -> None:
        if name := _begun_part(self.loader):
            raise ConfigError(
                f"run.prepare: this {type(self.loader).__name__} has begun to read (its "
                f"`{name}`), so its order cannot be set; prepare a plain DataLoader, with "
                f"`persistent_workers=True` to keep its processes"
            )

    def settings(self) -> dict[str, Any]:
        """Return the user's loader's standard attributes (`batch_size`, `sampler` ...) by name."""
        names = () if self.is_plain else (*_SETTINGS, "dataset", "sampler", "batch_sampler")
        found = {name: getattr(self.given, name, getattr(self.loader, name)) for name in names}
        has_ranks = torch.distributed.is_available() and torch.distributed.is_initialized()
        if found and has_ranks and not isinstance(found["sampler"], DistributedSampler):
            found["sampler"] = _DividedSampler(found["sampler"])
        return found

    def _undo_accelerate(self) -> int:
        """Remove Accelerate's wrappers from the dataset and the sampler.

        Returns the number of ranks over which Accelerate splits each batch; 1 if it does not.
        """
        if self._accelerated is None:
            return 1
        ranks: int = sys.modules["accelerate"].PartialState().num_processes
        splits = getattr(self._accelerated, "split_batches", None)  # a dispatcher has it
        if _is_of_accelerate(self.dataset):
            self.dataset = self.dataset.dataset
        while _is_of_accelerate(self.keys) and hasattr(self.keys, "batch_sampler"):
            if getattr(self.keys, "split_batches", False):
                splits = True
                ranks = self.keys.num_processes
            self.keys = self.keys.batch_sampler
        return ranks if splits else 1

    def copy(
        self,
        dataset: object,
        keys: Iterable[Any],
        seed: int,
        changes: Mapping[str, Any] | None = None,
    ) -> Any:
        """Return a copy of the user's loader and its wrappers, with another dataset and sampler.

        Args:
            keys: the new sampler, or batch sampler if the loader has one.
            seed: of the copy's own generator.
            changes: further attributes to set on the copy.
        """
        # With the global generator each iteration would draw a number from it, and a resumed run
        # would have other dropout masks.
        loader = shallow_copy(self.loader)
        vars(loader).update(
            {self.keys_name: keys, **(changes or {})},
            dataset=dataset,
            generator=torch.Generator().manual_seed(seed % (1 << 63)),
            in_order=True,
        )
        set_private(loader, "_iterator", None)
        start_on_cpu(loader)
        if hasattr(loader, "next_iter_state"):  # a StatefulDataLoader forgets its position
            loader.next_iter_state = None
            set_private(loader, "_initial_iter_for_state_dict", False)
        for wrapper in reversed(self._wrappers):
            inner = loader
            loader = shallow_copy(wrapper)
            vars(loader)["loader"] = inner
        return loader

    def begin_epoch(self, epoch: int) -> None:
        """Call the dataset's `set_epoch`, if the user's loader is Accelerate's and would do so."""
        if self._accelerated is not None and hasattr(self.dataset, "set_epoch"):
            self.dataset.set_epoch(epoch)

    def placed(self, batch: Any) -> Any:
        """Return a batch on the device of the program's `Fabric` or `Accelerator`, if it has one.

        `accelerator.prepare` returns a prepared loader unchanged, so it would move no batches.
        """
        device = getattr(self._of_fabric, "device", None)
        if device is not None:
            return sys.modules[type(self._of_fabric).__module__].move_data_to_device(batch, device)
        state = getattr(sys.modules.get("accelerate.state"), "AcceleratorState", None)
        if state is None or self.is_plain:
            return batch
        device = getattr(self._accelerated, "device", state._shared_state.get("device"))
        if device is None or device.type == "cpu":
            return batch
        is_async = getattr(self._accelerated, "_non_blocking", False)
        return sys.modules["accelerate.utils"].send_to_device(batch, device, non_blocking=is_async)
