"""Keeps a restart from losing model tensors that change without being averaged.

A frozen parameter may still change, for example as a moving average of the trained ones, and a
restart would lose its values. From the round in which it first changes it is therefore *kept*:
saved in checkpoints and sent to joining workers, by name. It is not averaged, so the flat vectors
keep their layout, and the workers need not agree on which tensors have changed.

Small frozen parameters that a restarted program would draw anew are kept from the start.

What modules return from `get_extra_state` is kept too, each state as one tensor of bytes in
`Replica.kept`. Nothing is pickled, and a state that holds bytes is left out, as its module may
unpickle what another site has sent.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from gossamer.cluster.checkpoints.user_state import decode_state, encode_state
from gossamer.comm.manifest import is_sendable
from gossamer.core.files.run_files import KEPT_EXTRA_STATE
from gossamer.errors import ConfigError
from gossamer.program.ranks.site import Site, named_parameters, notify_of_site, whole_of
from gossamer.program.state.ema import Ema
from gossamer.program.state.models import apart_from
from gossamer.training.layout import plain_name
from gossamer.training.model.watch import StateWatch, Watched, extra_state_owners
from gossamer.training.sharding import gathered
from gossamer.training.tensor_kinds import unusual_kind

_BYTES_MAX = 1 << 24  # a joining site takes no larger tensor beside a small model
_SPARSE = (torch.sparse_coo, torch.sparse_csr, torch.sparse_csc, torch.sparse_bsr, torch.sparse_bsc)
_MOVES_ALLOWED = 1  # the steps before a parameter was frozen may still have to be averaged


class _ExtraStates:
    """The extra states of a model that have changed. A site keeps those of its rank 0."""

    def __init__(self, model: nn.Module) -> None:
        self._owners = {
            name: module
            for name, module in extra_state_owners(model).items()
            if type(module).set_extra_state is not nn.Module.set_extra_state
        }
        self._changed: set[str] = set()

    def include(self, name: str) -> bool:
        """Keep a state that has changed from now on; return whether that is possible."""
        can_keep = name in self._owners and self._encoded(name) is not None
        if can_keep:
            self._changed.add(name)
        return can_keep

    def take(self) -> dict[str, Tensor]:
        """Return the states that have changed so far, by their names in `Replica.kept`."""
        encoded = {KEPT_EXTRA_STATE + name: self._encoded(name) for name in sorted(self._changed)}
        return {name: state for name, state in encoded.items() if state is not None}

    def give(self, kept_name: str, encoded: Tensor) -> None:
        """Load a state of `take`. Raises `ConfigError` if the model has no such state."""
        name = kept_name.removeprefix(KEPT_EXTRA_STATE)
        module = self._owners.get(name)
        if module is not None:
            own = [leaf for leaf in tree_leaves(module.get_extra_state()) if type(leaf) is Tensor]
            device = next((tensor.device for tensor in (*own, *module.parameters())), "cpu")
            state = decode_state(encoded, lambda _, tensor: tensor.to(device))
        if module is None or not _is_plain(state):
            raise ConfigError(
                f"the state to restore has {name!r}, which this model cannot take; all workers "
                f"must build the same model"
            )
        module.set_extra_state(state)
        self._changed.add(name)

    def _encoded(self, name: str) -> Tensor | None:
        state = self._owners[name].get_extra_state()
        try:
            encoded = encode_state(state) if _is_plain(state) else None
        except TypeError:
            return None
        return encoded if encoded is not None and len(encoded) <= _BYTES_MAX else None


def _is_plain(state: Any) -> bool:
    """Return whether a state has neither bytes nor tensors that are sharded or unusual."""
    if isinstance(state, Mapping):
        return all(map(_is_plain, state.values()))
    if isinstance(state, list | tuple):
        return all(map(_is_plain, state))
    if isinstance(state, Tensor):
        is_whole = not hasattr(state, "to_local") and unusual_kind(state) is None
        return is_whole and state.dtype is not torch.uint8
    return not isinstance(state, bytes)


class KeptState:
    """Finds, reads and writes the tensors that change in training but are not averaged.

    These *kept* tensors (frozen parameters, some buffers, EMAs) go into checkpoints and to joining
    workers. All ranks of a site must make the same calls.

    Args:
        exchanged: the names of the parameters and buffers that the workers do average.
        masks: those among them of which each worker holds its own.
    """

    def __init__(
        self,
        model: nn.Module,
        site: Site,
        exchanged: Collection[str],
        ema: Ema,
        masks: Collection[str] = (),
    ) -> None:
        self._site, self._ema, self._masks = site, ema, masks
        self._model = model
        self._own_buffers: set[str] = set()  # membership tests only
        exchanged = {name for name in exchanged if name not in masks}
        named = named_parameters(model)
        ema.begin(model, {name: weight for name, weight in named.items() if name in exchanged})
        if ema.shapes:  # an EMA may be a frozen part of the model, and must not be kept twice
            exchanged = {*exchanged, *named.keys() - apart_from(named, ema.kept().values()).keys()}
        self._watch = StateWatch(model, exchanged)
        self._shapes = {name: tuple(tensor.shape) for name, tensor in self._tensors().items()}
        self._kept: set[str] = set()  # membership tests only
        self._has_warned = False
        self._lost_kinds: set[str] = set()  # membership tests only
        self._lost_before: set[str] = set()  # the names; likewise
        self._extra = _ExtraStates(model)

    @property
    def numel_max(self) -> int:
        """The number of elements in the largest non-averaged tensor that may have to be saved."""
        return max(map(math.prod, (self._shapes | self._ema.shapes).values()), default=0)

    def _tensors(self) -> dict[str, Tensor]:
        """Return the model's non-averaged frozen parameters and buffers that can be serialized."""
        buffers = self._model.named_buffers() if self._own_buffers else ()
        own = {name: b for raw, b in buffers if (name := plain_name(raw)) in self._own_buffers}
        return own | {
            watched.name: watched.value
            for watched in self._watch.values()
            if watched.kind in ("frozen parameter", "buffer") and isinstance(watched.value, Tensor)
            if unusual_kind(watched.value) is None and is_sendable(watched.value.dtype)
        }

    @property
    def names(self) -> list[str]:
        """The names of the model's tensors that are kept so far."""
        return sorted(self._kept)

    def include(self, names: Collection[str]) -> None:
        """Keep these frozen parameters from now on, as far as they can be serialized."""
        self._kept.update(self._shapes.keys() & names)

    def include_buffers(self, names: Collection[str]) -> None:
        """Keep these buffers from now on, although the flat vectors have them too."""
        if not self._own_buffers.issuperset(names):
            self._own_buffers.update(names)
            self._shapes |= {n: tuple(b.shape) for n, b in self._tensors().items() if n in names}
            self.include(names)

    def take(self) -> dict[str, Tensor]:
        """Return the non-averaged tensors that have changed so far, by name and not copied.

        They include the EMAs and the modules' extra states. Only rank 0 gets them.
        """
        tensors = self._changed() | (self._ema.kept() if self._ema.steps else {})
        # The ranks' queues may differ, and `whole_of` would mix their rows.
        kept = {
            name: tensor.data if name in self._own_buffers else whole_of(self._site, tensor)
            for name, tensor in tensors.items()
        }
        return kept | self._extra.take() if self._site.is_leader else {}

    def _changed(self) -> dict[str, Tensor]:
        """Return the non-averaged tensors that have changed on any rank so far; warn once."""
        changes = {change.name: change for change in self._watch.changes()}
        changes = {name: own for name, own in changes.items() if not self._extra.include(name)}
        counts = self._site.sum([name in changes for name in self._shapes]) if self._shapes else []
        changed = [name for name, count in zip(self._shapes, counts, strict=True) if count]
        if not (changes or changed or self._kept):
            return {}
        tensors = self._tensors().items()
        fitting = {n: tensor for n, tensor in tensors if tensor.shape == self._shapes.get(n)}
        self._warn_of_lost([change for name, change in changes.items() if name not in fitting])
        new = [name for name in changed if name in fitting and name not in self._kept]
        self._kept.update(new)
        new = [name for name in new if name not in self._masks]
        if new and not self._has_warned:
            self._has_warned = True
            notify_of_site(
                self._site,
                "state_not_averaged",
                f"{new[0]!r} and {len(new) - 1} other tensors change, but are frozen or began "
                f"with infinite values. They are saved in checkpoints and sent to workers that "
                f"join, but each worker has its own: pass an EMA as `ema=`, and make others "
                f"finite buffers",
            )
        return {name: tensor for name, tensor in fitting.items() if name in self._kept}

    def _warn_of_lost(self, changes: Sequence[Watched]) -> None:
        """Warn, once for each kind, of model state that changes but cannot be saved or sent.

        Raises `ConfigError` if a sparse one changes again, as the saved model would lack it too.
        """
        for change in changes:
            is_sparse = isinstance(change.value, Tensor) and change.value.layout in _SPARSE
            is_saved = change.kind in ("frozen parameter", "buffer")
            if is_sparse and is_saved and change.name in self._lost_before:
                raise ConfigError(
                    f"training changes the model's sparse {change}, which neither checkpoints nor "
                    f"the saved model can hold; make it dense, or if it is only a cache, a buffer "
                    f"with `persistent=False`"
                )
            self._lost_before.add(change.name)
            if change.kind not in self._lost_kinds:
                self._lost_kinds.add(change.kind)
                notify_of_site(
                    self._site,
                    "state_not_kept",
                    f"the model's {change} changes, and is neither averaged, saved nor sent to "
                    f"workers that join. Unless it is a cache, keep its values in a dense, "
                    f"persistent buffer that has its shape before `gm.join`",
                )

    def give(self, shapes: Mapping[str, Sequence[int]], wholes: Mapping[str, Tensor]) -> None:
        """Load non-averaged tensors from a checkpoint or another worker into the model and EMAs.

        Args:
            shapes: the shapes of the tensors, by name, on all ranks.
            wholes: the unsharded tensors, on rank 0.

        Raises `ConfigError` if the model has no tensor of such a name and shape.
        """
        extra = [name for name in shapes if name.startswith(KEPT_EXTRA_STATE)]
        for name in extra:
            each = [gathered(wholes[name]).cpu()] * self._site.size if self._site.is_leader else []
            self._extra.give(name, self._site.hand_out(each))
        shapes = {name: shape for name, shape in shapes.items() if name not in extra}
        with self._ema.writing() as of_ema:
            targets = self._tensors() | of_ema
            for name, shape in shapes.items():
                target = targets.get(name)
                if target is None or target.is_meta or list(target.shape) != list(shape):
                    raise ConfigError(
                        f"the state to restore has {name!r} of shape {list(shape)}, which this "
                        f"model lacks; all workers must build the same model"
                    )
                whole = [(wholes[name], (tuple(shape),))] if self._site.is_leader else []
                (values,) = self._site.divide(whole)
                self._site.write(target, values)
        self._kept.update(shapes.keys() - of_ema.keys())


class FrozenCheck:
    """Detects that synchronization keeps changing parameters that were frozen during the run.

    All tensor arguments are 1-D samples of those parameters.
    """

    def __init__(self) -> None:
        self._last: Tensor | None = None
        self._num_moves = 0
        self._has_told = False

    def trained(self, sample: Tensor) -> None:
        """Record a sample of the frozen parameters after local training steps.

        If the steps have changed them, they are not really frozen, and the count of moves restarts.
        """
        if self._last is None or not torch.equal(sample, self._last):
            self._num_moves = 0
        self._last = sample

    def exchanged(self, sample: Tensor) -> bool:
        """Record a sample of the frozen parameters after a synchronization between workers.

        Returns True, only once, when synchronizations have changed them repeatedly.
        """
        self._num_moves += self._last is not None and not torch.equal(sample, self._last)
        self._last = sample
        is_news = self._num_moves > _MOVES_ALLOWED and not self._has_told
        self._has_told |= is_news
        return is_news
