"""Methods for large models leave all arithmetic on their vectors to `ctx.compute`."""

import inspect
import sys
from collections.abc import Sequence
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from gossamer.methods import METHODS
from gossamer.sim.simulate import simulate
from gossamer.training.settings import Training
from harnesses.toy_tasks import TinyMLP

LONG = 100  # values: more than any counters, and fewer than the model's weights
FRAGMENTS = {"fragments": 2, "due_steps": 1}


class InEventLoop(TorchDispatchMode):
    """Finds the lines at which a running method works on long tensors without its context."""

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.lines: set[str] = set()
        self.num_aside = 0

    def __torch_dispatch__(
        self, func: Any, types: object, args: Sequence[Any] = (), kwargs: Any = None
    ) -> Any:
        result = func(*args, **(kwargs or {}))
        is_long = any(isinstance(t, torch.Tensor) and t.numel() >= LONG for t in (*args, result))
        if is_long and not func.is_view and "empty" not in func.__name__:
            self._note(sys._getframe())
        return result

    def _note(self, frame: FrameType | None) -> None:
        while frame is not None:
            code = frame.f_code
            path = Path(code.co_filename)
            if path.parent.name in ("runtime", "sim"):
                self.num_aside += code.co_name == "compute"
                return
            is_shared = path.parent.name in ("comm", "syncers", "methods", "rivals")
            if is_shared and code.co_flags & inspect.CO_COROUTINE:
                self.lines.add(f"{path.name}:{frame.f_lineno}")
                return
            frame = frame.f_back


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "options"),
    [
        ("diloco", {"codec": "int8"}),
        ("gasloc", {}),
        ("async_diloco", {"codec": "topk:0.1"}),
        ("decoupled_diloco", {**FRAGMENTS, "codec": "topk:0.1", "blend": 0.5}),
        ("decoupled_diloco", {**FRAGMENTS, "syncers": 2, "syncers_divide": "learners"}),
    ],
)
def test_a_method_does_no_long_arithmetic_itself(name: str, options: dict[str, Any]) -> None:
    method = METHODS[name](inner_steps=4, **options)
    with InEventLoop() as found:
        simulate(
            method=method, task=TinyMLP(num_hidden=128), training=Training(workers=2, rounds=2)
        )
    assert found.num_aside and not found.lines
