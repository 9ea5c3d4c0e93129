"""Shows a module's calls to a listener, also where PyTorch's hooks would be compiled away."""

import sys
from collections.abc import Callable, Collection
from contextlib import ExitStack, nullcontext
from functools import cache, partial, wraps
from types import FrameType
from typing import Any
from weakref import WeakKeyDictionary

import torch
from torch import nn

from gossamer.core.private import set_private

Begin = Callable[[nn.Module, tuple[Any, ...], dict[str, Any]], None]
"""Takes a module, and the arguments of its call."""

_listeners: WeakKeyDictionary[nn.Module, tuple[Begin, Callable[[], None]]] = WeakKeyDictionary()


def hook_calls(module: nn.Module, begin: Begin, end: Callable[[], None], undo: ExitStack) -> None:
    """Have `begin` and `end` called around each call of a module, until `undo` is closed.

    A call that is only partly compiled shows twice, one within the other. One from within a
    compiled function does not show.
    """
    before, after = _Hook(begin), _Hook(lambda *_: end())
    undo.enter_context(module.register_forward_pre_hook(before, prepend=True, with_kwargs=True))
    undo.enter_context(module.register_forward_hook(after, always_call=True))
    _listeners[module] = begin, end
    undo.callback(_listeners.pop, module, None)
    if (compiled := module._compiled_call_impl) is not None:  # after `module.compile()`
        set_private(module, "_compiled_call_impl", partial(_shown_call, module, compiled))
        undo.callback(set_private, module, "_compiled_call_impl", compiled)
    if (compiler := sys.modules.get("torch._dynamo.eval_frame")) is not None:
        _hook_wrappers(compiler.OptimizedModule)


def hook_enclosing_forward(modules: Collection[nn.Module]) -> bool:
    """Return whether one of these modules' `forward` is under way; its direct calls show from now.

    A program that calls `module.forward(x)` passes by all hooks.
    """
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        code = frame.f_code
        is_forward = code.co_name == "forward" and code.co_argcount > 0
        caller = frame.f_locals.get(code.co_varnames[0]) if is_forward else None
        if isinstance(caller, nn.Module) and caller in modules:
            kind: Any = type(caller)
            _hook_forward(kind)
            return True
        frame = frame.f_back
    return False


class _Hook:
    """A module's hook that compiled code and copies of the module do without."""

    def __init__(self, call: Callable[..., None]) -> None:
        self._call = call

    def __call__(self, *given: Any) -> None:
        if not torch.compiler.is_compiling():
            self._call(*given)

    def __reduce__(self) -> tuple[Any, ...]:
        return getattr, (nullcontext(), "__exit__")  # which does nothing, and needs no Gossamer


@cache
def _hook_wrappers(kind: Any) -> None:
    """Show the calls of all results of `torch.compile`, as a module does not know its own."""
    call = kind.__call__

    @wraps(call)
    def _hooked(wrapper: Any, /, *given: Any, **named: Any) -> Any:
        return _shown_call(wrapper._orig_mod, partial(call, wrapper), *given, **named)

    kind.__call__ = _hooked


@cache
def _hook_forward(kind: Any) -> None:
    """Wrap the class's method, as an attribute of a module would end up in its copies."""
    forward = kind.forward

    @wraps(forward)
    def _hooked(module: nn.Module, /, *given: Any, **named: Any) -> Any:
        return _shown_call(module, partial(forward, module), *given, **named)

    kind.forward = _hooked


def _shown_call(module: nn.Module, call: Callable[..., Any], /, *given: Any, **named: Any) -> Any:
    listener = None if torch.compiler.is_compiling() else _listeners.get(module)
    if listener is None:
        return call(*given, **named)
    begin, end = listener
    begin(module, given, named)
    try:
        return call(*given, **named)
    finally:
        end()
