"""Keeps what modules return from `get_extra_state`, for checkpoints and joining sites.

Each state becomes one tensor of bytes in `Replica.kept`. Nothing is pickled, and a state that holds
bytes is left out, as its module may unpickle what another site has sent.
"""

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_leaves

from gossamer.cluster.storage.state_dicts import decode_state, encode_state
from gossamer.core.run_files import KEPT_EXTRA_STATE
from gossamer.errors import ConfigError
from gossamer.training.tensor_kinds import unusual_kind
from gossamer.training.watch import extra_state_owners

_BYTES_MAX = 1 << 24  # a joining site takes no larger tensor beside a small model


class ExtraStates:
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
