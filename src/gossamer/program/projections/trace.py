"""Records the tensor operations by which a program changes its weights, so that they can be rerun.

A clamp, a renormalisation or a pruning mask is a few lines in the user's loop, which Gossamer
cannot call. A dispatch mode therefore records their ATen operations. Tensors are tracked by their
storage, so views and `.data` need no cases of their own. Only the operations that lead to a
weight's new values are kept: a rerun updates no EMA, and logs nothing.

No tensor of the program is kept alive. *Operands*, the tensors from before the recording, are
referenced weakly. Temporary ones, such as `mask.float()`, are computed from those again in each
rerun.

A model's forward and backward passes are not recorded. They are recognised by Python's stack: hooks
on the modules would be copied and pickled with the model, and global ones make `torch.compile`
warn.

Inside an optimizer's own `step`, a projection stands among the update's operations, which must not
be rerun. Those read tensors that do not derive from the weights, such as gradients. So
`StepRecorder` keeps only what follows a weight's last update.
"""

import inspect
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from types import FrameType
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.utils import _python_dispatch as dispatch
from torch.utils._pytree import tree_leaves, tree_map_only
from torch.utils.weak import TensorWeakRef

from gossamer.core.tensors.host_memory import return_unused_memory
from gossamer.core.tensors.values import changed_arguments
from gossamer.program.state.parameters import sampled

_MODULE_CALL = nn.Module._call_impl.__code__
_OPERATIONS_MAX = 20_000  # beyond these, the loop is evaluating or training another model
_UNRETURNED_BYTES_MAX = 32 * 2**20  # of new tensors, before freed memory goes back to the system
_NUMBER_BYTES = 8  # a tensor of this size is held like a Python number
_LITERAL_BYTES = 1024  # and one of this size that is made of a Python list
_PLAIN_TYPES: tuple[type, ...] = (Tensor, nn.Parameter)
_COPIES = ("aten::copy_", "aten::_foreach_copy_")
_WAIT = "_c10d_functional::wait_tensor"  # completes a collective's result in place
_SCALING = {"add", "sub", "mul", "div", "copy", "to_copy", "clone"}
# Decays, updates by hand and masks need no others, and a merge commutes with these.
_LINEAR = _SCALING | {"lerp", "addcmul", "addcdiv", "masked_fill", "index_put", "where", "fill"}
_SHRINKING = {"sign", "sgn", "softshrink"}  # of an L1 penalty


class _ModelPasses:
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


@dataclass(frozen=True)
class _View:
    """A recorded tensor: the number of its storage, and its place in that storage."""

    storage: int
    dtype: torch.dtype
    shape: tuple[int, ...]
    stride: tuple[int, ...]
    offset: int

    @classmethod
    def at(cls, tensor: Tensor, storage: int) -> _View:
        """Return a tensor's place, in a storage with this number."""
        offset = int(tensor.storage_offset())
        return cls(storage, tensor.dtype, tuple(tensor.shape), tensor.stride(), offset)

    def of(self, base: Tensor) -> Tensor:
        """Return the tensor at this place in the storage of `base`."""
        return self.within(base.untyped_storage(), base.device)

    def within(self, storage: torch.UntypedStorage, device: torch.device) -> Tensor:
        """Return the tensor at this place in `storage`."""
        view = torch.empty(0, dtype=self.dtype, device=device)
        return view.set_(storage, self.offset, self.shape, self.stride)


class _WeakOperand:
    """A weak reference to an operand; to its storage if it has one, as a view may be temporary."""

    def __init__(self, tensor: Tensor) -> None:
        self._device = tensor.device
        self._view = _View.at(tensor, 0) if is_plain(tensor) else None
        self._reference: Callable[[], Any]
        if self._view is None:
            self._reference = TensorWeakRef(tensor)
        else:
            self._reference = weakref.ref(tensor.untyped_storage())

    def tensor(self) -> Tensor:
        """Return the operand. Raises `RuntimeError` if the program has freed it."""
        found = self._reference()
        if found is None:
            raise RuntimeError("an operand that the program has freed")
        operand: Tensor = found if self._view is None else self._view.within(found, self._device)
        return operand


