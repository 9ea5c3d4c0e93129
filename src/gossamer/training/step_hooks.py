"""Hooks by which other code follows the steps of training.

Any thread may add and remove hooks on the steps of all optimizers. PyTorch iterates over its global
hooks during a step, and raises an error if another thread changes them meanwhile. So it gets one
hook of each kind for good, which calls the current ones.

A real run times an engine's steps through a `StepWatcher`; see `cluster.process.timing.step_timer`.
"""

import threading
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, NamedTuple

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


def with_wrapped_closure(
    positional: tuple[Any, ...], named: dict[str, Any], wrapper: Callable[..., Any]
) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
    """Return arguments with which a step calls `wrapper(closure)`; None if it has no closure.

    As in a hook, `positional` begins with the optimizer.
    """
    if callable(named.get("closure")):
        return positional, named | {"closure": partial(wrapper, named["closure"])}
    if len(positional) == 2 and callable(positional[1]):
        optimizer, closure = positional
        return (optimizer, partial(wrapper, closure)), named
    return None


class WholeStep(NamedTuple):
    """The seconds of a site's step, and of the same examples in the program's own steps.

    Both are 0 until they are measured, or if `why_unknown` says why they cannot be.
    """

    site_s: float = 0.0
    alone_s: float = 0.0
    why_unknown: str = ""


class StepWatcher:
    """Is told of each step, in the training's thread. This base class measures nothing.

    Attributes:
        result: any thread may read it.
    """

    result = WholeStep()

    def begin_step(self) -> None:
        """Note that the work on a step begins."""

    def optimizing(self) -> AbstractContextManager[None]:
        """Return the context of the optimizer's part of a step."""
        return nullcontext()

    def end_step(self) -> None:
        """Note that a step is done."""

    def close(self) -> None:
        """End the measurement."""
