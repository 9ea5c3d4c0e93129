"""Sites of several processes for tests, and the training loop that all workers have.

`python site_programs.py JSON` imports everything once and then forks the ranks of each site. What
they tell is a JSON object a line. A site of which a process dies is started again as a whole, up to
`restarts` times, when its other processes have noticed that and have ended.
"""

import json
import logging
import os
import runpy
import signal
import socket
import sys
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.nn.parallel import DistributedDataParallel

import gossamer as gm
from gossamer.errors import ConfigError, Interrupted
from gossamer.methods import build_method
from gossamer.program.ranks.process_group import GroupSite

sys.path.append(str(Path(__file__).parents[1]))  # as a program it has only its own folder

from harnesses import site_checks

BATCH = 8
STORES: list[dist.TCPStore] = []  # where the ranks of each site find each other


def tell(**line: Any) -> None:
    """Write a line at once, as several processes write to the same pipe."""
    os.write(1, (json.dumps(line) + "\n").encode())


def build(seed: int) -> nn.Module:
    """A model whose tensors cannot be cut in equal parts, with a frozen layer and a counter."""
    model = nn.Sequential(nn.Linear(6, 5), nn.Tanh(), nn.Linear(5, 3), nn.Linear(3, 3))
    generator = torch.Generator().manual_seed(seed)
    for parameter in model.parameters():
        nn.init.normal_(parameter, std=0.3, generator=generator)
    model[3].requires_grad_(False)
    nn.init.eye_(model[3].weight)
    nn.init.zeros_(model[3].bias)
    model.register_buffer("seen", torch.tensor(0))
    return model


def spread(model: nn.Module, strategy: str) -> nn.Module:
    """Return what the processes of a site train together."""
    if strategy == "ddp":
        return DistributedDataParallel(model)
    if strategy == "fully_shard":
        mesh = init_device_mesh("cpu", (dist.get_world_size(),))
        fully_shard(model[0], mesh=mesh)
        fully_shard(model, mesh=mesh)
    return model


def whole(parameter: Tensor) -> Tensor:
    """Return a parameter that may be spread."""
    full: Tensor = parameter.full_tensor() if hasattr(parameter, "full_tensor") else parameter
    return full.detach()


def train(
    address: str | None, method: gm.Method, worker: int, *, strategy: str = "one", rank: int = 0,
    size: int = 1, on_round: Callable[[int], object] = id, **options: Any,
) -> tuple[dict[str, Tensor], Any]:  # fmt: skip
    """Train until the run is over; the whole parameters by name, and the run.

    Each rank of a site trains on its part of the worker's batch.
    """
    model = build(worker)
    trained = spread(model, strategy)
    kind = torch.optim.SGD if method.makes_own_steps else torch.optim.AdamW
    optimizer = kind(model.parameters(), lr=0.01)
    first_rate = 1.0 if method.makes_own_steps else 0.1  # some need a constant one
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, first_rate, 1.0, 20)
    with gm.join(
        address, method=method, model=trained, optimizer=optimizer, scheduler=scheduler,
        worker=worker, site=dist.group.WORLD if size > 1 else None, **options,
    ) as run:  # fmt: skip
        completed = run.rounds_completed
        while not run.over:
            for state in optimizer.state.values():
                assert state["step"] == run.steps_completed  # also after joining
                assert type(state["exp_avg"]) is type(next(iter(optimizer.state)).data)
            generator = torch.Generator().manual_seed(1000 * run.worker + run.steps_completed)
            inputs = torch.randn(BATCH, 6, generator=generator).chunk(size)[rank]

            def closure(inputs: Tensor = inputs) -> Tensor:
                optimizer.zero_grad()
                loss = (trained(inputs) - inputs[:, :3] - worker).square().mean()
                loss.backward()
                model.seen += 1
                return loss

            step = closure if method.makes_own_steps else optimizer.step(closure)
            if not method.makes_own_steps:
                scheduler.step()
            try:
                run.step(step, num_samples=len(inputs))
            except Interrupted:
                tell(worker=worker, rank=rank, error="Interrupted")
            if run.rounds_completed > completed:
                completed = run.rounds_completed
                on_round(completed)
    return {name: whole(parameter) for name, parameter in model.named_parameters()}, run


