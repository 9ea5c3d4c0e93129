"""Records a clamp or projection that an optimizer makes inside its own `step`.

There it stands among the update's operations, which must not be rerun. Those read tensors that do
not derive from the weights, such as gradients. So only what follows a weight's last update is kept.
"""

from collections.abc import Collection, Mapping
from typing import Any

from torch import Tensor
from torch.utils._pytree import tree_leaves

from gossamer.program.state.projection_trace import (
    SCALING,
    Projection,
    Recorder,
    Trace,
    storages_changed_by,
)


def has_own_step(optimizer: object) -> bool:
    """Return whether an optimizer's `step` is not one of PyTorch's, which enforce no bounds."""
    step = getattr(type(optimizer), "step", None)
    return not str(getattr(step, "__module__", "")).startswith("torch.")


class StepRecorder(Recorder):  # type: ignore[no-untyped-call]  # torch leaves it untyped
    """A `Recorder` for the inside of `optimizer.step()`."""

    def __init__(self, weights: Mapping[int, Tensor]) -> None:
        super().__init__(weights)
        self._of_update: set[int] = set()  # storages that an update has changed, but no weights'

    def stop(self) -> Trace:
        found = super().stop().projections
        return Trace([projection for projection in found if not _is_decay(projection)])

    def _sample(self, storages: Collection[int], *, on_host: bool) -> None:
        """Sample nothing, as a fused kernel changes weights unseen, and is no bound."""

    def _may_remake(self, function: Any) -> bool:
        return False

    def _add(self, function: Any, arguments: Any, reads: frozenset[int], result: Any) -> None:
        others = [leaf for leaf in tree_leaves(arguments) if isinstance(leaf, Tensor)]
        # A number becomes an imported tensor, as in `weight[mask] = 0`.
        if all(map(self._is_imported, others)) and reads.isdisjoint(self._of_update):
            super()._add(function, arguments, reads, result)
        elif updated := storages_changed_by(function, arguments):
            self._operations = [own for own in self._operations if updated.isdisjoint(own.writes)]
            self._of_update |= updated - self._slots_in.keys()


def _is_decay(projection: Projection) -> bool:
    """Return whether recorded operations only scale the weights."""
    return projection.names <= SCALING
