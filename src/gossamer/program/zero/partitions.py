"""Locates each parameter's master weights in DeepSpeed's flat tensors, and each rank's part.

DeepSpeed's own accessors, such as `safe_get_full_fp32_param`, would gather whole tensors on every
rank. So the offsets are computed here, from the layout of each of its optimizer wrappers.
"""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch
from torch import Tensor

from gossamer.errors import ConfigError
from gossamer.program.ranks.partitioned import Partitioned
from gossamer.program.ranks.site import ALONE, Site
from gossamer.training.layout import plain_name


class Rank(NamedTuple):
    """A process's place in its group, for a program that has no `Site`."""

    rank: int
    size: int


class Partition(NamedTuple):
    """The location of this rank's part of a parameter within one of DeepSpeed's flat tensors.

    Args:
        ranges: each rank's range of the flattened parameter; a single range if it is replicated.
        flat: the tensor that holds the part. For master weights, the inner optimizer steps it.
        place: the part's range in `flat`, which may be empty.
    """

    shape: torch.Size
    ranges: tuple[slice, ...]
    flat: Tensor
    place: slice

    def view(self, vector: Tensor | None = None) -> Tensor:
        """Return a view of the parameter in `flat`, or in `vector`, a moment with the same layout.

        The view has the parameter's shape, and is a `Partitioned` tensor if it is sharded.
        """
        values = (self.flat if vector is None else vector).data
        if len(self.ranges) > 1:
            return Partitioned(values[self.place], self.shape, self.ranges)
        return values if values.shape == self.shape else values[self.place].view(self.shape)


def partitions_of(engine: Any, site: Site | Rank) -> dict[str, Partition]:
    """Return the location of each parameter's master weights in a DeepSpeed engine, by name.

    Tied parameters appear under their first name. In stage 0 with fp32, each `flat` is the
    parameter itself. Raises `ConfigError` if the engine's ranks are not the site's, or if it trains
    parameters outside its model.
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


def even_partition(weight: Any, flat: Tensor, offset: int, site: Site | Rank) -> Partition:
    """Return this rank's partition of a ZeRO stage 3 parameter, at `offset` in `flat`.

    Stage 3 pads each parameter, so that all ranks get parts of equal size.
    """
    ranges = _ranges(weight.ds_numel, 0, weight.ds_tensor.ds_numel, site)
    return _partition(weight.ds_shape, ranges, flat, offset, site)


def _master_partitions(wrapper: Any, site: Site | Rank) -> Iterator[tuple[Tensor, Partition]]:
    if hasattr(wrapper, "fp32_partitioned_groups_flat"):  # stage 3, by sub-group
        for group, flat in zip(
            wrapper.fp16_groups, wrapper.fp32_partitioned_groups_flat, strict=True
        ):
            offset = 0
            for weight in group:
                yield weight, even_partition(weight, flat, offset, site)
                offset += weight.ds_tensor.ds_numel
    elif hasattr(wrapper, "single_partition_of_fp32_groups"):  # stages 1 and 2
        yield from _partitions_of_groups(
            wrapper.bit16_groups, wrapper.single_partition_of_fp32_groups, site
        )
    elif hasattr(wrapper, "fp32_groups_flat_partition"):  # stage 1, bf16 with fp32 gradients
        yield from _partitions_of_groups(
            wrapper.bf16_groups, wrapper.fp32_groups_flat_partition, site
        )
    elif hasattr(wrapper, "fp32_groups_flat"):  # stage 0, 16 bits, fused
        yield from _partitions_of_groups(wrapper.fp16_groups, wrapper.fp32_groups_flat, ALONE)
    else:  # stage 0, a tensor for each parameter
        stepped = [group["params"] for group in getattr(wrapper, "optimizer", wrapper).param_groups]
        for group, masters in zip(getattr(wrapper, "fp16_groups", stepped), stepped, strict=True):
            for weight, master in zip(group, masters, strict=True):
                whole = slice(0, weight.numel())
                yield weight, Partition(weight.shape, (whole,), master, whole)


def _partitions_of_groups(
    groups: Sequence[Sequence[Tensor]], flats: Sequence[Tensor], site: Site | Rank
) -> Iterator[tuple[Tensor, Partition]]:
    """Yield each parameter with its partition, for groups that DeepSpeed has flattened.

    Each parameter group is one vector, split equally over the ranks; `flats` has this rank's parts.
    """
    for group, flat in zip(groups, flats, strict=True):
        # The weights are views of such a vector, which may reorder and pad them.
        first = min(int(weight.storage_offset()) for weight in group)
        for weight in group:
            start = int(weight.storage_offset()) - first
            ranges = _ranges(weight.numel(), start, len(flat), site)
            offset = max(start - site.rank * len(flat), 0)
            yield weight, _partition(weight.shape, ranges, flat, offset, site)


def _ranges(numel: int, start: int, each: int, site: Site | Rank) -> tuple[slice, ...]:
    """Return each rank's range of a tensor that begins at `start` in an evenly sharded vector.

    The tensor has `numel` elements, and each rank holds `each` elements of the vector.
    """
    cuts = [min(max(rank * each - start, 0), numel) for rank in range(site.size + 1)]
    return tuple(map(slice, cuts, cuts[1:], strict=False))


def _partition(
    shape: Sequence[int], ranges: tuple[slice, ...], flat: Tensor, offset: int, site: Site | Rank
) -> Partition:
    count = ranges[site.rank].stop - ranges[site.rank].start
    return Partition(torch.Size(shape), ranges, flat, slice(offset, offset + count))
