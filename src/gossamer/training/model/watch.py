"""Finds changes in the state of a model that lies outside the flat vectors.

That is its frozen parameters, the buffers that `BufferLayout` leaves out, and the extra state of
its modules. Usually they are constant, but a frozen parameter may be a moving average. They are
compared by checksums, as PyTorch does not count writes through `.data`.

A task's model serves many replicas, whose state is their flat vectors alone (`SharedModuleCheck`).
"""

import zlib
from collections import Counter
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import Literal

import torch
from torch import Tensor, nn
from torch.optim.swa_utils import AveragedModel

from gossamer.core.tensors.values import raw_bytes
from gossamer.errors import ConfigError
from gossamer.notices import notify
from gossamer.training.layout import ParameterLayout, part_of, plain_name
from gossamer.training.model.buffers import BufferLayout
from gossamer.training.sharding.crc import crc32
from gossamer.training.tensor_kinds import dense_parts, overlapping, unusual_kind

_CRC_BYTES_MAX = 1 << 20

Kind = Literal["frozen parameter", "buffer", "non-persistent buffer", "extra state"]
_Unread = dict[torch.device, list[tuple[list[int], Tensor]]]  # checksums, after their lists
_LOOK_EVERY = 64  # batches; before that at each power of two


@dataclass(frozen=True, slots=True)
class Watched:
    """A value of a model, by its name in the state dict."""

    name: str
    kind: Kind
    value: object

    def __str__(self) -> str:
        return f"{self.kind} {self.name!r}"


@dataclass(frozen=True, slots=True)
class _Fingerprint:
    """The marks by which a value is compared with itself later."""

    storage: object  # type, device and sharding: another one means a cast or a move
    shape: object
    checksums: object


class StateWatch:
    """Compares a model's state outside the flat vectors with what it was at the last look.

    Args:
        exchanged: plain names of the parameters and buffers in the flat vectors.
        all_may_be_caches: see `changes`; by default only non-persistent buffers may.
    """

    def __init__(
        self, model: nn.Module, exchanged: Collection[str], *, all_may_be_caches: bool = False
    ) -> None:
        self._all_may_be_caches = all_may_be_caches
        self._model = model
        self._exchanged = frozenset(exchanged)
        self._seen = {each.name: now for each, now in self._look()}
        self._num_changes = Counter[str]()

    def values(self) -> Iterator[Watched]:
        """Yield the watched values as the model has them now; tied ones once."""
        for raw, parameter in self._model.named_parameters():
            if (name := plain_name(raw)) not in self._exchanged:
                yield Watched(name, "frozen parameter", parameter)
        for raw, buffer in self._model.named_buffers():
            if (name := plain_name(raw)) not in self._exchanged:
                path, _, leaf = raw.rpartition(".")
                is_cache = leaf in part_of(self._model, path)._non_persistent_buffers_set
                yield Watched(name, "non-persistent buffer" if is_cache else "buffer", buffer)
        for name, module in extra_state_owners(self._model).items():
            yield Watched(name, "extra state", module.get_extra_state())

    def _look(self) -> list[tuple[Watched, _Fingerprint]]:
        """Return each value with its fingerprint, after one wait for each device."""
        unread: _Unread = {}
        found = [(each, _fingerprint(each.value, unread)) for each in self.values()]
        for pairs in unread.values():
            numbers = torch.stack([total for _, total in pairs]).tolist()
            for (checksums, _), number in zip(pairs, numbers, strict=True):
                checksums.append(number)
        return found

    def changes(self) -> list[Watched]:
        """Return the values that are new or have changed since the last look.

        A cast or a move is no change. Caches are filled once, or grow: a value that may be one
        counts when it changes for the second time, and keeps its shape.
        """
        found = []
        for each, now in self._look():
            before = self._seen.get(each.name)
            self._seen[each.name] = now
            if before is not None and (before == now or before.storage != now.storage):
                continue
            if self._all_may_be_caches or each.kind == "non-persistent buffer":
                self._num_changes[each.name] += before is not None and before.shape == now.shape
                if self._num_changes[each.name] < 2:
                    continue
            found.append(each)
        return found


def extra_state_owners(model: nn.Module) -> dict[str, nn.Module]:
    """Return the modules that have `get_extra_state`, by that state's name in the state dict."""
    return {
        plain_name(f"{path}._extra_state".lstrip(".")): module
        for path, module in model.named_modules()
        if type(module).get_extra_state is not nn.Module.get_extra_state
    }


def trainable_averages(model: nn.Module) -> dict[str, AveragedModel]:
    """Return each `AveragedModel` that PyTorch has left trainable, beside the layers it copies.

    Without those it is a model that the program goes on to train.
    """
    found = {}
    for path, module in model.named_modules():
        if isinstance(module, AveragedModel):
            own = {weight for weight in module.parameters() if weight.requires_grad}
            others = (p.shape for p in model.parameters() if p.requires_grad and p not in own)
            if own and Counter(weight.shape for weight in own) <= Counter(others):
                found[plain_name(path)] = module
    return found


