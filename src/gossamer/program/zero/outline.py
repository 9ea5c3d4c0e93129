"""Lets a ZeRO stage 3 model be inspected and saved, although its parameters are empty tensors.

DeepSpeed fills them only during a forward or backward pass. An `Outline` is a shallow copy of the
model whose parameters have their true shapes, and are views of this rank's partitions.
"""

from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from typing import Any

from torch import Tensor, nn

from gossamer.core.private import set_private
from gossamer.program.ranks.process_group import site_of
from gossamer.program.ranks.site import Site, whole_of
from gossamer.program.zero.partitions import even_partition


def is_partitioned(model: nn.Module) -> bool:
    """Return True if DeepSpeed ZeRO stage 3 has partitioned the model's parameters."""
    return any(hasattr(weight, "ds_tensor") for weight in model.parameters())


class Outline:
    """A shallow copy of a ZeRO stage 3 model, whose parameters view this rank's partitions.

    The parameters have their true shapes. They can be inspected, written and saved like those of
    `fully_shard`, but the copy cannot run a forward pass.
    """

    def __init__(self, model: nn.Module, site: Site) -> None:
        self._model, self._site = model, site
        self._modules: dict[nn.Module, nn.Module] = {}
        self._views: dict[Tensor, tuple[int, Tensor]] = {}  # each with its partition's address

    def updated(self) -> nn.Module:
        """Return an up-to-date shallow copy of a ZeRO stage 3 model, to inspect, write or save it.

        The copy is always the same object. Its parameters have their true shapes, whereas the
        model's are empty. A model that ZeRO stage 3 has not partitioned is returned itself.
        """
        return self._copy_of(self._model) if is_partitioned(self._model) else self._model

    def _copy_of(self, module: nn.Module) -> nn.Module:
        if module not in self._modules:
            self._modules[module] = object.__new__(type(module))
        weights = {name: self._view_of(weight) for name, weight in module._parameters.items()}
        parts = {n: m if m is None else self._copy_of(m) for n, m in module._modules.items()}
        copy = self._modules[module]
        vars(copy).update(vars(module))
        set_private(copy, "_parameters", weights)
        set_private(copy, "_modules", parts)
        return copy

    def _view_of(self, weight: Any) -> Any:
        if not hasattr(weight, "ds_tensor"):
            return weight
        address, view = self._views.get(weight, (None, weight))
        if address != weight.ds_tensor.data_ptr():
            view = even_partition(weight, weight.ds_tensor, 0, self._site).view()
            self._views[weight] = weight.ds_tensor.data_ptr(), view
        return view.requires_grad_(weight.requires_grad)


@contextmanager
def partitioned_state(
    model: Any, to_save: Callable[[nn.Module], dict[str, Tensor]]
) -> Iterator[dict[str, Tensor]]:
    """Yield the full tensors of a ZeRO stage 3 model on rank 0, to save them after training alone.

    All ranks must enter this context. The others supply their partitions, get an empty dict, and
    wait until rank 0 leaves it.
    """
    with closing(site_of(next(model.parameters()).ds_process_group)) as site:
        tensors = to_save(Outline(model, site).updated())
        state = {name: whole_of(site, tensor) for name, tensor in tensors.items()}
        site.barrier()
        yield {name: whole.cpu() for name, whole in state.items() if site.is_leader}
        site.barrier()
