"""Tells whether a model still has the modules that its saved weights belong to.

A program that folds one layer into another changes weights and modules together. Its new weights in
the saved model's old modules would be a model that it never had.
"""

import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
from torch import Size, nn
from torch.nn.parameter import is_lazy

_ATTRIBUTE = "_gossamer_watch"


class ModuleChange(NamedTuple):
    """A module that was added, removed or replaced, or that has other parameters.

    Attributes:
        keeps_weights: it was quantised, or its adapter was merged. Neither writes a trained weight.
    """

    name: str
    keeps_weights: bool = False


class _Outline:
    """A module's submodules and parameters as they were, without a reference to any module."""

    def __init__(self, module: nn.Module) -> None:
        self._parameters = module._parameters  # this dict also identifies the module
        self._shapes = _shapes_of(module._parameters)
        children = _children_of(module._modules)
        self._children = {key: _Outline(child) for key, child in children.items()}
        parameters = [tensor for tensor in module.parameters() if not is_lazy(tensor)]
        has_base = any(tensor.dim() > 1 and not tensor.requires_grad for tensor in parameters)
        self._has_adapter = has_base and any(tensor.requires_grad for tensor in parameters)

    def changes(self, modules: Any, name: str) -> Iterator[ModuleChange]:
        """Yield the changes in and below this module, whose `_modules` are now `modules`."""
        if self._has_other_parameters():
            yield ModuleChange(name)
        children = _children_of(modules)
        for key in sorted({*self._children, *children}):
            path = f"{name}.{key}".removeprefix(".")
            before = self._children.get(key)
            now = children.get(key)
            if before is None or now is None:
                yield ModuleChange(path)
            elif before._is_of(now):
                yield from before.changes(now._modules, path)
            else:
                yield ModuleChange(path, _is_quantised(now) or before._is_merged_into(now))

    def _is_of(self, module: nn.Module) -> bool:
        return module._parameters is self._parameters

    def _contains(self, module: nn.Module) -> bool:
        return self._is_of(module) or any(c._contains(module) for c in self._children.values())

    def _is_merged_into(self, module: nn.Module) -> bool:
        """Return whether this was an adapter's layer, and `module` is its base or a new layer."""
        is_one_layer = bool(module._parameters) and not module._modules
        return self._has_adapter and (is_one_layer or self._contains(module))

    def _has_other_parameters(self) -> bool:
        shapes = _shapes_of(self._parameters)
        if shapes.keys() != self._shapes.keys():
            return True
        pairs = [(self._shapes[key], shapes[key]) for key in shapes]
        return any(before != now for before, now in pairs if before and now)


class _LastLook:
    """An attribute of a model that outlasts it for a moment, with its submodules.

    A weak reference reports a freed model too late for that. Holding the submodules from outside
    would keep a model in memory if they refer to it, as under `fully_shard`.
    """

    def __init__(self, modules: Any, look: Callable[[Any], None]) -> None:
        self.modules = modules
        self.look: Callable[[Any], None] | None = look

    def __del__(self) -> None:
        if self.look is not None:
            self.look(self.modules)

    def __reduce__(self) -> tuple[Any, ...]:
        return tuple, ()  # copies of the model are not watched, and need no Gossamer


class ModuleWatch:
    """Compares a model's modules with those that it has now, until it is freed.

    Args:
        name: of the model, among several.
        on_freed: called when the model is freed.
    """

    def __init__(self, model: nn.Module, name: str, on_freed: Callable[[], None]) -> None:
        self._name = name
        self._on_freed = on_freed
        self._outline = _Outline(model)
        self._last_changes: list[ModuleChange] = []
        last_look = _LastLook(model._modules, self._note_freed)
        vars(model)[_ATTRIBUTE] = last_look
        self._last_look = weakref.ref(last_look)

    def changes(self) -> list[ModuleChange]:
        """Return how the model's modules differ by now, or did when it was freed."""
        last_look = self._last_look()
        if last_look is None:
            return self._last_changes
        return list(self._outline.changes(last_look.modules, self._name))

    def close(self) -> None:
        """Stop watching."""
        last_look = self._last_look()
        if last_look is not None:
            last_look.look = None

    def _note_freed(self, modules: Any) -> None:
        with _untraced():  # the garbage collector may call this while another model is traced
            self._last_changes = list(self._outline.changes(modules, self._name))
        self._on_freed()


@contextmanager
def _untraced() -> Iterator[None]:
    """Suspend this thread's `torch.jit.trace`, which would record each look at a shape."""
    native: Any = torch._C  # its stubs lack the setter
    state = native._get_tracing_state()
    if state is None:
        yield
        return
    native._set_tracing_state(None)
    try:
        yield
    finally:
        native._set_tracing_state(state)


def _children_of(modules: Any) -> dict[str, nn.Module]:
    """Return a module's submodules by key, without the wrappers of `torch.compile`."""
    present = {key: child for key, child in modules.items() if child is not None}
    return {key: getattr(child, "_orig_mod", child) for key, child in present.items()}


def _shapes_of(parameters: Any) -> dict[str, Size | None]:
    """Return the shapes of a module's parameters by key; None of a freed or quantised one."""
    shapes: dict[str, Size | None] = {}
    for key, tensor in parameters.items():
        if tensor is not None and not is_lazy(tensor):
            has_values = tensor.is_floating_point() and tensor.numel() > 0
            shapes[key] = tensor.shape if has_values else None
    return shapes


def _is_quantised(module: nn.Module) -> bool:
    if type(module).__module__.startswith("torch.ao.nn.quantized"):  # which hide their weights
        return True
    tensors = [*module.parameters(recurse=False), *module.buffers(recurse=False)]
    matrices = [tensor for tensor in tensors if tensor.dim() > 1]
    return any(not matrix.is_floating_point() or matrix.element_size() == 1 for matrix in matrices)
