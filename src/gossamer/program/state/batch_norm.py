"""Renews the running statistics of a program's batch normalisation, for merged weights.

Only the loop knows how to call its model. So the arguments of its forward passes are copied to host
memory in some steps, most of them near the run's end, and these passes are repeated.

`_hook_calls` shows a module's calls, also where PyTorch's hooks would be compiled away, and an
`_ArgumentCopy` lets one be repeated later.
"""

import sys
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from copy import deepcopy
from functools import cache, partial, wraps
from itertools import chain
from types import FrameType
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils import _pytree as pytree

from gossamer.core.private import set_private
from gossamer.core.process.heartbeat import beat
from gossamer.core.tensors.streams import queue_copy
from gossamer.notices import notify
from gossamer.program.ranks.site import Site
from gossamer.program.state.observer import WeightObserver
from gossamer.training.devices import uncompiled
from gossamer.training.model.norm_statistics import NUM_BATCHES, norm_layers, renew_statistics
from gossamer.training.tensor_kinds import unusual_kind

_HOST = torch.device("cpu")
Begin = Callable[[nn.Module, tuple[Any, ...], dict[str, Any]], None]
"""Takes a module, and the arguments of its call."""

_listeners: WeakKeyDictionary[nn.Module, tuple[Begin, Callable[[], None]]] = WeakKeyDictionary()
NOT_RENEWED = (
    "the running statistics of batch normalisation may not fit the final model, as this loop's "
    "forward passes could not be repeated. After the loop, call "
    "`torch.optim.swa_utils.update_bn(loader, model)` and then `run.keep_model()`"
)
_BYTES_MAX = 1 << 30  # of one rank's batches
_PASSES_MAX = 4  # of one module in a step, which may accumulate many batches
_STEPS_APART_MAX = 31  # a prime, so that the recorded steps follow no period of the loop
_PASS_ERRORS = (AssertionError, AttributeError, LookupError, RuntimeError, TypeError, ValueError)


class _NotCopyable(Exception):
    """The arguments are too large, or hold something that cannot be copied."""


class _ArgumentCopy:
    """A call's arguments as they are now. They may be any objects, such as a batch of graphs.

    Args:
        shared: objects that the arguments may refer to, and that are not copied.

    Raises `_NotCopyable`, also if the tensors have more than `bytes_max`.
    """

    def __init__(self, arguments: Any, shared: Iterable[object], bytes_max: int) -> None:
        self.num_bytes = 0
        self._shared = {id(each): each for each in shared}
        # Each tensor's device, and whether a pass may take derivatives by it; in a copy's order.
        self._places: list[tuple[torch.device, bool]] = []

        def to_host(tensor: Tensor) -> Tensor:
            self.num_bytes += _bytes_of(tensor)
            if self.num_bytes > bytes_max or hasattr(tensor, "to_local"):
                raise _NotCopyable
            self._places.append((tensor.device, tensor.requires_grad))
            return _copy(tensor, _HOST)

        try:
            self._arguments = self._copied(arguments, to_host)
        except (AttributeError, RuntimeError, TypeError, ValueError) as error:  # as for a lock
            raise _NotCopyable from error

    def restored(self) -> Any:
        """Return the arguments on their devices, as copies that a call may overwrite."""
        places = iter(self._places)

        def restore(tensor: Tensor) -> Tensor:
            device, requires_grad = next(places)
            return _copy(tensor, device).requires_grad_(requires_grad and torch.is_grad_enabled())

        return self._copied(self._arguments, restore)

    def _copied(self, arguments: Any, copy: Callable[[Tensor], Tensor]) -> Any:
        def of_leaf(leaf: Any) -> Any:
            if id(leaf) in self._shared or isinstance(leaf, nn.Module):
                return leaf
            if isinstance(leaf, Tensor):
                return copy(leaf)
            with _TensorCopies(copy):
                return deepcopy(leaf, memo)

        memo = dict(self._shared)
        return pytree.tree_map(of_leaf, arguments)


class _TensorCopies(TorchFunctionMode):
    """Lets a function copy the tensors that `deepcopy` finds; a `Parameter` has itself cloned."""

    def __init__(self, copy: Callable[[Tensor], Tensor]) -> None:
        self._copy = copy

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func in (Tensor.__deepcopy__, Tensor.clone):
            return self._copy(args[0])
        return func(*args, **(kwargs or {}))


def _bytes_of(tensor: Tensor) -> int:
    """Return a tensor's size; of a sparse one, as if each value had two indices."""
    if tensor.layout is torch.strided:
        return tensor.nbytes
    return tensor._nnz() * (tensor.itemsize + 2 * torch.int64.itemsize)


