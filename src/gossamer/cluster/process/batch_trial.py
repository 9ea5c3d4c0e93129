"""Times a model's passes on a larger batch than it trains on, and leaves no trace in it.

The module calls of a real step are recorded, and repeated with their examples copied up to the
larger size. So no data is read. Gradients go to `autograd.grad` and not to the parameters. The
modules get copies of their buffers and attributes, the program's hooks are not called, and the
global random generators are restored. So each pass takes the same branches.

A first pass of the usual size runs under `_WriteGuard`. It ends the trial before the model can
change any older tensor, and finds the memory that a larger pass needs.
"""

import copy
import random
import sys
import threading
import weakref
from collections import OrderedDict, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from statistics import median
from typing import Any, NamedTuple, NoReturn

import numpy as np
import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge
from torch.nn.modules import module as torch_modules
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_leaves

from gossamer.cluster.process.core_use import unhindered_clock
from gossamer.cluster.process.global_generators import preserved_generators
from gossamer.training.batches import each_leaf, each_tensor, mapped
from gossamer.utils.private import get_private
from gossamer.utils.streams import finish_queued, mark_time, seconds_between
from gossamer.utils.tensors import changed_arguments

_MEMORY_MARGIN = 1.5  # for the backward pass's own tensors, and for fragmentation
_COPIED_BYTES_MAX = 16 << 20  # of an attribute that is no buffer; a table may fill the memory
_PLAIN_VALUES = (Tensor, bool, int, float, str, type(None))
_CONTAINERS = (list, dict, set, deque)
_HOOKS = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")
_SIDE_EFFECTS = "the model's passes change its state"
_NO_ROOM = "the program's batch may not fit into the free memory"


class NotTimed(Exception):  # an answer, and no error
    """A trial is not possible; the text says why, and continues "not measured, as"."""


class ModuleCall(NamedTuple):
    """A call of a module; `autocast` has the data type of mixed precision, if that was on."""

    module: nn.Module
    inputs: tuple[tuple[Any, ...], dict[str, Any]]
    autocast: torch.dtype | None


class PassTimes(NamedTuple):
    """The time of a step's forward and backward passes, and its factor for the larger batch."""

    seconds: float
    growth: float


def check_model(model: nn.Module) -> None:
    """Raise `NotTimed` if a model's passes cannot be repeated by one process, at another size."""
    dynamo = sys.modules.get("torch._dynamo.utils")
    has_compiled = dynamo is not None and dynamo.counters["stats"]["unique_graphs"] > 0
    if has_compiled or any(isinstance(part, torch.jit.ScriptModule) for part in model.modules()):
        raise NotTimed("the model would be compiled again for the program's batch")
    parameters = list(model.parameters())
    if any(hasattr(each, "to_local") or hasattr(each, "ds_id") for each in parameters):
        raise NotTimed("a sharded model cannot try the program's batch")
    if any(parameter._backward_hooks for parameter in parameters):
        raise NotTimed("hooks on the gradients would see a trial of the program's batch")


