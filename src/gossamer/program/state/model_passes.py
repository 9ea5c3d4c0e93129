"""Tells whether a tensor operation belongs to a model's forward or backward pass.

It reads Python's stack. Hooks on the modules would be copied and pickled with the model, and global
ones make `torch.compile` warn.
"""

import inspect
from types import FrameType

import torch
from torch import nn

_MODULE_CALL = nn.Module._call_impl.__code__


class ModelPasses:
    """Recognises the passes that begin after its creation.

    An earlier one may contain the optimizer's step, as Lightning's `training_step` under DDP does.
    """

    def __init__(self) -> None:
        self._num_enclosing = len(_module_calls())
        self._enclosing_backward = torch._C._current_graph_task_id()

    def is_in_pass(self) -> bool:
        """Return whether the caller runs in `backward`, or in a module that has parameters."""
        if torch._C._current_graph_task_id() not in (-1, self._enclosing_backward):
            return True
        calls = _module_calls()
        if len(calls) <= self._num_enclosing:
            self._num_enclosing = len(calls)
            return False
        module = calls[self._num_enclosing].f_locals["self"]
        return next(nn.Module.parameters(module), None) is not None


def _module_calls() -> list[FrameType]:
    """Return the frames of this thread's calls of modules, outermost first."""
    calls = []
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_code is _MODULE_CALL:
            calls.append(frame)
        frame = frame.f_back
    return calls[::-1]
