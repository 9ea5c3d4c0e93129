"""Lets a program's `project=` treat the model of a DeepSpeed engine as an ordinary one.

The engine's next step would undo a change to the model alone, and in stage 3 the parameters are
empty. So those that the function uses are gathered, and its changes go to the master weights too.
"""

from collections.abc import Collection
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

from gossamer.program.projections.bounds import GivenProjection, ProjectModel
from gossamer.program.ranks.site import local_part
from gossamer.program.zero.parameters import ZeroParameters
from gossamer.program.zero.partitions import Rank, partitions_of
from gossamer.program.zero.support import check_engine
from gossamer.training.layout import plain_name
from gossamer.training.replica import Replica

_ATTRIBUTES_WITHOUT_VALUES = (Tensor.requires_grad, Tensor.dtype, Tensor.device)


class _Use(NamedTuple):
    """A parameter's memory at its first use, and whether it was gathered for that."""

    memory: Tensor
    was_gathered: bool


class _UsedWeights(TorchFunctionMode):
    """Notes and gathers each parameter at its first use; all of them may not fit the device."""

    def __init__(self) -> None:
        self.uses: dict[Any, _Use] = {}

    def __torch_function__(
        self, function: Any, types: Collection[type], args: Any = (), kwargs: Any = None
    ) -> Any:
        if getattr(function, "__self__", None) not in _ATTRIBUTES_WITHOUT_VALUES:
            for leaf in tree_leaves((args, kwargs)):
                if isinstance(leaf, nn.Parameter) and leaf not in self.uses:
                    self._note(leaf)
        return function(*args, **(kwargs or {}))

    def _note(self, weight: Any) -> None:
        is_absent = hasattr(weight, "ds_status") and weight.ds_status.name == "NOT_AVAILABLE"
        if is_absent:
            weight.all_gather()
        self.uses[weight] = _Use(weight.data, was_gathered=is_absent)


class ZeroFunction:
    """A program's `project=` for an engine's model; all ranks must call it."""

    def __init__(self, engine: Any, function: ProjectModel) -> None:
        check_engine(engine)
        group = engine.seq_data_parallel_group
        self._function = function
        self._rank = group.rank()
        partitions = partitions_of(engine, Rank(group.rank(), group.size()))
        weights = {plain_name(name): weight for name, weight in engine.module.named_parameters()}
        self._partitions = {weights[name]: partition for name, partition in partitions.items()}

    @torch.inference_mode(False)  # training will use the gathered weights
    @torch.no_grad()
    def __call__(self, model: nn.Module, *, with_masters: bool = True) -> None:
        used = _UsedWeights()
        with used:
            self._function(model)
        for weight, (memory, was_gathered) in used.uses.items():
            if weight.data_ptr() != memory.data_ptr():  # DeepSpeed goes on writing to its own
                weight.data = memory.copy_(weight)
            if weight in self._partitions:
                self._store(weight, with_master=with_masters)
            if was_gathered:
                weight.partition()

    def _store(self, weight: Any, *, with_master: bool) -> None:
        """Copy this rank's part of a whole parameter to where DeepSpeed keeps it."""
        partition = self._partitions[weight]
        part = weight.data
        if len(partition.ranges) > 1:
            part = part.reshape(-1)[partition.ranges[self._rank]]
        if hasattr(weight, "ds_tensor"):
            weight.ds_tensor.data[: part.numel()].copy_(part.reshape(-1))
        if with_master:
            master = local_part(partition.view())
            part = part.to(master.device)
            is_unchanged = master.to(part.dtype) == part  # these keep their extra digits
            master.copy_(torch.where(is_unchanged, master, part))


class ZeroProjection(GivenProjection):
    """Calls `project=` on an engine's model; an evaluation leaves the master weights alone."""

    _function: ZeroFunction

    def __init__(self, values: ZeroParameters, function: ProjectModel, replica: Replica) -> None:
        super().__init__(values, ZeroFunction(values.engine, function), replica)

    def project(self) -> None:
        self._function(self._model, with_masters=False)
