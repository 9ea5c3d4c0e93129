"""Blocked time and host memory of a rank of a ZeRO-2 or ZeRO-3 site, beside those of an FSDP2 site.

    THP_MEM_ALLOC_ENABLE=1 python benchmarks/zero_costs.py

Two equal sites train the Llama of `site_memory.py` with AdamW, in bf16 with fp32 master weights,
without checkpoints. Each figure is that of the rank where it is highest:

    blocked_s     the time in `run.step` in a round; the mean of the rounds after the first
    cpu_s         the rank's CPU time meanwhile
    total_copies  the peak of resident memory, in multiples of the model's fp32 bytes
    added_copies  the excess over the site alone, within steps or between them

All ranks enter `run.step` together and begin the next step together. As they share the cores,
one site's training would otherwise count as the other's blocked time. The variable gives
PyTorch huge pages, without which page faults take half of the time.
"""

import argparse
import importlib
import json
import os
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack
from multiprocessing.connection import Connection
from typing import Any

import torch
import torch.distributed as dist
from gpu_features import coordinator
from join_costs import FORK, started
from site_memory import Row, added_bytes, llama, peak
from torch import Tensor
from torch.distributed.fsdp import MixedPrecisionPolicy, fully_shard
from zero_engine import import_deepspeed, zero_engine

import gossamer as gm
from gossamer.core.tensors.host_memory import return_freed_memory
from gossamer.methods import RECOMMENDED

STAGES = {"fsdp2": None, "zero2": 2, "zero3": 3}
INNER_STEPS = {"diloco": 1, RECOMMENDED: 2}


def training(millions: float, stage: int | None) -> tuple[Row, Callable[[Tensor], Tensor]]:
    """Return the arguments of `gm.join`, and a function that takes a step on tokens."""
    model: Any = llama(millions).to_empty(device="cpu")
    model.model.rotary_emb = type(model.model.rotary_emb)(model.config)
    torch.manual_seed(0)
    for weight in model.state_dict().values():
        weight.uniform_(-0.03, 0.03) if weight.dim() > 1 else weight.fill_(1.0)
    if stage is None:
        mesh = dist.init_device_mesh("cpu", (dist.get_world_size(),))
        for part in (*model.model.layers, model):
            fully_shard(part, mesh=mesh, mp_policy=MixedPrecisionPolicy(torch.bfloat16))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    if stage is not None:
        model = zero_engine(model, optimizer, stage=stage, bf16=True)

    def step(tokens: Tensor) -> Tensor:
        loss = torch.nn.functional.cross_entropy(model(tokens[None]).logits[0].float(), tokens + 1)
        if stage is None:
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        else:
            model.backward(loss)
            model.step()
        return loss.detach()

    sharded = {"optimizer": optimizer, "site": dist.group.WORLD} if stage is None else {}
    return {"model": model, **sharded}, step


def be_rank(
    options: argparse.Namespace, job: Row, worker: int, rank: int, pipe: Connection
) -> None:
    """Send a row for the start and for each step, with its peaks and its pause."""
    store = dist.FileStore(f"{job['folder']}/{worker}", options.ranks)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=options.ranks)
    arguments, step = training(options.millions, job["stage"])
    peak()
    run = gm.join(job["address"], worker=worker, **arguments).start() if job["address"] else None
    rows: list[Row] = [{"between": peak()}]
    torch.manual_seed(100 * worker + rank)
    for _ in range(job["steps"]):
        loss = step(torch.randint(1000, (1,)))
        within = peak()
        job["barrier"].wait()
        began_s, cpu_s = time.monotonic(), time.process_time()
        if run is not None:
            run.step(loss, num_samples=1)
        times = {"blocked_s": time.monotonic() - began_s, "cpu_s": time.process_time() - cpu_s}
        job["barrier"].wait()
        rows.append({"within": within, "between": peak(), **times})
    pipe.send(rows)
    job["barrier"].wait()
    os._exit(0)


def rows_of(options: argparse.Namespace, sites: int, **job: Any) -> list[list[Row]]:
    """Run the sites, and return the rows of each of their ranks."""
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        job |= {"folder": folder, "barrier": FORK.Barrier(sites * options.ranks, timeout=300)}
        pipes = []
        for index in range(sites * options.ranks):
            process, pipe = started(be_rank, options, job, *divmod(index, options.ranks))
            stack.callback(process.join)
            stack.callback(process.kill)
            pipes.append(pipe)
        return [pipe.recv() for pipe in pipes]


def costs(options: argparse.Namespace, stage: int | None, method: str, alone: list[Any]) -> Row:
    num_bytes = 4 * sum(parameter.numel() for parameter in llama(options.millions).parameters())
    steps = INNER_STEPS[method]
    with coordinator(method, steps, f"--workers 2 --rounds {10**6}") as address:
        ranks = rows_of(options, 2, stage=stage, address=address, steps=options.rounds * steps)
    times = {
        name: max(sum(row[name] for row in rows[1 + steps :]) for rows in ranks)
        for name in ("blocked_s", "cpu_s")
    }
    total = max(max(row.get("within", 0), row["between"]) for rows in ranks for row in rows)
    return {
        **{name: seconds / (options.rounds - 1) for name, seconds in times.items()},
        "total_copies": total / num_bytes,
        "added_copies": added_bytes(ranks, 2 * alone) / num_bytes,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--millions", type=float, default=100.0)
    parser.add_argument("--ranks", type=int, default=2, help="ranks of each of the two sites")
    parser.add_argument("--methods", nargs="+", choices=INNER_STEPS, default=list(INNER_STEPS))
    parser.add_argument("--rounds", type=int, default=4)
    options = parser.parse_args()
    if options.rounds < 2:
        parser.error(f"--rounds is {options.rounds}; give at least 2, as the first is not timed")
    torch.set_num_threads(1)
    return_freed_memory()  # or the peaks depend on which buffers glibc happens to keep
    import_deepspeed("cpu")
    importlib.import_module("gossamer.program.run")
    of_fsdp2: dict[str, Row] = {}
    for site, stage in STAGES.items():
        alone = rows_of(options, 1, stage=stage, address=None, steps=2)
        for method in options.methods:
            found = costs(options, stage, method, alone)
            base = of_fsdp2.setdefault(method, found)
            row = {name: round(value, 2) for name, value in found.items()}
            row["ratios"] = [round(found[name] / base[name], 2) for name in found]
            print(json.dumps({"site": site, "method": method, **row}), flush=True)


if __name__ == "__main__":
    main()