def be_rank(options: dict[str, Any], site: dict[str, Any], rank: int, attempt: int) -> None:
    """Run a module or script, or do all runs in turn, and say how each has ended."""
    if "module" in site:
        import_module(site["module"]).main(site, attempt)
        return
    if "script" in site:
        runpy.run_path(site["script"], run_name="__main__")
        return
    size, worker = site["size"], site["worker"]
    if size > 1:
        dist.init_process_group("gloo")
    for name, address in options.get("checks", {}).items():
        getattr(site_checks, name)(address)
        tell(checked=name, rank=rank)
    for number, (address, method, hyperparameters) in enumerate(options["runs"]):
        parameters, run = train(
            address, build_method(method, hyperparameters), worker,
            strategy=site["strategy"], rank=rank, size=size,
            on_round=lambda done: tell(worker=worker, rank=rank, attempt=attempt, completed=done),
        )  # fmt: skip
        try:
            figures = run.summary
        except ConfigError:  # it was stopped
            figures = None
        tell(
            run=number, worker=run.worker, rank=rank, rounds=run.rounds_completed,
            steps=run.steps_completed, summary=figures,
            parameters={name: value.tolist() for name, value in parameters.items()},
        )  # fmt: skip
    if size > 1:
        dist.destroy_process_group()


def start(options: dict[str, Any], site: dict[str, Any], attempt: int) -> dict[int, dict[str, Any]]:
    """Fork the ranks of a site, as torchrun starts them; returns it by process."""
    pids = {}
    # The store's thread is in rank 0: here it might hold a lock of the C library during a fork.
    listener = socket.create_server(("127.0.0.1", 0))
    port = listener.getsockname()[1]
    for rank in range(site["size"]):
        pid = os.fork()
        if pid == 0:
            if rank == 0:
                serving = {"is_master": True, "master_listen_fd": listener.detach()}
                STORES.append(dist.TCPStore("127.0.0.1", port, wait_for_workers=False, **serving))
            listener.close()
            ranks = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": site["size"]}
            ranks["LOCAL_WORLD_SIZE"] = site["size"]
            place = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, **ranks}
            os.environ.update({name: str(value) for name, value in place.items()})
            os.environ["TORCHELASTIC_USE_AGENT_STORE"] = "True"
            try:
                be_rank(options, site, rank, attempt)
            except BaseException:
                logging.exception("rank %d of site %d has failed", rank, site["worker"])
                os._exit(1)
            os._exit(0)
        pids[pid] = site
        tell(pid=pid, worker=site["worker"], rank=rank, attempt=attempt)
    listener.close()
    return pids


def main(options: dict[str, Any]) -> None:
    tell(group=os.getpgrp())
    torch.optim.AdamW(build(0).parameters())  # imports what each rank would, for a second
    GroupSite.sign_every_s = 0.05
    running: dict[int, dict[str, Any]] = {}
    for site in options["sites"]:
        running |= start(options, site, 0)
    attempt, dead = 0, set()
    while running:
        pid, status = os.wait()
        site = running.pop(pid)
        if status:
            dead.add(site["worker"])
        if site["worker"] in dead and site not in running.values():
            dead.remove(site["worker"])
            attempt += 1
            if attempt > options.get("restarts", 0):
                for other in running:  # they would wait for it, and the test for them
                    os.kill(other, signal.SIGKILL)
                raise SystemExit(f"a process of site {site['worker']} has failed")
            running |= start(options, site, attempt)


if __name__ == "__main__":
    main(json.loads(sys.argv[1]))
