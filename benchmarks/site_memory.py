"""The host memory that `gm.join` adds to each rank of a site that trains a Llama with FSDP2.

    python benchmarks/site_memory.py --millions 100

A site steps alone, and then with a second one by `gm.join`: once without a folder, in which run the
second site leaves and joins again, and once with a checkpoint in each round. Each rank notes its
peaks of resident memory, within `run.step` and outside it. The figure is the largest excess of any
rank over the same phase of the site alone, in multiples of the model's fp32 bytes. Gradients are
constant there, as the buffers of forward passes would hide what is added.

`--once` really trains, with a single process as the second site, and prints losses and peaks: for
the largest model that the machine holds.

`--loader METHOD...` launches two sites of one rank with a `DataLoader` (`loader_site.py`),
and prints the peak that the run adds to a site's whole process tree beside the planned one.
"""

import argparse
import importlib
import json
import os
import subprocess
import sys
import tempfile
import time
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import loader_site
import torch
import torch.distributed as dist
from join_costs import INNER_STEPS, coordinate, forget_peak, memory_bytes, started
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from transformers import LlamaConfig, LlamaForCausalLM

import gossamer as gm
from gossamer.core.tensors.host_memory import return_freed_memory, return_unused_memory
from gossamer.lab.plan.estimate import estimate
from gossamer.lab.plan.question import build_question
from gossamer.methods import build_method

WIDTH, VOCABULARY, TOKENS = 768, 2048, 16
Row = dict[str, Any]


def llama(millions: float) -> LlamaForCausalLM:
    """Return a model of about this size, without values."""
    config = LlamaConfig(
        vocab_size=VOCABULARY,
        hidden_size=WIDTH,
        intermediate_size=8 * WIDTH // 3,
        num_attention_heads=12,
        num_hidden_layers=max(1, round(millions * 1e6 / (12 * WIDTH**2))),
    )
    with torch.device("meta"):
        return LlamaForCausalLM(config)


class ShardedLoop:
    """One rank's training: AdamW on a sharded Llama, which learns to count."""

    def __init__(self, millions: float, worker: int) -> None:
        self.model = model = llama(millions)
        mesh = init_device_mesh("cpu", (dist.get_world_size(),))
        for part in (*model.model.layers, model):
            fully_shard(part, mesh=mesh)
        model.to_empty(device="cpu")
        model.model.rotary_emb = type(model.model.rotary_emb)(model.config)
        torch.manual_seed(dist.get_rank())
        for own in (parameter.to_local().data for parameter in model.parameters()):
            own.normal_(std=0.02) if own.dim() > 1 else own.fill_(1.0)
        self.optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
        torch.manual_seed(100 * worker + dist.get_rank())

    def step_without_data(self) -> torch.Tensor:
        for parameter in self.model.parameters():
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
                parameter.grad.to_local().normal_()
        self.optimizer.step()
        return torch.ones(())

    def step(self) -> torch.Tensor:
        tokens = torch.arange(TOKENS)[None] + torch.randint(8, ())
        self.optimizer.zero_grad()
        loss = self.model(input_ids=tokens, labels=tokens).loss
        loss.backward()
        self.optimizer.step()
        return loss.detach()


def peak() -> int:
    """Return the peak since the last call; memory that is merely kept for reuse is returned."""
    highest = memory_bytes("VmHWM")
    return_unused_memory()
    forget_peak()
    return highest


def added_bytes(ranks: list[list[Row]], alone: list[list[Row]]) -> int:
    """Return the largest excess of a rank's peak over that of the same phase alone."""
    return max(
        max(row.get(phase, 0) for row in rows) - max(row.get(phase, 0) for row in base)
        for rows, base in zip(ranks, alone, strict=True)
        for phase in ("within", "between")
    )