class _Operation(NamedTuple):
    """A recorded call."""

    function: Any
    arguments: Any  # positional and named ones, with a `_View` for each tracked tensor
    reads: frozenset[int]
    writes: frozenset[int]  # the storages that it changes or creates
    outputs: Mapping[int, _View]  # new tensors, by their position among the results
    judges_weights: bool  # its effect may depend on how large the weights are


class _Weight(NamedTuple):
    """A weight's place, and the size of its storage, when the recording began."""

    view: _View
    storage_bytes: int


@dataclass
class Projection:
    """Recorded operations that compute new values for some weights from the present ones.

    Attributes:
        inputs, results: the weights that it reads, and those that it changes, by parameter index.
        is_checked: it has left a site's own weights as they were.
        is_of_masters: it was recorded on the master weights.
    """

    operations: list[_Operation] = field(default_factory=list)
    inputs: dict[int, _Weight] = field(default_factory=dict)
    results: dict[int, _View] = field(default_factory=dict)
    is_checked: bool = False
    is_of_masters: bool = False

    @property
    def is_random(self) -> bool:
        """Return whether it draws random numbers, as noise or a new initialisation does."""
        seeded = torch.Tag.nondeterministic_seeded
        return any(seeded in operation.function.tags for operation in self.operations)

    @property
    def names(self) -> set[str]:
        """The names of its operations; see `_name_of`."""
        return {_name_of(operation.function) for operation in self.operations}

    @property
    def may_bound(self) -> bool:
        """False if it only decays, shrinks, updates or masks the weights."""
        judges = any(operation.judges_weights for operation in self.operations)
        return judges and self.names.isdisjoint(_SHRINKING)

    @property
    def has_collectives(self) -> bool:
        """True if a rerun may need the other ranks."""
        return any(operation.function.namespace != "aten" for operation in self.operations)

    @torch.no_grad()
    def __call__(self, weights: Mapping[int, Tensor]) -> dict[int, Tensor]:
        """Return new values for this rank's shards of the weights, which stay as they are.

        Raises `RuntimeError` if the operations do not fit these weights, or lack an operand.
        """
        bases: dict[int, Tensor] = {}
        for slot, (view, storage_bytes) in self.inputs.items():
            shard = shard_of(weights[slot])
            if view.storage not in bases:
                bases[view.storage] = shard.new_zeros(storage_bytes, dtype=torch.uint8)
            view.of(bases[view.storage]).copy_(shard)
        whole: dict[_View, Tensor] = {}  # the outputs, whose shapes may depend on the values
        resized: set[int] = set()

        def tensor_at(view: _View) -> Tensor:
            if view.storage not in resized:
                return view.of(bases[view.storage])
            if view not in whole:
                raise RuntimeError("a view of a tensor whose shape depends on the weights")
            return whole[view]

        for operation in self.operations:
            arguments = tree_map_only(_WeakOperand, _WeakOperand.tensor, operation.arguments)
            positional, named = tree_map_only(_View, tensor_at, arguments)
            outputs = tree_leaves(operation.function(*positional, **named))
            for position, view in operation.outputs.items():
                bases[view.storage] = outputs[position]
                whole[view] = outputs[position]
                if outputs[position].shape != view.shape:
                    resized.add(view.storage)
        return {slot: tensor_at(view) for slot, view in self.results.items()}


class Trace(NamedTuple):
    """The result of a recording.

    Attributes:
        hidden: the weights that were changed outside PyTorch, as with NumPy.
        may_bound: the weights whose change may enforce a bound.
    """

    projections: list[Projection]
    hidden: Collection[int] = ()
    may_bound: Collection[int] = ()