class CallRecorder:
    """Records this thread's outermost training calls of a model's modules, until `close`.

    It keeps those whose tensors all have `examples` in their first dimension. The hooks are global,
    as a module's own would be saved with the model.

    A call whose `forward` is replaced for the moment cannot be repeated, so those within it count.
    That is how Lightning leads `training_step` through DDP.
    """

    def __init__(self, model: nn.Module, examples: int, device: torch.device) -> None:
        self.calls: list[ModuleCall] = []
        self._forwards = {id(module): module.forward for module in model.modules()}
        self._examples = examples
        self._device = device
        self._thread = threading.get_ident()
        self._outermost: nn.Module | None = None
        self._before = torch_modules.register_module_forward_pre_hook(self._enter)
        self._after = torch_modules.register_module_forward_hook(self._leave, with_kwargs=True)

    def close(self) -> None:
        """Remove the hooks."""
        self._before.remove()
        self._after.remove()
        # PyTorch leaves this entry, for which `torch.compile` would warn of global hooks.
        get_private(torch_modules, "_global_forward_hooks_with_kwargs").pop(self._after.id, None)

    def _enter(self, module: nn.Module, _: object) -> None:
        is_own = threading.get_ident() == self._thread and id(module) in self._forwards
        if is_own and self._outermost is None and module.forward == self._forwards[id(module)]:
            self._outermost = module

    def _leave(self, module: nn.Module, positional: Any, *rest: Any) -> None:
        if module is not self._outermost or threading.get_ident() != self._thread:
            return
        self._outermost = None
        named, _ = rest
        is_recomputed = torch._C._current_graph_task_id() != -1  # by activation checkpointing
        if is_recomputed or not torch.is_grad_enabled() or not self._is_batch((positional, named)):
            return
        kind = self._device.type
        has_autocast = torch.amp.is_autocast_available(kind) and torch.is_autocast_enabled(kind)
        autocast = torch.get_autocast_dtype(kind) if has_autocast else None
        self.calls.append(ModuleCall(module, mapped((positional, named), _detached), autocast))

    def _is_batch(self, inputs: object) -> bool:
        if not all(isinstance(leaf, _PLAIN_VALUES) for leaf in each_leaf(inputs)):
            return False
        return {len(tensor) for tensor in each_tensor(inputs) if tensor.ndim} == {self._examples}


def _detached(tensor: Tensor) -> Tensor:
    return tensor.detach().requires_grad_(tensor.requires_grad)


class BatchTrial:
    """Repeats recorded calls with their own number of examples, and with a larger one.

    Args:
        free_bytes: returns the device's free memory; None if that is unknown.
    """

    def __init__(
        self,
        model: nn.Module,
        calls: Sequence[ModuleCall],
        device: torch.device,
        free_bytes: Callable[[], int | None],
    ) -> None:
        self._model = model
        self._calls = calls
        self._device = device
        self._free_bytes = free_bytes
        self._trained = [parameter for parameter in model.parameters() if parameter.requires_grad]

    def times(self, examples: int, more_examples: int, repeats: int) -> PassTimes:
        """Time both sizes `repeats` times. Raises `NotTimed`."""
        try:
            with torch.enable_grad():
                self._check(examples, more_examples / examples)
                pairs = [(self._time(examples), self._time(more_examples)) for _ in range(repeats)]
        except NotTimed:
            raise
        except (torch.OutOfMemoryError, MemoryError) as error:
            raise NotTimed(_NO_ROOM) from error
        except Exception as error:  # of the user's model, and no reason to end its training
            kind = type(error).__name__
            raise NotTimed(f"a trial of the program's batch has raised {kind:.40}") from error
        finally:
            torch.cuda.empty_cache()
        usual_s, larger_s = zip(*pairs, strict=True)
        # The shortest times leave out a first pass's tuning of kernels.
        return PassTimes(median(usual_s), min(larger_s) / min(usual_s))

    def _check(self, examples: int, factor: float) -> None:
        """Raise `NotTimed` if the passes have side effects, or `factor` times them may not fit."""
        state_bytes = sum(tensor.nbytes for tensor in (*self._trained, *self._model.buffers()))
        self._check_room(_MEMORY_MARGIN * state_bytes)
        guard = _WriteGuard()
        forward_bytes = 0
        with (
            preserved_generators(self._device),
            _refusing_gradients(self._trained),
            guard,
            _scratch_state(self._model),
        ):
            copies_bytes = guard.peak_bytes
            for call in self._calls:
                inputs = _with_examples(call, examples)
                # The real call has changed these too. An index that is shifted a second time may
                # be out of range, and a GPU does not recover from that.
                guard.protect([own for own in each_tensor(inputs) if not own.is_floating_point()])
                outputs = self._forward(call, inputs)
                forward_bytes = forward_bytes or guard.peak_bytes - copies_bytes
                self._backward(inputs, outputs)
        activation_bytes = max(forward_bytes, guard.peak_bytes - state_bytes)
        self._check_room(_MEMORY_MARGIN * (state_bytes + factor * activation_bytes))

    def _check_room(self, needed_bytes: float) -> None:
        torch.cuda.empty_cache()  # or its cached blocks would count as used
        free = self._free_bytes()
        if free is None or needed_bytes > free:
            raise NotTimed(_NO_ROOM)

    def _time(self, examples: int) -> float:
        seconds = 0.0
        with preserved_generators(self._device), _scratch_state(self._model):
            for call in self._calls:
                inputs = _with_examples(call, examples)
                finish_queued(self._device)
                began = mark_time(self._device, unhindered_clock)
                self._backward(inputs, self._forward(call, inputs))
                ended = mark_time(self._device, unhindered_clock)
                finish_queued(self._device)
                seconds += seconds_between(began, ended)
        return seconds

    def _forward(self, call: ModuleCall, inputs: Any) -> Any:
        positional, named = inputs
        precision: Any = nullcontext()
        if call.autocast is not None:
            precision = torch.autocast(self._device.type, call.autocast, cache_enabled=False)
        with precision:
            return call.module(*positional, **named)

    def _backward(self, inputs: Any, outputs: Any) -> None:
        results = [tensor for tensor in each_tensor(outputs) if tensor.requires_grad]
        losses = [tensor for tensor in results if not tensor.ndim]
        sums = losses or [tensor.sum() for tensor in results]
        sources = [*self._trained, *(each for each in each_tensor(inputs) if each.requires_grad)]
        if sums:
            torch.autograd.grad(sums, sources, allow_unused=True)


