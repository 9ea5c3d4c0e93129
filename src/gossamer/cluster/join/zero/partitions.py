"""Where DeepSpeed keeps each parameter's master weights, and each rank's part of them.

Its own `safe_get_full_fp32_param` and the like gather whole tensors on every rank.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossamer.cluster.join.ranks.partitioned import Partitioned
from gossamer.cluster.join.ranks.site import ALONE, Site
from gossamer.errors import ConfigError
from gossamer.training.layout import plain_name


class Partition(NamedTuple):
    """This rank's part of a parameter.

    Args:
        ranges: each rank's elements of the flattened parameter; one range if all have all.
        flat: the tensor that holds the part. The basic optimizer steps those of master weights.
        place: the part's elements in `flat`; perhaps none.
    """

    shape: torch.Size
    ranges: tuple[slice, ...]
    flat: Tensor
    place: slice

    def view(self, vector: Tensor | None = None) -> Tensor:
        """Return the parameter's values in `flat`, or in a moment of it, as a site's tensor."""
        values = (self.flat if vector is None else vector).data
        if len(self.ranges) > 1:
            return Partitioned(values[self.place], self.shape, self.ranges)
        return values if values.shape == self.shape else values[self.place].view(self.shape)


def partitions_of(engine: Any, site: Site) -> dict[str, Partition]:
    """Return the partitions of the master weights, by the parameters' first plain names.

    In stage 0 with fp32, each `flat` is the parameter itself. Raises `ConfigError`.
    """
    if (num_ranks := engine.seq_data_parallel_group.size()) != site.size:
        raise ConfigError(
            f"site: it has {site.size} processes, and DeepSpeed trains this model on {num_ranks}; "
            f"give `gm.join(..., site=GROUP)` on each of those, with their process group"
        )
    found = dict(_master_partitions(engine.optimizer, site))
    if outside := found.keys() - set(engine.module.parameters()):
        raise ConfigError(
            f"DeepSpeed's optimizer trains {len(outside)} parameters that are not in its model; "
            f"make them attributes of the model before `deepspeed.initialize`"
        )
    named = engine.module.named_parameters()
    return {plain_name(name): found[weight] for name, weight in named if weight in found}


def even_partition(weight: Any, flat: Tensor, offset: int, site: Site) -> Partition:
    """Return the partition of a parameter of stage 3, which pads each to equal parts."""
    ranges = _ranges(weight.ds_numel, 0, weight.ds_tensor.ds_numel, site)
    return _partition(weight.ds_shape, ranges, flat, offset, site)


def _master_partitions(wrapper: Any, site: Site) -> Iterator[tuple[Tensor, Partition]]:
    if hasattr(wrapper, "fp32_partitioned_groups_flat"):  # stage 3, by sub-group
        for group, flat in zip(
            wrapper.fp16_groups, wrapper.fp32_partitioned_groups_flat, strict=True
        ):
            offset = 0
            for weight in group:
                yield weight, even_partition(weight, flat, offset, site)
                offset += weight.ds_tensor.ds_numel
    elif hasattr(wrapper, "single_partition_of_fp32_groups"):  # stages 1 and 2
        yield from _of_groups(wrapper.bit16_groups, wrapper.single_partition_of_fp32_groups, site)
    elif hasattr(wrapper, "fp32_groups_flat_partition"):  # stage 1, bf16 with fp32 gradients
        yield from _of_groups(wrapper.bf16_groups, wrapper.fp32_groups_flat_partition, site)
    elif hasattr(wrapper, "fp32_groups_flat"):  # stage 0, 16 bits, fused
        yield from _of_groups(wrapper.fp16_groups, wrapper.fp32_groups_flat, ALONE)
    else:  # stage 0, a tensor for each parameter
        stepped = [group["params"] for group in getattr(wrapper, "optimizer", wrapper).param_groups]
        for group, masters in zip(getattr(wrapper, "fp16_groups", stepped), stepped, strict=True):
            for weight, master in zip(group, masters, strict=True):
                whole = slice(0, weight.numel())
                yield weight, Partition(weight.shape, (whole,), master, whole)


def _of_groups(
    groups: Sequence[Sequence[Tensor]], flats: Sequence[Tensor], site: Site
) -> Iterator[tuple[Tensor, Partition]]:
    """Yield the partitions of groups that are joined to one vector each, and cut in equal parts."""
    for group, flat in zip(groups, flats, strict=True):
        # The weights are views of such a vector, which may reorder and pad them.
        first = min(int(weight.storage_offset()) for weight in group)
        for weight in group:
            start = int(weight.storage_offset()) - first
            ranges = _ranges(weight.numel(), start, len(flat), site)
            offset = max(start - site.rank * len(flat), 0)
            yield weight, _partition(weight.shape, ranges, flat, offset, site)


def _ranges(numel: int, start: int, each: int, site: Site) -> tuple[slice, ...]:
    """Return the ranks' elements of a tensor at `start` of a vector of which all hold `each`."""
    cuts = [min(max(rank * each - start, 0), numel) for rank in range(site.size + 1)]
    return tuple(map(slice, cuts, cuts[1:]))


def _partition(
    shape: Sequence[int], ranges: tuple[slice, ...], flat: Tensor, offset: int, site: Site
) -> Partition:
    count = ranges[site.rank].stop - ranges[site.rank].start
    return Partition(torch.Size(shape), ranges, flat, slice(offset, offset + count))
