"""FSDP2 sites of 4, 2 and 1 ranks against three single processes; the site of 4 returns with 2.

    python tests/stress/sharded_sites.py [METHOD[:SETTINGS] ...]

Each method trains a small Hugging Face Llama with AdamW, in three ways:

    equal      undisturbed; compared with three single processes on the same batches
    resumed    all sites are killed after some rounds, and resume from their checkpoints, the site
               of 4 with 2 ranks; compared likewise
    rejoined   only the site of 4 is killed; it returns with 2 ranks, and copies a donor's state

Methods with a syncer depend on timing, so for them only the loss and the agreement of the sites
count. Exits with 1 if a difference exceeds 1e-5 or a loss does not fall.
"""

import importlib
import multiprocessing
import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import NamedTuple

import torch
import torch.distributed as dist
from safetensors.torch import load_file
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from transformers import LlamaConfig, LlamaForCausalLM

import gossamer as gm
from gossamer.methods import build_method

FORK = multiprocessing.get_context("fork")  # torch is imported once
METHODS = ("diloco", "factored_gossip", "gasloc", "decoupled_diloco")
STEPS, BATCH, TOKENS, KILLED_IN = 3, 4, 8, 2
CONFIG = LlamaConfig(
    vocab_size=1001,
    hidden_size=128,
    intermediate_size=250,
    num_hidden_layers=2,
    num_attention_heads=2,
)
SINGLE = 0  # as a number of ranks: a process without a group


class Trial(NamedTuple):
    """One run."""

    variant: str
    address: str
    folder: Path


def parse_method(variant: str) -> gm.Method:
    name, _, settings = variant.partition(":")
    pairs = (pair.split("=") for pair in settings.split(","))
    return build_method(name, {key: int(v) if v.isdecimal() else v for key, v in pairs})


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as holder:
        return f"127.0.0.1:{holder.getsockname()[1]}"


def batch(worker: int, step: int) -> torch.Tensor:
    first = torch.randint(20, (BATCH, 1), generator=torch.manual_seed(1000 * worker + step))
    return first + torch.arange(TOKENS)


def be_rank(trial: Trial, worker: int, size: int, store: str, *, rank: int, dies: bool) -> None:
    torch.manual_seed(0)
    model = LlamaForCausalLM(CONFIG)
    if size != SINGLE:
        dist.init_process_group("gloo", f"file://{store}", rank=rank, world_size=size)
        mesh = init_device_mesh("cpu", (size,))
        for part in (*model.model.layers, model):
            fully_shard(part, mesh=mesh)
    # With a smaller `eps` Adam magnifies the rounding in gradients that are next to zero.
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, eps=1e-4)
    with gm.join(
        trial.address,
        method=parse_method(trial.variant),
        model=model,
        optimizer=optimizer,
        site=None if size == SINGLE else dist.group.WORLD,
        worker=worker,
        folder=trial.folder,
    ) as run:
        while not run.over:
            if dies and run.steps_completed == KILLED_IN * STEPS + 1:
                saved = trial.folder / f"worker-{worker:03d}" / f"round-{KILLED_IN:06d}"
                while not saved.exists():
                    time.sleep(0.05)
                os.kill(os.getpid(), signal.SIGKILL)
            tokens = batch(worker, run.steps_completed).chunk(size or 1)[rank]
            optimizer.zero_grad()
            loss = model(input_ids=tokens, labels=tokens).loss
            loss.backward()
            optimizer.step()
            run.step(loss, num_samples=tokens.numel())


def start_site(trial: Trial, worker: int, size: int, *, dies: bool = False) -> list:
    store = str(Path(tempfile.mkdtemp(dir=trial.folder.parent)) / "store")
    ranks = [
        FORK.Process(
            target=be_rank, args=(trial, worker, size, store), kwargs={"rank": rank, "dies": dies}
        )
        for rank in range(size or 1)
    ]
    for process in ranks:
        process.start()
    return ranks


def ended(*sites: list) -> set[int | None]:
    """Wait for the processes of sites, and return their exit codes."""
    processes = [process for site in sites for process in site]
    for process in processes:
        process.join()
    return {process.exitcode for process in processes}


@contextmanager
def trial_of(variant: str, rounds: int) -> Iterator[Trial]:
    """Start a coordinator, and the method's syncers."""
    with ExitStack() as stack:
        home = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        trial = Trial(variant, free_address(), home / "run")
        plan = ["--method", variant, "--workers", "3", "--rounds", str(rounds)]
        commands = [["coordinator", *plan, "--listen", trial.address]]
        for index in range(parse_method(variant).num_syncers):
            commands += [["syncer", *plan, "--join", trial.address, "--index", str(index)]]
        for command in commands:
            process = subprocess.Popen(
                [sys.executable, "-m", "gossamer", *command], cwd=home, stdout=subprocess.DEVNULL
            )
            stack.enter_context(process)
            stack.callback(process.kill)
        yield trial


def train(variant: str, way: str, sizes: Sequence[int]) -> list[dict[str, torch.Tensor]]:
    """Return the model that each worker has saved."""
    with trial_of(variant, rounds=15 if way == "rejoined" else 5) as trial:
        killed = {"resumed": (0, 1, 2), "rejoined": (0,)}.get(way, ())
        sites = [start_site(trial, w, size, dies=w in killed) for w, size in enumerate(sizes)]
        if killed:
            assert -signal.SIGKILL in ended(*(sites[worker] for worker in killed))
        for worker in killed:
            sites[worker] = start_site(trial, worker, min(sizes[worker], 2))
        assert ended(*sites) == {0}
        return [load_file(path) for path in sorted(trial.folder.glob("*/model/model.safetensors"))]


def loss_of(weights: dict[str, torch.Tensor] | None) -> float:
    torch.manual_seed(0)
    model = LlamaForCausalLM(CONFIG)
    if weights is not None:
        model.load_state_dict(weights)
    return model(input_ids=batch(9, 0), labels=batch(9, 0)).loss.item()


def main(names: Sequence[str]) -> int:
    torch.set_num_threads(1)
    for module in ("torch._dynamo", "gossamer.program.run"):  # or each rank would, for seconds
        importlib.import_module(module)
    failures = 0
    for name in names:
        variant = f"{name}{',' if ':' in name else ':'}inner_steps={STEPS}"
        is_synchronous = not parse_method(variant).num_syncers
        singles = train(variant, "equal", [SINGLE] * 3) if is_synchronous else None
        for way in ("equal", "resumed", "rejoined"):
            models = train(variant, way, [4, 2, 1])
            assert len(models) == 3
            others = models if singles is None or way == "rejoined" else singles
            apart = max(float((m[n] - others[0][n]).abs().max()) for m in models for n in m)
            before, after = loss_of(None), loss_of(models[0])
            failures += apart > 1e-5 or after >= before
            of = "each other" if others is models else "single processes"
            print(
                f"{name} {way}: {apart:.1e} from {of}; loss {before:.2f} to {after:.2f}", flush=True
            )
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:] or METHODS))