def _fingerprint(value: object, unread: _Unread) -> _Fingerprint:
    if not isinstance(value, Tensor):
        return _Fingerprint(None, None, _checksums(value, unread))
    if nn.parameter.is_lazy(value):
        return _Fingerprint(None, None, None)
    shape = None if value.is_nested else tuple(value.shape)
    storage = (type(value), value.dtype, value.device, getattr(value, "placements", None))
    return _Fingerprint(storage, shape, _checksums(value, unread))


def _checksums(value: object, unread: _Unread) -> object:
    """Return a result that differs where tensors or plain values in `value` do."""
    if isinstance(value, Tensor):
        checksums: list[int] = []
        for part in dense_parts(value):
            if part.is_cpu or part.is_meta or not part.numel():
                checksums.append(_checksum(part))
            else:
                unread.setdefault(part.device, []).append((checksums, _sum_of_words(part)))
        return checksums
    if isinstance(value, Mapping):
        return {key: _checksums(item, unread) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_checksums(item, unread) for item in value]
    if isinstance(value, bytes | bytearray):
        return zlib.crc32(value)
    return repr(value) if isinstance(value, int | float | str | None) else type(value)


def _sum_of_words(dense: Tensor) -> Tensor:
    """Return a checksum on a tensor's device; a small one's also depends on the order."""
    raw = raw_bytes(dense)
    if len(raw) <= _CRC_BYTES_MAX:
        return raw.cumsum(0).sum()
    if len(raw) % 8 or raw.storage_offset() % 8:
        raw = torch.cat([raw, raw.new_zeros(-len(raw) % 8)])
    return raw.view(torch.int64).sum()


def _checksum(dense: Tensor) -> int:
    """Return a tensor's CRC; of a large one, the sum of its words, which is as fast as reading."""
    if dense.is_meta or not dense.numel():
        return 0
    raw = raw_bytes(dense)
    if len(raw) <= _CRC_BYTES_MAX or len(raw) % 8 or raw.storage_offset() % 8:
        return crc32(raw)
    return int(raw.view(torch.int64).sum())


def check_viewable(model: nn.Module, layout: ParameterLayout) -> None:
    """Raise `ConfigError` for a trained parameter that cannot become a view of a flat vector."""
    named = dict(model.named_parameters()) | dict(model.named_buffers())
    for name in layout.names:
        if kind := unusual_kind(named[name]):
            raise ConfigError(
                f"parameter {name!r} is {kind}, and a task's model trains ordinary tensors only; "
                f"freeze it, or train the model in a loop of your own, with `gm.join`"
            )
    for one, other in overlapping(named):
        if one in layout.names or other in layout.names:
            raise ConfigError(
                f"{one!r} and {other!r} share memory, and would be trained apart: to tie them, "
                f"use one Parameter in both places, and transpose or slice it in `forward`"
            )


class SharedModuleCheck:
    """Finds state that training changes, and that would pass from one replica to the next."""

    def __init__(self, model: nn.Module, layout: ParameterLayout, buffers: BufferLayout) -> None:
        self._model = model
        self._trained = {name: part_of(model, name) for name in layout.names}
        exchanged = [*map(plain_name, layout.names), *buffers.names]
        self._watch = StateWatch(model, exchanged, all_may_be_caches=True)
        self._num_batches = 0
        self._has_warned = False
        for name in trainable_averages(model):
            raise ConfigError(
                f"{name!r} is an AveragedModel with trainable parameters, which an outer optimizer "
                f"would move away from the average: keep the average in buffers, or train the "
                f"model in a loop of your own, with `gm.join`"
            )

    def after_batch(self) -> None:
        """Count a batch, and at times look at the model. Raises `ConfigError`."""
        self._num_batches += 1
        is_power_of_two = self._num_batches.bit_count() == 1
        if not is_power_of_two and self._num_batches % _LOOK_EVERY:
            return
        self._check_trained(dict(self._model.named_parameters()))
        for each in self._watch.changes():
            if each.kind in ("frozen parameter", "buffer"):
                raise ConfigError(
                    f"training changes the model's {each}, which workers neither average nor save: "
                    f"make it a dense buffer (`register_buffer`) that begins with finite values "
                    f"(if the first batch sets them, run one through the model in `build`), "
                    f"or train the model in a loop of your own, with `gm.join`"
                )
            if not self._has_warned:
                self._has_warned = True
                notify(
                    "state_not_kept",
                    f"training changes the model's {each}, which is neither averaged nor saved, "
                    f"and which simulated workers share. Unless it is a cache, keep its values in"
                    f" a persistent buffer",
                )

    def _check_trained(self, now: Mapping[str, nn.Parameter]) -> None:
        for name, parameter in self._trained.items():
            if now.get(name) is not parameter:
                raise ConfigError(
                    f"the model has replaced its parameter {name!r}, and the new one would not be "
                    f"trained: write to the old one, with `.data.copy_(...)`"
                )
        for name, parameter in now.items():
            if parameter.requires_grad and name not in self._trained:
                raise ConfigError(
                    f"parameter {name!r} was frozen or missing when the model was built, and would "
                    f"not be trained: build it trainable, and freeze it in `loss` until it is due"
                )
