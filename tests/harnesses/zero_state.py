"""One program for sites with DeepSpeed, with FSDP2 and with neither, on ranks that stay.

Its gradients are exact in 16 bits and do not depend on the weights. So all sites, in all
precisions, must have the moments and master weights of plain PyTorch.
"""

import gc
import math
import multiprocessing
import os
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

import gossamer as gm
from gossamer.program.engine.setup import UserProgram
from gossamer.program.ranks.process_group import site_of
from gossamer.program.schedule.scaled_steps import LoopNoise
from harnesses.notices import noticed

RATES = (1e-4, 3e-4)
Ranks = Callable[..., list[Future[Any]]]


def _begin(rank: int, size: int, store: Path) -> None:
    import deepspeed

    gc.freeze()  # DeepSpeed collects often
    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(size))
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # spares a build
    deepspeed.get_accelerator().is_fp16_supported = lambda: True  # it asks for fast kernels
    dist.init_process_group("gloo", f"file://{store}", rank=rank, world_size=size)


@contextmanager
def ranks(size: int, folder: Path) -> Iterator[Ranks]:
    """Yield a function that starts a call on each rank of a new process group."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["deepspeed", "gossamer.program.run", "torch._dynamo"])
    with ExitStack() as stack:
        pools = [stack.enter_context(ProcessPoolExecutor(1, context)) for _ in range(size)]
        with patch.dict(os.environ, DS_ACCELERATOR="cpu", GLOO_SOCKET_IFNAME="lo"):
            begun = [p.submit(_begin, rank, size, folder / "store") for rank, p in enumerate(pools)]
        for pool, future in zip(pools, begun, strict=True):
            stack.callback(next(iter(pool._processes.values())).kill)
            future.result()
        yield lambda *call, **named: [pool.submit(*call, **named) for pool in pools]


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        for name, shape in {"wide": (101, 67), "one": (1,), "tall": (7, 3), "bias": (5,)}.items():
            signs = (torch.arange(math.prod(shape)) % 3 - 1).view(shape)
            self.register_parameter(name, nn.Parameter(signs / 8))
        self.tied = self.tall

    def forward(self, step: int) -> torch.Tensor:
        def slopes(count: int) -> torch.Tensor:
            return ((torch.arange(count) * (step + 2) + step) % 7 - 2.5) * 3 / 8

        return sum(p.flatten().float() @ slopes(p.numel()) for p in self.parameters())


@dataclass(frozen=True)
class Setup:
    stage: int | str  # or "plain" or "fsdp2"
    precision: str = "fp32"
    optimizer: str = "AdamW"
    accumulate: int = 1
    schedule: tuple[str, dict[str, Any]] | None = None
    zero: dict[str, Any] = field(default_factory=dict)
    config: dict[str, Any] = field(default_factory=dict)


def build(setup: Setup, examples: int = 48) -> tuple[Any, Any, Any, Any]:
    """Return model or engine, optimizer, loader and scheduler."""
    import deepspeed

    model, data = Model(), list(range(examples))
    if setup.stage == "fsdp2":
        torch.distributed.fsdp.fully_shard(model)
    groups = [model.wide, model.tall], [model.one, model.bias]
    kind = getattr(torch.optim, setup.optimizer, None) or vars(deepspeed.ops.adam)[setup.optimizer]
    more = {"momentum": 0.9} if setup.optimizer == "SGD" else {}
    listed = [{"params": group, "lr": rate} for group, rate in zip(groups, RATES, strict=True)]
    optimizer = kind(listed, weight_decay=0.01, **more)
    if isinstance(setup.stage, str):
        scheduler = setup.schedule and _lambda_like(optimizer, *setup.schedule)
        return model, optimizer, DataLoader(data, 4), scheduler
    config = {
        "train_micro_batch_size_per_gpu": 1,
        "gradient_accumulation_steps": setup.accumulate,
        "gradient_clipping": 0,
        "bf16": {"enabled": setup.precision == "bf16"},
        # In stage 0 DeepSpeed divides the gradients by a scale that it has not applied.
        "fp16": {"enabled": setup.precision == "fp16", "loss_scale": 16 if setup.stage else 1},
        "zero_allow_untested_optimizer": True,
        "zero_force_ds_cpu_optimizer": False,
        "zero_optimization": {"stage": setup.stage, "reduce_bucket_size": 10**4, **setup.zero},
        **setup.config,
    }
    if setup.schedule:
        config["scheduler"] = dict(zip(("type", "params"), setup.schedule, strict=True))
    return deepspeed.initialize(model=model, optimizer=optimizer, training_data=data, config=config)


def _lambda_like(optimizer: Any, name: str, arguments: dict[str, Any]) -> Any:
    """Return a scheduler of PyTorch with the rates that one of DeepSpeed has alone."""
    from deepspeed.runtime import lr_schedules

    spare = torch.optim.Adam([{"params": [], "lr": rate} for rate in RATES])
    scheduler, factors = getattr(lr_schedules, name)(spare, **arguments), [[] for _ in RATES]
    for _ in range(100):
        for of_group, group, rate in zip(factors, spare.param_groups, RATES, strict=True):
            of_group.append(group["lr"] / rate)
        scheduler.step()
    return torch.optim.lr_scheduler.LambdaLR(optimizer, [lambda n, f=f: f[n] for f in factors])


def train(
    setup: Setup, address: str, folder: Path, *, steps: int | None = None, worker: int = 0,
    fails_at: int | None = None, overflows: tuple[int, ...] = (), prepares: bool = True,
    miscounts: bool = False,
) -> dict[str, Any]:  # fmt: skip
    """Train for so many steps, or else two epochs; return what the rank has seen."""
    model, optimizer, loader, scheduler = build(setup)
    loader.num_local_io_workers = 0  # spares DeepSpeed's two processes for each rank and epoch
    is_engine = isinstance(setup.stage, int)
    seen: dict[str, Any] = {"rates": {}, "examples": [], "counters": {}}

    def work() -> None:
        step = run.steps_completed
        if step == fails_at:
            raise MemoryError
        seen["rates"][step] = [group["lr"] for group in optimizer.param_groups]
        loss = model(step + worker)
        if is_engine:
            counters = model.global_steps, model.skipped_steps, model.micro_steps
            seen["counters"].setdefault(step, (*counters, _loss_scale(model)))
            is_boundary = model.is_gradient_accumulation_boundary()
            model.backward(loss * (math.inf if step in overflows else 1))
            model.step()
            if not (is_boundary or miscounts):
                return
        else:
            loss.backward()
            if step not in overflows:
                optimizer.step()
                scheduler and scheduler.step()
            optimizer.zero_grad()
        run.step(1.0)

    site = None if setup.stage == "plain" else dist.group.WORLD
    given = {} if is_engine else {"optimizer": optimizer, "scheduler": scheduler, "site": site}
    with noticed() as notices, warnings.catch_warnings(record=True) as caught:
        run = gm.join(
            address, model=model, folder=folder, worker=worker, checkpoint_every=1, **given
        )
        if steps is None:
            loader, _ = run.prepare(loader, scheduler if prepares else None)
            for _ in run.epochs(2, accumulate=setup.accumulate):
                for batch in loader:
                    seen["examples"] += batch.tolist()
                    work()
        else:
            with suppress(MemoryError), run:
                for _ in run.steps(steps):
                    for _ in range(1 if miscounts else setup.accumulate):
                        work()
    ours = [str(w.message) for w in caught if "gossamer" in w.filename or w.filename == __file__]
    return seen | {"problems": notices.problems + ours, "codes": notices.codes}


def train_divided(
    setup: Setup, address: str, folder: Path, *, worker: int, examples: int,
    asks_first: bool = False, fails_at: int | None = None,
) -> list[dict[str, Any]]:  # fmt: skip
    """Train an epoch with the accumulation that the run gives; return this rank's steps.

    A batch's gradient is the mean of its examples' numbers. With `asks_first` the run gets the
    engine only after its answer.
    """
    import deepspeed

    model = nn.Linear(4, 1, bias=False)
    optimizer = torch.optim.Adam(model.parameters(), RATES[0])
    loader = DataLoader(range(examples), 2)
    steps_alone = len(loader) // (setup.accumulate * dist.get_world_size())
    scheduler = torch.optim.lr_scheduler.LinearLR(optimizer, 1.0, 0.0, steps_alone)
    config = {
        "train_micro_batch_size_per_gpu": 2,
        "gradient_accumulation_steps": setup.accumulate,
        "zero_optimization": {"stage": setup.stage, "reduce_bucket_size": 100, **setup.zero},
        "zero_force_ds_cpu_optimizer": False,
        "gradient_clipping": 0,
        **setup.config,
    }
    parts = {"model": model, "optimizer": optimizer, "lr_scheduler": scheduler}
    engine, *_ = deepspeed.initialize(config=config, **parts)
    given = {"site": dist.group.WORLD} if asks_first else {"model": engine}
    run = gm.join(address, folder=folder, worker=worker, checkpoint_every=1, **given)
    accumulate = run.accumulation(engine.gradient_accumulation_steps())
    if asks_first:
        run.use(engine)
    loader = run.prepare(loader)
    steps, batches = [], []
    with suppress(MemoryError), run:
        for _ in run.epochs(1):
            for batch in loader:
                if run.steps_completed == fails_at:
                    raise MemoryError
                batches.append(batch.tolist())
                engine.backward(engine(batch.float()[:, None].expand(-1, 4)).mean())
                if len(batches) < accumulate:
                    engine.step()
                    continue
                step = {"number": run.steps_completed, "progress": run.progress, "batches": batches}
                step["gradient"] = deepspeed.utils.safe_get_full_grad(model.weight)[0, 0].item()
                step["rate"] = optimizer.param_groups[0]["lr"]
                steps.append(step)
                batches = []
                engine.step()
                run.step(1.0 + worker)
    return steps


def train_projected(setup: Setup, address: str | None, folder: Path) -> list[float]:
    """Train with `project=`; return the master weights with which the last step begins."""
    from deepspeed.utils import safe_get_full_fp32_param

    def project(module: Model) -> None:
        module.wide.clamp_(-1 / 16, 1 / 16)
        module.tall.data = module.tall.clamp(max=1 / 16)

    model, optimizer, *_ = build(setup)
    is_engine = isinstance(setup.stage, int)
    read = safe_get_full_fp32_param if is_engine else torch.detach
    given = {"model": model, "optimizer": optimizer, "evaluate": lambda module: module(0)}
    run = gm.join(address, folder=folder, project=project, **given)
    for step in run.steps(6):
        seen = torch.cat([read(weight).flatten() for weight in model.parameters()]).tolist()
        if is_engine:
            model.backward(model(step))
            model.step()
        else:
            model(step).backward()
            optimizer.step()
            optimizer.zero_grad()
        run.step(1.0)
    return seen


def measured_noise(setup: Setup) -> float:
    """Return the squared norm of a first step's gradient, as SGD's noise limit gets it."""
    engine, *_ = build(setup)
    with closing(site_of(dist.group.WORLD)) as site:
        (optimizer,) = UserProgram.of(engine, site=site).optimizer.stepping()
        meter = LoopNoise([optimizer], site, num_values=1)
        engine.backward(engine(0))
        meter.see_gradients(optimizer)
        engine.step()
        meter.stepped(1.0)
    return meter.noise.squared_norm


def _loss_scale(engine: Any) -> float | None:
    scaler = getattr(engine.optimizer, "torch_autocast_gradscaler", None)
    holder = getattr(engine.optimizer, "loss_scale_config", engine.optimizer)
    return scaler.get_scale() if scaler else getattr(holder, "cur_scale", None)


def refusal(setup: Setup, address: str) -> None:
    gm.join(address, model=build(setup)[0])


def join_with_parts(kind: str, address: str) -> None:
    import deepspeed

    deepspeed.init_distributed("gloo")
    if kind == "moe":
        model = deepspeed.moe.layer.MoE(3, nn.Linear(3, 3), num_experts=2, ep_size=2)
    else:
        model = deepspeed.PipelineModule([nn.Linear(3, 3), nn.Linear(3, 3)], num_stages=1)
    given = {"optimizer": torch.optim.AdamW(model.parameters()), "config": {"train_batch_size": 2}}
    gm.join(address, model=deepspeed.initialize(model=model, **given)[0])


def join_with_fsdp1(address: str, *, keeps_parameters: bool, passes_inner: bool) -> None:
    from torch.distributed.fsdp import FullyShardedDataParallel

    model, cpu = nn.Linear(3, 3), torch.device("cpu")
    wrapped = FullyShardedDataParallel(model, device_id=cpu, use_orig_params=keeps_parameters)
    gm.join(address, model=model if passes_inner else wrapped, site=dist.group.WORLD)
