"""The ranks of a program that trains without a coordinator."""

import json
import os
from collections.abc import Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from gossamer.errors import ConfigError
from gossamer.program.loaders.batch_division import BatchDivision
from gossamer.program.ranks.tensor_parallel import data_rank
from gossamer.runtime.membership.protocol import (
    SiteData,
)


class AloneSite:
    """The `Sites` of a run with one site, and its collectives."""

    is_alone = True
    worker = 0
    has_data_weights = False

    def __init__(self, group: dist.ProcessGroup | None, seed: int) -> None:
        self._group = group
        self.seed = seed
        self.model: nn.Module | None = None  # as the program has given it
        self.division = BatchDivision()

    @property
    def size(self) -> int:
        """The number of ranks; looked up on each use, as a Trainer makes its process group late."""
        if dist.is_available() and dist.is_initialized():
            return dist.get_world_size(self._group)
        size = os.environ.get("WORLD_SIZE", "1")
        if "RANK" in os.environ and size != "1":
            raise ConfigError(
                f"torchrun has started {size} processes, which have no process group; call "
                f"`dist.init_process_group` before `gm.join`"
            )
        return 1

    @property
    def rank(self) -> int:
        return dist.get_rank(self._group) if self.size > 1 else 0

    def data_rank(self) -> tuple[int, int]:
        return data_rank(self.model, self.rank, self.size)

    def planned_sites(self) -> int:
        return 1

    def site_data(self, data: SiteData, *, is_final: bool = True) -> tuple[SiteData, ...]:
        return (data,)

    def of_all_ranks(self, value: Any) -> list[Any]:
        # `all_gather_object` would unpickle, so each rank fills its own range of a sum.
        text = list(json.dumps(value).encode() + b"\n")
        own_sizes = [len(text) if rank == self.rank else 0 for rank in range(self.size)]
        sizes = self.all_reduce(own_sizes)
        before = int(sum(sizes[: self.rank]))
        after = int(sum(sizes[self.rank + 1 :]))
        joined = bytes(map(int, self.all_reduce([0] * before + text + [0] * after)))
        return [json.loads(line) for line in joined.splitlines()]

    def all_reduce(self, values: Sequence[float]) -> Sequence[float]:
        """Return `values` summed over all ranks."""
        if self.size == 1:
            return values
        has_gloo = "gloo" in dist.get_backend_config(self._group)
        device = "cpu" if has_gloo else torch.accelerator.current_accelerator()
        sums = torch.tensor(values, dtype=torch.float64, device=device)
        dist.all_reduce(sums, group=self._group)
        return sums.tolist()