class Recorder(dispatch.TorchDispatchMode):
    """Records this thread's operations on `weights`, from `start` until `stop`."""

    supports_higher_order_operators = True

    def __init__(self, weights: Mapping[int, Tensor]) -> None:
        super().__init__()  # type: ignore[no-untyped-call]  # torch leaves it untyped
        self._parameters = weights
        self._passes = _ModelPasses()
        self._is_recording = True
        self._numbers: dict[StorageWeakRef, int] = {}  # of the weights' storages and of new ones
        self._derived: set[int] = set()  # the storages whose values depend on the weights
        self._weights: dict[int, _Weight] = {}
        self._slots_in: dict[int, list[int]] = {}  # by storage
        self._samples: dict[int, Tensor] = {}  # of weights that NumPy may write to, by slot
        self._imported: set[StorageWeakRef] = set()  # tensors made of arrays or lists
        self._operations: list[_Operation] = []
        self._restored: set[int] = set()  # storages overwritten by a copy that the program keeps
        self._hidden: set[int] = set()  # storages overwritten by an imported tensor
        self._has_read_value = False  # Python has a number that derives from the weights
        self._unreturned_bytes = 0

    @classmethod
    def ignore_compile_internals(cls) -> bool:
        """Let `torch.compile` work as usual; under other modes it skips a function for good."""
        return True

    def start(self) -> None:
        """Begin to record, below the program's own modes, which may end before this one."""
        with _without_modes() as modes:
            modes.insert(0, self)

    def stop(self) -> Trace:
        """End the recording, and return the changes that it has seen."""
        self._is_recording = False
        with _without_modes() as modes:
            modes[:] = [mode for mode in modes if mode is not self]
        written = {storage for operation in self._operations for storage in operation.writes}
        results = {}
        hidden = []
        for slot, weight in self._weights.items():
            shard = shard_of(self._parameters[slot])
            storage = weight.view.storage
            if _key(shard) in self._imported or storage in self._hidden:
                hidden.append(slot)
                continue
            view = self._view_of(shard)
            if view is None or view.storage not in self._derived or storage in self._restored:
                continue
            if view.storage in written:
                results[slot] = view
            elif self._has_moved(slot):
                hidden.append(slot)
        projections = self._projections(results)
        may_bound = [slot for own in projections if own.may_bound for slot in own.results]
        return Trace(projections, hidden, [*may_bound, *filter(self._has_moved, hidden)])

    def _has_moved(self, slot: int) -> bool:
        """Return whether a weight differs from its sample, if it has one."""
        before = self._samples.get(slot)
        shard = shard_of(self._parameters[slot])
        return before is not None and not _are_equal(before, sampled(shard).to(before))

    def __torch_dispatch__(
        self, function: Any, types: Collection[type], args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        if not self._is_recording or not hasattr(function, "_schema") or self._passes.is_in_pass():
            return function(*args, **kwargs)
        if any(hasattr(kind, "__tensor_flatten__") for kind in types):
            return NotImplemented  # a `DTensor` then calls the operations on its shards
        if not self._numbers:  # only now, as most loops do nothing while they are recorded
            self._track_weights()
        if function is torch.ops.aten.lift_fresh.default:
            self._note_import(args[0])
        arguments = tree_map_only(Tensor, self._recorded, (args, kwargs))
        reads = _storages_in(arguments)
        if reads and function is torch.ops.aten.detach.default:
            self._sample(reads, on_host=True)
        elif reads and function is torch.ops.aten._to_copy.default:
            self._sample(reads, on_host=False)
        elif function is torch.ops.aten._local_scalar_dense.default:
            self._has_read_value |= bool(reads & self._derived)
        result = function(*args, **kwargs)
        if function is torch.ops.aten._to_copy.default and self._is_imported(args[0]):
            self._note_import(result)
        elif reads or self._may_remake(function):
            self._add(function, arguments, reads, result)
            self._return_freed_memory(result)
        return result

    def _return_freed_memory(self, result: Any) -> None:
        """Keep a validation's freed batches from adding up in the process's memory.

        The small records lie between them on the heap, so glibc cannot reuse their room.
        """
        on_host = (leaf for leaf in tree_leaves(result) if is_plain(leaf) and leaf.is_cpu)
        self._unreturned_bytes += sum(tensor.nbytes for tensor in on_host)
        if self._unreturned_bytes > _UNRETURNED_BYTES_MAX:
            self._unreturned_bytes = 0
            return_unused_memory()

    def _may_remake(self, function: Any) -> bool:
        """Return whether to record a call on operands alone, as its result may go into a weight."""
        is_random = torch.Tag.nondeterministic_seeded in function.tags
        has_room = len(self._operations) < _OPERATIONS_MAX // 2  # a validation loads many batches
        return has_room and function.namespace == "aten" and not is_random

    def _track_weights(self) -> None:
        for slot, parameter in self._parameters.items():
            shard = shard_of(parameter)
            if is_plain(shard):
                view = self._track(shard)
                self._weights[slot] = _Weight(view, shard.untyped_storage().nbytes())
                self._slots_in.setdefault(view.storage, []).append(slot)
                self._derived.add(view.storage)

    def _track(self, tensor: Tensor) -> _View:
        storage = self._numbers.setdefault(_key(tensor), len(self._numbers))
        return _View.at(tensor, storage)

    def _view_of(self, tensor: Tensor) -> _View | None:
        """Return the place of a weight or of a recorded result; None for an operand."""
        is_tracked = is_plain(tensor) and _key(tensor) in self._numbers
        return self._track(tensor) if is_tracked else None

    def _recorded(self, tensor: Tensor) -> _View | Tensor:
        return self._view_of(tensor) or tensor

    def _sample(self, storages: Collection[int], *, on_host: bool) -> None:
        """Sample weights on their way to NumPy, which detaches them, or copies them to the host."""
        for slot in [slot for storage in storages for slot in self._slots_in.get(storage, ())]:
            shard = shard_of(self._parameters[slot])
            if shard.is_cpu == on_host and slot not in self._samples:
                self._samples[slot] = sampled(shard).clone()

    def _is_imported(self, tensor: Any) -> bool:
        return is_plain(tensor) and _key(tensor) in self._imported

    def _note_import(self, tensor: Tensor) -> None:
        if is_plain(tensor):
            self._imported.add(_key(tensor))

    def _add(self, function: Any, arguments: Any, reads: frozenset[int], result: Any) -> None:
        if torch.Tag.inplace_view in function.tags:  # each use records the tensor's place anew
            return
        if function._schema.name in _COPIES:
            self._note_overwrites(*arguments[0][:2])
        outputs = {
            position: self._track(output)
            for position, output in enumerate(tree_leaves(result))
            if is_plain(output) and _key(output) not in self._numbers
            if not _is_among(output, arguments)
        }
        writes = _storages_changed_by(function, arguments) | _storages_in(list(outputs.values()))
        judges = False
        if reads & self._derived:
            self._derived |= writes
            judges = self._has_read_value or _name_of(function) not in _LINEAR
        if writes:
            arguments = tree_map_only(Tensor, self._reference_to, arguments)
            self._operations.append(_Operation(function, arguments, reads, writes, outputs, judges))
        self._is_recording = len(self._operations) < _OPERATIONS_MAX

    def _reference_to(self, operand: Tensor) -> Tensor | _WeakOperand:
        held_bytes_max = _LITERAL_BYTES if self._is_imported(operand) else _NUMBER_BYTES
        if is_plain(operand) and operand.untyped_storage().nbytes() <= held_bytes_max:
            return _without_graph(operand)
        return _WeakOperand(operand)

    def _note_overwrites(self, targets: Any, sources: Any) -> None:
        """Note whole weights that are replaced by values which do not derive from the weights.

        Rerunning that, as for master weights or Lookahead's, would undo a merge.
        """
        for target, source in zip(tree_leaves(targets), tree_leaves(sources), strict=True):
            is_derived = isinstance(source, _View) and source.storage in self._derived
            if is_derived or not isinstance(target, _View):
                continue
            slots = self._slots_in.get(target.storage, ())
            if any(self._weights[slot].view.shape == target.shape for slot in slots):
                if self._is_imported(source):
                    self._hidden.add(target.storage)
                else:
                    self._restored.add(target.storage)

    def _projections(self, results: Mapping[int, _View]) -> list[Projection]:
        """Return the operations that lead to `results`, in groups that share no storage.

        One group is rerun at a time, so that only its weights need a copy.
        """
        needed = {view.storage for view in results.values()}
        operations = []
        for operation in reversed(self._operations):
            if operation.writes & needed:
                needed |= operation.reads
                operations.append(operation)
        groups = {storage: {storage} for storage in needed}
        for operation in operations:
            parts = [groups.get(own, {own}) for own in operation.reads | operation.writes]
            largest = max(parts, key=len)
            for storage in [own for part in parts if part is not largest for own in part]:
                largest.add(storage)
                groups[storage] = largest
        projections: dict[int, Projection] = {}

        def projection_of(storage: int) -> Projection:
            return projections.setdefault(id(groups[storage]), Projection())

        for slot, view in results.items():
            projection_of(view.storage).results[slot] = view
        for operation in reversed(operations):
            projection_of(min(operation.writes & needed)).operations.append(operation)
        for slot, weight in self._weights.items():
            if weight.view.storage in needed:
                projection_of(weight.view.storage).inputs[slot] = weight
        return list(projections.values())


def _name_of(function: Any) -> str:
    """Return an operation's name, such as "mul" for `mul_` and `_foreach_mul_`."""
    name: str = function.overloadpacket.__name__
    return name.removeprefix("_foreach").strip("_")


def shard_of(parameter: Tensor) -> Tensor:
    """Return a `DTensor`'s local shard, or the tensor itself, without an operation to record."""
    shard: Tensor = getattr(parameter, "_local_tensor", parameter)
    return shard


@contextmanager
def _without_modes() -> Iterator[list[Any]]:
    """Yield this thread's dispatch modes, outermost first; the edited list is then in force."""
    modes = dispatch._get_current_dispatch_mode_stack()
    for _ in modes:
        dispatch._pop_mode()
    yield modes
    for mode in modes:
        dispatch._push_mode(mode)


def is_plain(tensor: Any) -> bool:
    """Return whether a tensor is dense, has values, and is of no subclass but `Parameter`."""
    is_ordinary = type(tensor) in _PLAIN_TYPES and tensor.layout is torch.strided
    return is_ordinary and not (tensor.is_nested or tensor.is_quantized or tensor.is_meta)


def _without_graph(tensor: Tensor) -> Tensor:
    return tensor if tensor.grad_fn is None else tensor.detach()


def _key(tensor: Tensor) -> StorageWeakRef:
    return StorageWeakRef(tensor.untyped_storage())  # type: ignore[no-untyped-call]  # torch's


def _storages_in(arguments: Any) -> frozenset[int]:
    return frozenset(leaf.storage for leaf in tree_leaves(arguments) if isinstance(leaf, _View))


def _storages_changed_by(function: Any, arguments: Any) -> frozenset[int]:
    """Return the tracked storages that a recorded call changes in place."""
    return _storages_in(_mutated(function, *arguments))


def _is_among(output: Tensor, arguments: Any) -> bool:
    """Return whether an output is one of the program's other tensors, such as an updated EMA."""
    return any(is_plain(leaf) and _key(leaf) == _key(output) for leaf in tree_leaves(arguments))


def _mutated(function: Any, positional: Any, named: Mapping[str, Any]) -> list[Any]:
    """Return the arguments that an operation changes in place."""
    if function._schema.name == _WAIT:
        return list(positional)
    return changed_arguments(function, positional, named)


def _are_equal(one: Tensor, other: Tensor) -> bool:
    return torch.allclose(one, other, rtol=0, atol=0, equal_nan=True)


def has_own_step(optimizer: object) -> bool:
    """Return whether an optimizer's `step` is not one of PyTorch's, which enforce no bounds."""
    step = getattr(type(optimizer), "step", None)
    return not str(getattr(step, "__module__", "")).startswith("torch.")


class StepRecorder(Recorder):  # type: ignore[no-untyped-call]  # torch leaves it untyped
    """A `Recorder` for the inside of `optimizer.step()`."""

    def __init__(self, weights: Mapping[int, Tensor]) -> None:
        super().__init__(weights)
        self._of_update: set[int] = set()  # storages that an update has changed, but no weights'

    def stop(self) -> Trace:
        found = super().stop().projections
        return Trace([projection for projection in found if not _is_decay(projection)])

    def _sample(self, storages: Collection[int], *, on_host: bool) -> None:
        """Sample nothing, as a fused kernel changes weights unseen, and is no bound."""

    def _may_remake(self, function: Any) -> bool:
        return False

    def _add(self, function: Any, arguments: Any, reads: frozenset[int], result: Any) -> None:
        others = [leaf for leaf in tree_leaves(arguments) if isinstance(leaf, Tensor)]
        # A number becomes an imported tensor, as in `weight[mask] = 0`.
        if all(map(self._is_imported, others)) and reads.isdisjoint(self._of_update):
            super()._add(function, arguments, reads, result)
        elif updated := _storages_changed_by(function, arguments):
            self._operations = [own for own in self._operations if updated.isdisjoint(own.writes)]
            self._of_update |= updated - self._slots_in.keys()


def _is_decay(projection: Projection) -> bool:
    """Return whether recorded operations only scale the weights."""
    return projection.names <= _SCALING
