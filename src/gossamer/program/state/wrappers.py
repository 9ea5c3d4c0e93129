"""Finds a program's own module inside wrappers, such as those of DDP and `torch.compile`."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from torch import nn

from gossamer.core.files.run_files import OUTSIDE_MODEL
from gossamer.errors import ConfigError
from gossamer.program.ranks.site import ALONE, Site
from gossamer.training.layout import WRAPPED


class WithOutside(nn.Module):
    """A wrapper module that holds a user's model and the trained parameters outside that model.

    `unwrapped` returns the model again, and `plain_name` strips the wrapper's prefix from names.
    """

    def __init__(self, model: nn.Module, outside: Sequence[Any]) -> None:
        super().__init__()
        self.add_module(WRAPPED[0], model)
        holder = nn.Module()
        self.add_module(OUTSIDE_MODEL, holder)
        # `register_parameter` would refuse a bare tensor.
        holder._parameters.update({str(index): tensor for index, tensor in enumerate(outside)})


def unwrapped(model: nn.Module, site: Site | None) -> nn.Module:
    """Return the user's module, without the wrappers of `torch.compile`, DDP, Fabric or ZeRO.

    Raises `ConfigError` if more processes train it than the site has.
    """
    while True:
        held = {**model._modules, **vars(model)}  # some models look up other names in their parts
        inner = next((held[n] for n in (*WRAPPED, "_original_module") if n in held), None)
        is_ddp = isinstance(model, nn.parallel.DistributedDataParallel)
        group = held.get("process_group" if is_ddp else "seq_data_parallel_group")
        if group is not None or isinstance(model, nn.DataParallel):
            inner = model.module
        if group is not None and site is not None and group.size() > site.size:
            raise ConfigError(
                f"{group.size()} processes train this model together, and are one worker: "
                f"give `gm.join(..., site=GROUP)` on each, with their process group"
            )
        if not isinstance(inner, nn.Module):
            return model
        model = inner


@contextmanager
def plain_parts(model: nn.Module) -> Iterator[None]:
    """Within the block, unwrap submodules (as from `torch.compile`), so saved names are plain."""
    wrapped = [
        (module._modules, name, part)
        for module in model.modules()
        for name, part in module._modules.items()
        if part is not None and any(inner in part._modules for inner in WRAPPED)
    ]
    for parts, name, part in wrapped:
        parts[name] = unwrapped(part, ALONE)
    try:
        yield
    finally:
        for parts, name, part in wrapped:
            parts[name] = part