def _copy(tensor: Tensor, device: torch.device) -> Tensor:
    tensor = tensor.detach()
    if tensor.device == device:
        return tensor.clone()
    is_dense = unusual_kind(tensor) in (None, "expanded")
    return queue_copy(tensor, device) if is_dense else tensor.to(device)


def _hook_calls(module: nn.Module, begin: Begin, end: Callable[[], None], undo: ExitStack) -> None:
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


def _hook_enclosing_forward(modules: Collection[nn.Module]) -> bool:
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


class _Pass(NamedTuple):
    """One call of a module in training.

    Attributes:
        layers: the normalisation layers in it that gathered statistics.
        autocast: the device type and dtype of mixed precision, if that was on.
    """

    module: nn.Module
    layers: list[Any]
    arguments: _ArgumentCopy
    autocast: tuple[str, torch.dtype] | None

    def repeat(self) -> None:
        """Call the module again."""
        given, named = self.arguments.restored()
        with nullcontext() if self.autocast is None else torch.autocast(*self.autocast):
            self.module(*given, **named)


class RecentBatches(WeightObserver):
    """Records some of a rank's forward passes through modules with running statistics.

    Args:
        model: as the program calls it, with its wrappers; None records nothing.

    Attributes:
        is_needed: some layer has gathered statistics in a step.
        misses_layers: the loop calls some layer itself, so that no pass renews it.
    """

    def __init__(self, model: nn.Module | None, site: Site) -> None:
        self._site = site
        self._layers = {} if model is None else dict(_callers_of_layers(model))
        self._all_layers = [] if model is None else norm_layers(model)
        self.is_needed = False
        self.misses_layers = False
        self._batches: deque[tuple[list[_Pass], int]] = deque(maxlen=NUM_BATCHES)  # with bytes
        self._passes: list[_Pass] = []  # of this step
        self._num_bytes = 0  # likewise
        self._hooks: ExitStack | None = None
        self._forwards: dict[nn.Module, object] = {}  # that modules had when they got the hooks
        self._is_enclosing: list[bool] = []  # for each call that is under way
        self._num_steps = 0
        self._due_step = 1  # not the first, in which the model may be compiled

    @property
    def has_layers(self) -> bool:
        """True if the model has running statistics; otherwise no step need be observed."""
        return bool(self._all_layers)

    def after_step(self, run_step: int, steps_left: float) -> None:
        self._num_steps += 1
        if self._hooks:
            self._end_batch()
        if steps_left > NUM_BATCHES and self._num_steps < self._due_step:
            self._remove_hooks()
            return
        self.is_needed |= any(layer.training for layer in self._all_layers)
        # A run may end at any time, and should then have batches of its latest part.
        self._due_step = self._num_steps + min(_STEPS_APART_MAX, 1 + self._num_steps // NUM_BATCHES)
        if not self._hooks:
            self._add_hooks()

    def at_end(self) -> None:
        self._remove_hooks()

    def close(self) -> None:
        """Remove the hooks, and free the batches."""
        self._remove_hooks()
        self._layers, self._forwards = {}, {}
        self._all_layers = []
        self._batches.clear()
        self._passes = []

    @contextmanager
    def renewed(self) -> Iterator[list[Tensor]]:
        """Within the block, let the statistics fit the model's weights; yield those that are new.

        The model must be in `eval` mode, without gradients. All ranks enter the block.
        """
        if not self._layers:
            yield []
            return
        # A pass may be a collective, so all ranks repeat equally many.
        at_ranks = self._site.sum([count < len(self._batches) for count in range(NUM_BATCHES)])
        count = at_ranks.count(self._site.size)
        batches = [passes for passes, _ in list(self._batches)[len(self._batches) - count :]]
        layers = list(dict.fromkeys(own for some in batches for one in some for own in one.layers))
        statistics = [own for layer in layers for own in (layer.running_mean, layer.running_var)]
        with ExitStack() as restore:
            for buffer in (own for layer in layers for own in layer.buffers(recurse=False)):
                restore.callback(buffer.copy_, buffer.clone())
            if layers and not self._repeat(layers, batches):
                restore.close()
                statistics = []
            yield statistics

    def _repeat(self, layers: list[Any], batches: list[list[_Pass]]) -> bool:
        """Repeat the passes; return whether they have worked."""

        def forward(passes: list[_Pass]) -> None:
            for one in passes:
                one.repeat()
                beat()

        called = {one.module for passes in batches for one in passes}
        self._is_enclosing.append(True)  # or they would be recorded again
        try:
            with uncompiled():
                try:
                    renew_statistics(layers, forward, batches)
                except _PASS_ERRORS:  # some models take other arguments in `eval` mode
                    with _as_in_training(called, layers):
                        try:
                            renew_statistics(layers, forward, batches)
                        except _PASS_ERRORS:  # others take derivatives in their pass
                            with _with_gradients(called):
                                renew_statistics(layers, forward, batches)
        except _PASS_ERRORS as error:
            text = f"a training batch cannot be passed through the model again: {error!r}"
            notify("statistics_not_renewed", text, severity="detail")
            return False
        finally:
            self._is_enclosing.pop()
        return True

    def _add_hooks(self) -> None:
        self._hooks = ExitStack()
        self._forwards = {module: vars(module).get("forward") for module in self._layers}
        for module in self._layers:
            _hook_calls(module, self._begin_pass, self._end_pass, self._hooks)

    def _remove_hooks(self) -> None:
        if self._hooks:
            self._hooks.close()
        self._hooks = None

    def _begin_pass(self, module: nn.Module, given: Any, named: Any) -> None:
        # Lightning puts its `training_step` in the place of `forward`, for one call.
        is_own = module in self._layers and vars(module).get("forward") is self._forwards[module]
        is_outermost = is_own and not any(self._is_enclosing)
        self._is_enclosing.append(is_own)
        if not is_outermost or _is_recomputed_or_captured():
            return
        # This call's arguments come from the old weights, so the enclosing one is wanted.
        if not _hook_enclosing_forward(self._layers):
            self._record(module, (given, named))
            self.misses_layers |= module.training and not self._layers[module]

    def _end_pass(self) -> None:
        del self._is_enclosing[-1:]

    def _record(self, module: nn.Module, arguments: Any) -> None:
        layers = [layer for layer in self._layers[module] if layer.training]
        if not layers or sum(one.module is module for one in self._passes) >= _PASSES_MAX:
            return
        shared = chain(module.modules(), module.parameters())
        try:
            copy = _ArgumentCopy(arguments, shared, _BYTES_MAX - self._num_bytes)
        except _NotCopyable:
            return
        self._num_bytes += copy.num_bytes
        kind = layers[0].running_mean.device.type
        is_mixed = torch.amp.is_autocast_available(kind) and torch.is_autocast_enabled(kind)
        autocast = (kind, torch.get_autocast_dtype(kind)) if is_mixed else None
        self._passes.append(_Pass(module, layers, copy, autocast))

    def _end_batch(self) -> None:
        """Keep this step's passes, and drop the oldest ones that no longer fit."""
        if self._passes:
            self._batches.append((self._passes, self._num_bytes))
        while sum(num_bytes for _, num_bytes in self._batches) > _BYTES_MAX:
            self._batches.popleft()
        self._passes, self._num_bytes = [], 0


def _callers_of_layers(module: nn.Module) -> Iterator[tuple[nn.Module, list[Any]]]:
    """Yield each module that has layers with running statistics below it, and these layers.

    Such a layer itself comes with none.
    """
    layers = norm_layers(module)
    if layers and not isinstance(module, torch.jit.ScriptModule):  # which takes no hooks
        yield module, [layer for layer in layers if layer is not module]
        if "_orig_mod" not in module._modules:  # below it, hooks would be compiled
            for child in module.children():
                yield from _callers_of_layers(child)


@contextmanager
def _as_in_training(called: Collection[nn.Module], layers: Collection[nn.Module]) -> Iterator[None]:
    """Within the block, let the modules that have parts train; dropout layers do not.

    Their buffers are restored afterwards, except for those of the normalisation `layers`.
    """
    with ExitStack() as restore:
        for module in {part for outer in called for part in outer.modules()}.difference(layers):
            for buffer in module.buffers(recurse=False):
                restore.callback(buffer.copy_, buffer.clone())
            if module._modules:
                restore.callback(setattr, module, "training", module.training)
                module.training = True
        yield


@contextmanager
def _with_gradients(called: Collection[nn.Module]) -> Iterator[None]:
    """Within the block, let passes build graphs; the parameters' gradients stay as they are."""
    with ExitStack() as restore, torch.enable_grad():
        for weight in {weight for module in called for weight in module.parameters()}:
            restore.callback(setattr, weight, "grad", weight.grad)
            weight.grad = None
        yield


def _is_recomputed_or_captured() -> bool:
    """Return whether a pass is repeated in `backward`, traced, or captured for a CUDA graph."""
    cuda: Any = torch.cuda  # its stubs lack types
    is_captured = cuda.is_initialized() and cuda.is_current_stream_capturing()
    return torch._C._current_graph_task_id() != -1 or torch._C._is_tracing() or is_captured
