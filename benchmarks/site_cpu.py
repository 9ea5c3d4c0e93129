"""The CPU time that a round costs each rank of a sharded site, against a single process.

    python benchmarks/site_cpu.py --millions 64 --ranks 1 4 --methods diloco gasloc

Two FSDP2 sites on loopback train a stack of transformer layers by `gm.join`, with constant
gradients. Each rank notes the CPU time of all its threads in each round, without that of its own
steps. With a core for each rank the busiest one sets the pause, so the figure means something on
a machine with fewer cores too. Rank 0 also counts its commands to the others.
"""

import argparse
import asyncio
import importlib
import json
import os
import signal
import statistics
import tempfile
import time
from collections.abc import Callable
from itertools import pairwise
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from join_costs import started
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

import gossamer as gm
from gossamer.cluster.coordinator.server import serve
from gossamer.cluster.job import user_configuration
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.process.syncers.user_syncer import UserSyncerJob, UserSyncerProcess
from gossamer.cluster.settings import CoordinatorSettings
from gossamer.methods import build_method
from gossamer.program.ranks.site import local_part
from gossamer.runtime.membership.spec import SharedSettings
from gossamer.training.settings import Training

WIDTH = 768
INNER_STEPS = 4
WARM_UP_ROUNDS = 2
IN_STEP = {"decoupled_diloco": {"quorum": 2}}  # or the merges of a round would depend on timing
TRAINING, SHARED = Training(workers=2, rounds=10**6), SharedSettings(deadline_s=600.0)
Row = dict[str, Any]


class Loop:
    """One rank's training, and the CPU time that it has taken."""

    def __init__(self, millions: float, worker: int) -> None:
        count = max(1, round(millions * 1e6 / (12 * WIDTH**2)))
        with torch.device("meta"):
            layers = [nn.TransformerEncoderLayer(WIDTH, 12, 4 * WIDTH) for _ in range(count)]
        self.model = nn.Sequential(*layers)
        if dist.get_world_size() > 1:
            fully_shard(self.model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
        self.parameters = list(self.model.to_empty(device="cpu").parameters())
        for parameter in self.parameters:
            local_part(parameter).fill_(1.0)
        self.gradients = [torch.full_like(own, 1.0 + worker) for own in self.parameters]
        self.optimizer = torch.optim.SGD(self.parameters, lr=1e-3)
        self.own_s = 0.0

    def backward(self) -> float:
        for parameter, gradient in zip(self.parameters, self.gradients, strict=True):
            parameter.grad = gradient
        return 1.0

    def step(self) -> float:
        began_s = time.thread_time()
        loss = self.optimizer.step(self.backward)
        self.own_s += time.thread_time() - began_s
        return loss


def totals(run: Any, loop: Loop) -> Row:
    """Return what this rank has spent on Gossamer so far."""
    group = getattr(run.engine.replica.parameters, "group", None)
    counts = {kind: getattr(group, f"num_{kind}", 0) for kind in ("calls", "posts")}
    return {"cpu_s": time.process_time() - loop.own_s, **counts}


def be_rank(job: argparse.Namespace, worker: int, rank: int, pipe: Connection) -> None:
    """Send the medians of the measured rounds, and train on until this process is ended."""
    store = dist.FileStore(str(job.folder / f"store-{worker}"), job.size)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=job.size)
    loop, method = Loop(job.millions, worker), job.method
    run = gm.join(
        job.address,
        method=method,
        model=loop.model,
        optimizer=loop.optimizer,
        site=dist.group.WORLD,
        worker=worker,
    ).start()
    noted: list[Row] = []
    while True:
        for _ in range(INNER_STEPS):
            run.step(loop.backward if method.makes_own_steps else loop.step(), num_samples=1)
        noted.append(totals(run, loop))
        rounds = list(pairwise(noted[WARM_UP_ROUNDS - 1 :]))
        if len(rounds) == job.rounds:
            pipe.send({k: statistics.median(b[k] - a[k] for a, b in rounds) for k in noted[-1]})


def coordinate(job: argparse.Namespace, pipe: Connection) -> None:
    settings = CoordinatorSettings(
        store=job.folder / "run.sqlite",
        workers=TRAINING.workers,
        syncers=job.method.num_syncers,
        rounds=TRAINING.rounds,
        deadline=SHARED.deadline_s,
        configuration=user_configuration(job.method, TRAINING, SHARED),
    )
    asyncio.run(serve(settings, on_start=pipe.send))


def be_syncer(job: argparse.Namespace, pipe: Connection) -> None:
    work = UserSyncerJob(job.method, TRAINING, SHARED)
    asyncio.run(UserSyncerProcess(work, ProcessLink(job.address), folder=job.folder).run())


def measure(job: argparse.Namespace) -> list[Row]:
    """Return each rank's figures for a round, as the means of both sites."""
    processes = []

    def start(work: Callable[..., None], *args: int) -> Connection:
        process, pipe = started(work, job, *args)
        processes.append(process)
        return pipe

    try:
        job.address = start(coordinate).recv()
        if job.method.num_syncers:
            start(be_syncer)
        pipes = [[start(be_rank, worker, rank) for worker in range(2)] for rank in range(job.size)]
        pairs = [[pipe.recv() for pipe in pair] for pair in pipes]
    finally:
        for process in processes:  # first, so that none reports the end of another
            os.kill(process.pid, signal.SIGSTOP)
        for process in processes:
            process.kill()
            process.join()
    return [{name: (one[name] + other[name]) / 2 for name in one} for one, other in pairs]


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--millions", type=float, default=64.0)
    parser.add_argument("--ranks", type=int, nargs="+", default=[1, 4], help="sizes of the sites")
    parser.add_argument("--methods", nargs="+", default=["diloco"])
    parser.add_argument("--codec", default="none")
    parser.add_argument("--rounds", type=int, default=5, help=f"of {INNER_STEPS} steps")
    job = parser.parse_args()
    torch.set_num_threads(1)
    for module in ("torch._dynamo", "gossamer.program.run"):  # once, for all processes
        importlib.import_module(module)
    for name in job.methods:
        settings = {"inner_steps": INNER_STEPS, "codec": job.codec, **IN_STEP.get(name, {})}
        job.method = build_method(name, settings)
        busiest_s = []
        for size in job.ranks:
            with tempfile.TemporaryDirectory() as folder:
                job.size, job.folder = size, Path(folder)
                ranks = measure(job)
            each_s = [round(rank["cpu_s"], 3) for rank in ranks]
            busiest_s.append(max(each_s))
            row = {"method": name, **ranks[0], "cpu_s": each_s}
            row["busiest_to_first"] = round(busiest_s[-1] / busiest_s[0], 2)
            print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
