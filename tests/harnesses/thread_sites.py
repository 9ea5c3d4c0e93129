"""Whole sites under `gm.join` whose ranks are threads, with real channels and transports."""

from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import patch

import torch
from torch import Tensor, nn

import gossamer as gm
from gossamer.core.seeding import torch_stream
from gossamer.program.ranks.process_group import GroupSite
from gossamer.program.ranks.site import ALONE, Site, share_of
from gossamer.training.sharding.channels import connect_channels
from harnesses.joining import coordinator_and_syncers
from harnesses.shard_groups import gloo_groups

LOOP_THREAD = "loop"
ROUNDS, TENSORS, NUMEL = 3, 6, 7001


class ThreadSite(GroupSite):
    """A rank without `torch.distributed`'s global state."""

    def __init__(self, control: Any, for_shards: Any) -> None:
        self.size, self.rank = control.size(), control.rank()
        self.is_leader = self.rank == 0
        self._control, self._for_shards, self._shards = None, for_shards, None
        self._channels = connect_channels(control, 0)
        self._flags = connect_channels(control, 1)
        self._gloo = control

    def _all_gather(self, rows: Tensor, own: Tensor) -> None:
        whole = torch.zeros(rows.shape, device="cpu")
        whole[self.rank].copy_(own)
        self._gloo.allreduce([whole]).wait()
        rows.copy_(whole)

    def copy_each(self, vectors: Any) -> None:
        for vector, rank in vectors:
            if vector.numel():
                self._gloo.broadcast(vector.view(torch.uint8), rank).wait()


def thread_sites(size: int) -> list[ThreadSite]:
    """Return one site, as each of its ranks sees it."""
    with ThreadPoolExecutor(size) as pool:
        return list(pool.map(ThreadSite, gloo_groups(size), gloo_groups(size)))


class Trained(NamedTuple):
    """Of the first site: its weights, and its commands in the round that had the fewest."""

    weights: Tensor
    num_calls: int
    num_posts: int


def train_sites(
    folder: Path, method: gm.Method, sizes: tuple[int, ...], device: str = "cpu"
) -> Trained:
    """Train sites of so many ranks; the first site on `device`."""
    weights, counts = torch.zeros(TENSORS, NUMEL), dict[int, tuple[int, int]]()

    def train(worker: int, site: Site) -> None:
        where = "cpu" if worker else device
        model = nn.ParameterList(torch.zeros(NUMEL) for _ in range(TENSORS)).to(where)
        goals = torch.randn(TENSORS, NUMEL, generator=torch_stream(0, worker)).to(where)
        optimizer = torch.optim.SGD(model.parameters(), 0.01, foreach=False)

        def backward() -> float:
            for own, goal in zip(model, goals, strict=True):
                own.grad = own.data - goal
            return 1.0

        given = {"method": method, "model": model, "optimizer": optimizer, "worker": worker}
        with gm.join(address, site=site, **given) as run:
            group = getattr(run.engine.replica.parameters, "group", None)
            while not run.over:
                step = backward if method.makes_own_steps else optimizer.step(backward)
                if run.step(step, num_samples=6 // site.size) and group and not worker:
                    counts.setdefault(run.rounds_completed, (group.num_calls, group.num_posts))
        if not worker:
            part = share_of(site, [NUMEL])
            weights[:, part] = torch.stack([own.data[part].cpu() for own in model])

    folder.mkdir()
    sites = [thread_sites(size) if size > 1 else [ALONE] for size in sizes]
    with (
        patch("gossamer.program.joining.site_of", lambda site: site),
        ThreadPoolExecutor(sum(sizes), LOOP_THREAD) as pool,
        coordinator_and_syncers(folder, method, workers=len(sizes), rounds=ROUNDS) as address,
    ):
        for done in [pool.submit(train, w, rank) for w, site in enumerate(sites) for rank in site]:
            done.result()
    counts.pop(0, None)
    rounds = [(b[0] - a[0], b[1] - a[1]) for a, b in pairwise(counts.values())]
    return Trained(weights, *min(rounds, default=(0, 0)))