def be_rank(options: argparse.Namespace, job: Row, rank: int, pipe: Connection) -> None:
    """Train for the job's rounds; send the peaks in and between the steps, and the losses."""
    store = dist.FileStore(job["store"], job["ranks"])
    dist.init_process_group("gloo", store=store, rank=rank, world_size=job["ranks"])
    loop = ShardedLoop(options.millions, job["worker"])
    run = None
    peak()
    if job["address"] is not None:
        method = build_method(options.method, {"inner_steps": INNER_STEPS, "codec": options.codec})
        run = gm.join(
            job["address"],
            method=method,
            model=loop.model,
            optimizer=loop.optimizer,
            site=dist.group.WORLD,
            worker=job["worker"],
            folder=job.get("saves_to"),
        ).start()
    rows = [{"between": peak(), "round": -1}]
    for step in range(job["rounds"] * INNER_STEPS):
        is_over = torch.tensor(float("until" in job and job["until"].exists()))
        dist.all_reduce(is_over)
        if is_over:
            break
        loss = loop.step() if options.once else loop.step_without_data()
        row = {"within": peak(), "round": step // INNER_STEPS, "loss": float(loss)}
        began_s = time.monotonic()
        if run is not None:
            run.step(loss, num_samples=TOKENS)
        rows.append({**row, "between": peak(), "pause_s": time.monotonic() - began_s})
    pipe.send(rows)
    dist.barrier()
    os._exit(0)


class Site:
    """The ranks of one site, started."""

    def __init__(self, options: argparse.Namespace, folder: Path, **job: Any) -> None:
        job["store"] = str(Path(tempfile.mkdtemp(dir=folder)) / "store")
        job["ranks"] = 1 if options.once and job["worker"] else options.ranks
        self._ranks = [started(be_rank, options, job, rank) for rank in range(job["ranks"])]

    def rows(self) -> list[list[Row]]:
        """Wait for the end, and return each rank's rows."""
        rows = [pipe.recv() for _, pipe in self._ranks]
        for process, _ in self._ranks:
            process.join()
        return rows


def together(
    options: argparse.Namespace, folder: Path, *, rejoins: bool, **job: Any
) -> list[list[list[Row]]]:
    """Return the rows of a site that stays, of a second one, and of that one's successor."""
    coordinator, pipe = started(coordinate, options, Path(tempfile.mkdtemp(dir=folder)))
    try:
        job |= {"address": pipe.recv()}
        rounds = options.rounds if options.once else 10**6
        done = Path(tempfile.mkdtemp(dir=folder)) / "done"
        stays = Site(options, folder, worker=0, rounds=rounds, until=done, **job)
        others = [Site(options, folder, worker=1, rounds=options.rounds, **job).rows()]
        if rejoins:
            others.append(Site(options, folder, worker=1, rounds=1, **job).rows())
        done.touch()
        return [stays.rows(), *others]
    finally:
        coordinator.kill()


def measure(options: argparse.Namespace, folder: Path) -> Row:
    num_bytes = 4 * sum(parameter.numel() for parameter in llama(options.millions).parameters())
    result: Row = {"millions": round(num_bytes / 4e6), "ranks": options.ranks}
    if options.once:
        return_freed_memory()  # or glibc keeps the buffers of all layers
        site, single = together(options, folder, rejoins=False)
        peaks = [max(max(r.get("within", 0), r["between"]) for r in rows) for rows in site + single]
        return result | {
            "losses": [round(row["loss"], 2) for row in site[0][1:]],
            "pauses_s": [round(row["pause_s"], 1) for row in site[0][INNER_STEPS::INNER_STEPS]],
            "peaks_gb": [round(each / 1e9, 2) for each in peaks],
        }
    alone = Site(options, folder, worker=0, address=None, rounds=2).rows()

    def added(ranks: list[list[Row]]) -> float:
        return round(added_bytes(ranks, alone) / num_bytes, 2)

    stays, leaves, joins = together(options, folder, rejoins=True)
    result |= {
        "rounds_copies": added(leaves),
        "donor_copies": added(stays),
        "joiner_copies": added(joins),
    }
    print(json.dumps(result), file=sys.stderr)
    saving = together(options, folder, rejoins=False, saves_to=folder)
    return result | {"checkpoints_copies": max(map(added, saving))}


def with_loader(options: argparse.Namespace, name: str, folder: Path) -> Row:
    size, steps = round(options.millions * 1e6), loader_site.INNER_STEPS
    launch = [sys.executable, "-m", "gossamer", "launch", "--workers", "2", "--out", folder / "run"]
    launch += ["--method", f"{name}:inner_steps={steps},codec={options.codec}", "--"]
    has_closure = build_method(name, {}).makes_own_steps
    program = [sys.executable, loader_site.__file__, str(size), folder, str(has_closure)]
    subprocess.run([*launch, *program], stdout=sys.stderr, check=True)
    measured = max(int(path.read_text()) for path in folder.glob("*.bytes"))
    asked = {"parameters": size, "tokens": "1B", "network": "10Gbit/s", "inner_steps": steps}
    asked["sites"] = [{"gpus": "1xH100"}] * 2
    asked["payload_dtype"] = "fp32" if options.codec == "none" else options.codec
    planned = estimate(build_question(asked), name).rank_host_memory[0]
    return {
        "method": name,
        "measured_copies": round(measured / 4 / size, 2),
        "planned_copies": round(planned / 4 / size, 2),
        "ratio": round(measured / planned, 2),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--millions", type=float, default=100.0)
    parser.add_argument("--ranks", type=int, default=4, help="ranks of each of the two sites")
    parser.add_argument("--method", default="diloco")
    parser.add_argument("--codec", default="none")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--once", action="store_true")
    parser.add_argument("--loader", nargs="+", metavar="METHOD", default=[])
    options = parser.parse_args()
    options.workers = 2
    torch.set_num_threads(1)
    for module in ("torch._dynamo", "gossamer.program.run"):  # code is not counted
        importlib.import_module(module)
    for name in options.loader or [None]:
        with tempfile.TemporaryDirectory() as path:
            row = with_loader(options, name, Path(path)) if name else measure(options, Path(path))
        print(json.dumps(row), flush=True)


if __name__ == "__main__":
    main()
