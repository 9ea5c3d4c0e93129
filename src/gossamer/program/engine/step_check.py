"""Detects loops that wrongly call `run.step` for each micro-batch of gradient accumulation.

Such a loop makes rounds shorter than planned. A global hook on optimizer steps reveals it.
"""

from threading import get_ident

import torch
from torch import nn

from gossamer.core.step_hooks import AFTER_STEP
from gossamer.training.tensor_kinds import dense_parts

_IN_A_ROW = 2  # optimizer steps after accumulated batches that show the mistake
# A rank sees neither the overflows of the others, nor gradients that are not yet reduced. But a
# `GradScaler` halves its scale with each skipped step, so it does not skip this often.
_IN_A_ROW_IF_SHARDED = 16


class StepCheck:
    """Detects a loop that calls `run.step` more often than `optimizer.step()`.

    Only optimizer steps in the thread that creates this object count. A `run.step` without an
    optimizer step means gradient accumulation if the model still holds gradients. After a step that
    a `GradScaler` has skipped, they are instead cleared or not finite.

    Args:
        sees_overflows: the optimizer is also called for skipped steps, so the gradients need not be
            inspected.
    """

    def __init__(self, model: nn.Module, *, sees_overflows: bool = False) -> None:
        self._model = model
        is_sharded = any(hasattr(parameter, "to_local") for parameter in model.parameters())
        self._looks = not (is_sharded or sees_overflows)
        self._limit = _IN_A_ROW_IF_SHARDED if is_sharded and not sees_overflows else _IN_A_ROW
        self._thread = get_ident()
        self._accumulates: bool | None = None  # None: no call since the optimizer's last step
        self._num_in_a_row = 0
        self._has_stepped = False
        self._remove_hook = AFTER_STEP.add(self._on_optimizer_step)

    def _on_optimizer_step(self, *_: object) -> None:
        if torch.compiler.is_compiling() or get_ident() == self._thread:
            self._has_stepped = True

    def called(self) -> bool:
        """Count a call of `run.step`; return True, once, if it is called for each micro-batch."""
        if not self._has_stepped:
            if self._accumulates is None:  # one look only, as it waits for the device
                self._accumulates = not self._looks or _holds_gradients(self._model)
            return False
        self._num_in_a_row = self._num_in_a_row + 1 if self._accumulates else 0
        self._accumulates = None
        self._has_stepped = False
        is_wrong = self._num_in_a_row == self._limit
        if is_wrong:
            self.end()
        return is_wrong

    def end(self) -> None:
        """Remove the hook on optimizer steps."""
        self._remove_hook()


def _holds_gradients(model: nn.Module) -> bool:
    """Return whether a model's gradients are all finite, and not all zero."""
    gradients = [parameter.grad for parameter in model.parameters() if parameter.grad is not None]
    parts = [part for gradient in gradients for part in dense_parts(gradient)]
    return all(part.isfinite().all() for part in parts) and any(part.any() for part in parts)
