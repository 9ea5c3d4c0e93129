"""Hooks on the steps of all optimizers, which any thread may add and remove.

PyTorch iterates over its global hooks during a step, and raises an error if another thread changes
them meanwhile. So it gets one hook of each kind for good, which calls the current ones.
"""

import threading
from collections.abc import Callable
from typing import Any

from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

Arguments = tuple[tuple[Any, ...], dict[str, Any]]
Hook = Callable[[Any, Any, Any], Arguments | None]
"""Gets the optimizer and the step's arguments. Before a step, it may return other arguments."""

Remove = Callable[[], None]


class StepHooks:
    """The hooks of one kind."""

    def __init__(self, register: Callable[[Any], object]) -> None:
        self._register: Callable[[Any], object] | None = register
        self._hooks: tuple[Hook, ...] = ()
        self._lock = threading.RLock()  # the garbage collector may remove a hook

    def add(self, hook: Hook) -> Remove:
        """Add a hook, and return the function that removes it."""
        with self._lock:
            self._hooks = (*self._hooks, hook)
            if self._register is not None:
                self._register(self._call)
                self._register = None

        def remove() -> None:
            with self._lock:
                self._hooks = tuple(other for other in self._hooks if other is not hook)

        return remove

    def _call(self, optimizer: Any, args: tuple[Any, ...], named: dict[str, Any]) -> Arguments:
        for hook in self._hooks:
            replaced = hook(optimizer, args, named)
            if replaced is not None:
                args, named = replaced
        return args, named


BEFORE_STEP = StepHooks(register_optimizer_step_pre_hook)
AFTER_STEP = StepHooks(register_optimizer_step_post_hook)