def _with_examples(call: ModuleCall, count: int) -> Any:
    """Return new inputs for a call, in which its examples repeat until there are `count`."""

    def repeated(tensor: Tensor) -> Tensor:
        if not tensor.ndim:
            return tensor.clone()
        return torch.cat([tensor] * -(-count // len(tensor)))[:count]

    return mapped(call.inputs, repeated)


@contextmanager
def _refusing_gradients(parameters: Sequence[Tensor]) -> Iterator[None]:
    """Raise `NotTimed` before a `backward` within the block gives a parameter a gradient.

    Reversible layers and some libraries' checkpointing make such calls. The gradient would reach
    the next step, and the hooks of DDP or DeepSpeed on this rank alone.
    """

    def refuse(_: object) -> NoReturn:
        raise NotTimed("the model calls `backward` itself")

    accumulators = [get_gradient_edge(parameter).node for parameter in parameters]
    with ExitStack() as stack:
        for accumulator in accumulators:
            stack.enter_context(accumulator.register_prehook(refuse))
        yield


@contextmanager
def _scratch_state(model: nn.Module) -> Iterator[None]:
    """Give a model's modules and their records copies of their attributes, for the block."""
    modules = list(model.modules())
    records = [value for module in modules for value in vars(module).values() if _is_record(value)]
    with ExitStack() as stack:
        for parameter in model.parameters():
            stack.callback(_give_back, parameter, parameter.data)
        for owner in {id(owner): owner for owner in (*modules, *records)}.values():
            attributes = vars(owner)
            stack.callback(_restore, attributes, dict(attributes))
            attributes |= {name: _scratch_copy(name, value) for name, value in attributes.items()}
        yield


def _restore(attributes: dict[str, Any], earlier: dict[str, Any]) -> None:
    for name in attributes.keys() - earlier.keys():
        del attributes[name]
    attributes |= earlier


def _is_record(value: object) -> bool:
    """Return whether an object only holds data, as a running mean or a schedule of a weight does.

    Any other, such as a Trainer, may be in use in another thread.
    """
    attributes = None if isinstance(value, Tensor) else getattr(value, "__dict__", None)
    if type(attributes) is not dict or not attributes:
        return False
    data = (*_PLAIN_VALUES, *_CONTAINERS, tuple, np.ndarray, np.generic)
    return all(isinstance(attribute, data) for attribute in attributes.values())


def _give_back(parameter: nn.Parameter, values: Tensor) -> None:
    """Undo an assignment to `data`, which is no operation that `_WriteGuard` sees."""
    if parameter.untyped_storage() is not values.untyped_storage():
        parameter.data = values


def _scratch_copy(name: str, value: Any) -> Any:
    if name == "_buffers":
        return {key: _copied_buffer(buffer) for key, buffer in value.items()}
    if name in _HOOKS:  # PyTorch's own compute weights, as for pruning
        return OrderedDict((key, hook) for key, hook in value.items() if _is_of_torch(hook))
    if isinstance(value, Tensor) and not value.requires_grad:
        return value.clone() if value.numel() * value.itemsize <= _COPIED_BYTES_MAX else value
    if type(value) is np.ndarray and value.nbytes <= _COPIED_BYTES_MAX:
        return value.copy()
    if isinstance(value, _CONTAINERS):
        return _copied_containers(value)
    if isinstance(value, random.Random | np.random.Generator | np.random.RandomState):
        return copy.deepcopy(value)
    return value


def _copied_buffer(buffer: Tensor | None) -> Tensor | None:
    return buffer if buffer is None or buffer.requires_grad else buffer.clone()


def _copied_containers(container: Any) -> Any:
    """Return a copy of a container and of those within it, with the same other values."""
    copied = copy.copy(container)
    if not isinstance(container, set):
        for key, part in container.items() if isinstance(container, dict) else enumerate(container):
            if isinstance(part, _CONTAINERS):
                copied[key] = _copied_containers(part)
    return copied


def _is_of_torch(hook: object) -> bool:
    return str(getattr(hook, "__module__", "")).startswith("torch.nn.utils.")


class _WriteGuard(TorchDispatchMode):  # type: ignore[no-untyped-call]  # torch leaves it untyped
    """Raises `NotTimed` before an operation that would have an effect beyond the block.

    Attributes:
        peak_bytes: the most that the block's own tensors have taken at a time.
    """

    def __init__(self) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self.peak_bytes = 0
        self._live_bytes = 0
        self._own: set[int] = set()  # ids of the storages that the block has made

    @classmethod
    def _should_skip_dynamo(cls) -> bool:
        return False  # nothing is compiled here, and PyTorch would take seconds to import Dynamo

    def __torch_dispatch__(
        self, function: Any, types: Any, positional: Any = (), named: Any = None
    ) -> Any:
        named = named or {}
        given = tree_leaves((positional, named))
        if "c10d" in function.namespace:
            raise NotTimed("the model's passes communicate with other ranks")
        written = _storages_in(tree_leaves(changed_arguments(function, positional, named)))
        has_generator = any(isinstance(leaf, torch.Generator) for leaf in given)
        if has_generator or not written.keys() <= self._own:
            raise NotTimed(_SIDE_EFFECTS)
        is_constant = function is torch.ops.aten.lift_fresh.default  # as from `torch.tensor`
        older = {} if is_constant else _storages_in(given)
        result = function(*positional, **named)
        for key, storage in _storages_in(tree_leaves(result)).items():
            if key not in older and key not in self._own:
                self._add(storage)
        return result

    def protect(self, tensors: Sequence[Tensor]) -> None:
        """Treat tensors that the block has made as older ones."""
        self._own -= _storages_in(tensors).keys()

    def _add(self, storage: torch.UntypedStorage) -> None:
        self._own.add(id(storage))
        self._live_bytes += storage.nbytes()
        self.peak_bytes = max(self.peak_bytes, self._live_bytes)
        weakref.finalize(storage, self._remove, id(storage), storage.nbytes())

    def _remove(self, key: int, num_bytes: int) -> None:
        self._own.discard(key)
        self._live_bytes -= num_bytes


def _storages_in(values: Sequence[object]) -> dict[int, torch.UntypedStorage]:
    tensors = [each for each in values if isinstance(each, Tensor) and each.layout is torch.strided]
    return {id(storage): storage for storage in map(Tensor.untyped_storage, tensors)}
