"""Times a model's passes on a larger batch than it trains on, and leaves no trace in it.

The module calls of a real step are recorded, and repeated with their examples copied up to the
larger size. So no data is read. Gradients go to `autograd.grad` and not to the parameters. The
modules get copies of their buffers and attributes, the program's hooks are not called, and the
global random generators are restored. So each pass takes the same branches.

A first pass of the usual size runs under `WriteGuard`. It ends the trial before the model can
change any older tensor, and finds the memory that a larger pass needs.
"""

import sys
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from statistics import median
from typing import Any, NamedTuple, NoReturn

import torch
from torch import Tensor, nn
from torch.autograd.graph import get_gradient_edge
from torch.nn.modules import module as torch_modules

from gossamer.cluster.process.timing.core_use import unhindered_clock
from gossamer.cluster.process.timing.scratch import (
    PLAIN_VALUES,
    NoTrial,
    WriteGuard,
    preserved_generators,
    scratch_state,
)
from gossamer.core.private import get_private
from gossamer.core.tensors.streams import finish_queued, mark_time, seconds_between
from gossamer.training.batches import each_leaf, each_tensor, mapped

_MEMORY_MARGIN = 1.5  # for the backward pass's own tensors, and for fragmentation
_NO_ROOM = "the program's batch may not fit into the free memory"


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
    """Raise `NoTrial` if a model's passes cannot be repeated by one process, at another size."""
    dynamo = sys.modules.get("torch._dynamo.utils")
    has_compiled = dynamo is not None and dynamo.counters["stats"]["unique_graphs"] > 0
    if has_compiled or any(isinstance(part, torch.jit.ScriptModule) for part in model.modules()):
        raise NoTrial("the model would be compiled again for the program's batch")
    parameters = list(model.parameters())
    if any(hasattr(each, "to_local") or hasattr(each, "ds_id") for each in parameters):
        raise NoTrial("a sharded model cannot try the program's batch")
    if any(parameter._backward_hooks for parameter in parameters):
        raise NoTrial("hooks on the gradients would see a trial of the program's batch")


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
        if not all(isinstance(leaf, PLAIN_VALUES) for leaf in each_leaf(inputs)):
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
        """Time both sizes `repeats` times. Raises `NoTrial`."""
        try:
            with torch.enable_grad():
                self._check(examples, more_examples / examples)
                pairs = [(self._time(examples), self._time(more_examples)) for _ in range(repeats)]
        except NoTrial:
            raise
        except (torch.OutOfMemoryError, MemoryError) as error:
            raise NoTrial(_NO_ROOM) from error
        except Exception as error:  # of the user's model, and no reason to end its training
            kind = type(error).__name__
            raise NoTrial(f"a trial of the program's batch has raised {kind:.40}") from error
        finally:
            torch.cuda.empty_cache()
        usual_s, larger_s = zip(*pairs, strict=True)
        # The shortest times leave out a first pass's tuning of kernels.
        return PassTimes(median(usual_s), min(larger_s) / min(usual_s))

    def _check(self, examples: int, factor: float) -> None:
        """Raise `NoTrial` if the passes have side effects, or `factor` times them may not fit."""
        state_bytes = sum(tensor.nbytes for tensor in (*self._trained, *self._model.buffers()))
        self._check_room(_MEMORY_MARGIN * state_bytes)
        guard = WriteGuard()
        forward_bytes = 0
        with (
            preserved_generators(self._device),
            _refusing_gradients(self._trained),
            guard,
            scratch_state(self._model),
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
            raise NoTrial(_NO_ROOM)

    def _time(self, examples: int) -> float:
        seconds = 0.0
        with preserved_generators(self._device), scratch_state(self._model):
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
    """Raise `NoTrial` before a `backward` within the block gives a parameter a gradient.

    Reversible layers and some libraries' checkpointing make such calls. The gradient would reach
    the next step, and the hooks of DDP or DeepSpeed on this rank alone.
    """

    def refuse(_: object) -> NoReturn:
        raise NoTrial("the model calls `backward` itself")

    accumulators = [get_gradient_edge(parameter).node for parameter in parameters]
    with ExitStack() as stack:
        for accumulator in accumulators:
            stack.enter_context(accumulator.register_prehook(refuse))
        yield
