"""Sites that train one small model with DeepSpeed, FSDP2 or neither.

Each rank is forked from a server that has imported DeepSpeed, which takes seconds.
"""

import gc
import multiprocessing
import os
import warnings
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from dataclasses import dataclass, field
from multiprocessing.connection import wait
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch import Tensor, nn

import gossamer as gm
from gossamer.comm.mixing.fragments import equal_fragments
from gossamer.program.engine.exchange import Exchange
from gossamer.program.ranks.process_group import site_of
from gossamer.program.state.state_device import ANYWHERE
from gossamer.program.zero.parameters import ZeroParameters
from gossamer.program.zero.partitions import partitions_of
from harnesses.joining import PATIENCE_S, coordinator_and_syncers
from harnesses.turns import merging_during_steps

DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}
# Stage 0 takes a step without gradients as it begins, in which weights would decay.
ADAMW = {"lr": 0.02, "eps": 0.01, "weight_decay": 0.0}
TOKENS, BATCH = 37, 12


@dataclass
class Plan:
    """A site. Without a `stage` it is a plain process, or several with FSDP2."""

    stage: int | None = None
    ranks: int = 2
    precision: str = "fp32"
    accumulate: int = 1
    zero: dict[str, Any] = field(default_factory=dict)
    config: dict[str, Any] = field(default_factory=dict)


class Tied(nn.Module):
    """A model with tied weights, odd sizes, tensors of one value, and a frozen layer."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding, self.hidden = nn.Embedding(TOKENS, 7), nn.Linear(7, 5)
        self.frozen, self.head = nn.Linear(5, 7).requires_grad_(False), nn.Linear(7, TOKENS)
        self.head.weight = self.embedding.weight
        self.gain = nn.Parameter(torch.ones(1))
        for weight in self.parameters():  # so that all precisions begin alike
            weight.data.copy_(weight.bfloat16())

    def forward(self, tokens: Tensor) -> Tensor:
        hidden = self.frozen(self.hidden(self.embedding(tokens)).tanh()) * self.gain
        return nn.functional.cross_entropy(self.head(hidden).float(), (tokens + 1) % TOKENS)


def configuration(plan: Plan) -> dict[str, Any]:
    """Return DeepSpeed's configuration; in stage 3 some parameters are persistent."""
    zero = {"stage": plan.stage, "reduce_bucket_size": 1000, "overlap_comm": False}
    zero |= {"sub_group_size": 20, "stage3_param_persistence_threshold": 36}
    return {
        "train_micro_batch_size_per_gpu": BATCH // plan.ranks // plan.accumulate,
        "gradient_accumulation_steps": plan.accumulate,
        "gradient_clipping": 0.0,
        "bf16": {"enabled": plan.precision == "bf16"},
        "fp16": {"enabled": plan.precision == "fp16", "initial_scale_power": 6},
        "zero_force_ds_cpu_optimizer": False,
        "zero_optimization": zero | {"stage3_gather_16bit_weights_on_model_save": True} | plan.zero,
    } | plan.config


def optimizer_of(model: nn.Module) -> torch.optim.Optimizer:
    """Return AdamW with two groups, and an `eps` under which rounding errors stay small."""
    trained = [(n, weight) for n, weight in model.named_parameters() if weight.requires_grad]
    groups = [[w for n, w in trained if n.endswith("weight") is kind] for kind in (True, False)]
    return torch.optim.AdamW([{"params": group} for group in groups if group], **ADAMW)


def engine_of(model: nn.Module, plan: Plan) -> Any:
    """Return the engine of a model; it makes the optimizer if its configuration has one."""
    import deepspeed

    optimizer = None if "optimizer" in plan.config else optimizer_of(model)
    return deepspeed.initialize(model=model, optimizer=optimizer, config=configuration(plan))[0]


def batch_of(run: Any) -> Tensor:
    """Return this rank's part of the site's next batch."""
    generator = torch.Generator().manual_seed(1000 * run.worker + run.steps_completed)
    tokens = torch.randint(TOKENS, [BATCH], generator=generator)
    return tokens.chunk(dist.get_world_size())[dist.get_rank()]


def held_out_loss(model: nn.Module) -> float:
    with torch.no_grad():
        return float(model(torch.arange(TOKENS)))


def train(plan: Plan, out: Path, **joining: Any) -> dict[str, Any]:
    """Train `Tied`; return its losses, and its weights as the site's own library saves them."""
    from deepspeed.utils.zero_to_fp32 import get_fp32_state_dict_from_zero_checkpoint
    from torch.distributed.fsdp import fully_shard

    torch.manual_seed(0)
    model: Any = Tied()
    if plan.stage is not None:
        model = engine_of(model, plan)
        if plan.stage == 0:
            model.basic_optimizer.state.clear()  # which has counted a step without gradients
    else:
        model = fully_shard(model) if plan.ranks > 1 else model
        joining |= {"optimizer": (optimizer := optimizer_of(model)), "site": dist.group.WORLD}
    run = gm.join(model=model, evaluate=held_out_loss, **joining)
    for _ in run.steps(24):
        for tokens in batch_of(run).chunk(plan.accumulate):
            loss = model(tokens)
            if plan.stage is None:
                loss.backward()
                optimizer.step()
                optimizer.zero_grad()
            else:
                model.backward(loss)
                model.step()
        run.step(loss, num_samples=BATCH // plan.ranks)
    result: dict[str, Any] = {"loss": held_out_loss(model), "held_out": run.held_out[-1].loss}
    if plan.stage is None:
        named = model.state_dict().items()
        return result | {"weights": {n: w.full_tensor() if plan.ranks > 1 else w for n, w in named}}
    model.save_16bit_model(out)
    model.save_checkpoint(out)
    if plan.stage > 1:  # of stage 1, this function reads only some checkpoints, in part
        result["masters"] = get_fp32_state_dict_from_zero_checkpoint(out)
    return result | {"weights": torch.load(out / "pytorch_model.bin")}


def load_after_loop(plan: Plan, out: Path, **joining: Any) -> dict[str, Tensor]:
    """Train, and then give the engine the returned weights, as a program does with its best."""
    import deepspeed

    torch.manual_seed(0)
    engine = engine_of(Tied(), plan)
    run = gm.join(model=engine, **joining)
    for _ in run.steps(4):
        engine.backward(loss := engine(batch_of(run)))
        engine.step()
        run.step(loss, num_samples=1)
    torch.manual_seed(1)
    best = {name: own.data for name, own in Tied().named_parameters() if own.requires_grad}
    with deepspeed.zero.GatheredParameters(list(engine.module.parameters()), modifier_rank=0):
        for name, values in best.items():
            engine.module.get_parameter(name).data.copy_(values)
    run.keep_model()
    return best


def train_with_merges(plan: Plan, out: Path, **joining: Any) -> dict[str, Any]:
    """Do as `train` does, with at least one update between the steps."""
    with merging_during_steps() as shifts:
        result = train(plan, out, **joining)
    assert shifts
    return result


def fit_identity(plan: Plan, out: Path, **joining: Any) -> float:
    """Train a layer that is wide enough for partial merges; return its squared error."""
    from torch.distributed.fsdp import fully_shard

    torch.manual_seed(0)
    model: Any = nn.Linear(701, 701)
    basis = torch.randn(16, 701, dtype=DTYPES[plan.precision])
    if plan.stage is None:
        optimizer = optimizer_of(fully_shard(model))
        joining |= {"optimizer": optimizer, "site": dist.group.WORLD}
    else:
        model = engine_of(model, plan)
    run = gm.join(model=model, **joining)
    for _ in run.steps(240):
        inputs = basis[batch_of(run) % len(basis)]
        loss = 0.1 * (model(inputs) - inputs).square().mean()
        if plan.stage is None:
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
        else:
            model.backward(loss)
            model.step()
        run.step(loss, num_samples=len(inputs))
    with torch.no_grad():
        return float((model(basis) - basis).square().mean())


def _be_rank(
    program: Callable[..., Any], plan: Plan, rank: int, out: Path, joining: dict[str, Any]
) -> None:
    import deepspeed

    os.environ.update(RANK=str(rank), LOCAL_RANK=str(rank), WORLD_SIZE=str(plan.ranks))
    torch.set_num_threads(1)
    if hasattr(
        os, "SCHED_BATCH"
    ):  # on a busy machine gloo's threads spin for a preempted one's lock
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    gc.freeze()  # DeepSpeed collects often
    warnings.filterwarnings("ignore", "`torch.distributed", FutureWarning)  # of DeepSpeed's calls
    dist.init_process_group("gloo", f"file://{out}/store", rank=rank, world_size=plan.ranks)
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # which it would compile
    deepspeed.get_accelerator().is_fp16_supported = lambda: True  # it asks for fast kernels
    deepspeed.init_distributed("gloo")
    torch.save(program(plan, out, **joining), out / f"{rank}.pt")
    dist.barrier()


def run_sites(
    folder: Path, method: gm.Method | None, plans: Sequence[Plan], program: Any = train
) -> list[list[Any]]:
    """Return what `program` does on each rank of each site; without a method it trains alone."""
    forks = multiprocessing.get_context("forkserver")
    forks.set_forkserver_preload(["gossamer.program.run", "deepspeed", "torch._dynamo"])
    outs = [folder / f"site-{worker}" for worker in range(len(plans))]
    for out in outs:
        out.mkdir(parents=True)
    hub = method and coordinator_and_syncers(folder, method, workers=len(plans), rounds=None)
    running = {}
    with hub or nullcontext() as address, patch.dict(os.environ, DS_ACCELERATOR="cpu"):
        try:
            for worker, (plan, out) in enumerate(zip(plans, outs, strict=True)):
                joining = {"address": address, "worker": worker, "method": method} if method else {}
                for rank in range(plan.ranks):
                    given = program, plan, rank, out, joining | {"folder": folder}
                    (process := forks.Process(target=_be_rank, args=given)).start()
                    running[process.sentinel] = process
            while running:
                saved = set(folder.glob("worker-*/round-*"))
                ended = wait(list(running), PATIENCE_S)
                if not ended and set(folder.glob("worker-*/round-*")) != saved:
                    continue  # the machine is only busy
                assert ended, "the sites hang"
                (process := running.pop(ended[0])).join()
                assert process.exitcode == 0
        finally:
            for process in running.values():
                process.kill()
                process.join()
    each = zip(plans, outs, strict=True)
    return [[torch.load(out / f"{rank}.pt") for rank in range(plan.ranks)] for plan, out in each]


def fine_tune(plan: Plan, out: Path, *, lora: bool, **joining: Any) -> Tensor:
    """Train the run's `base`, which stage 3 loads under `zero.Init`; return its last logits."""
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForCausalLM
    from transformers.integrations import HfDeepSpeedConfig

    _while_alive = HfDeepSpeedConfig(configuration(plan))
    model = AutoModelForCausalLM.from_pretrained(joining["folder"] / "base")
    assert (model.lm_head.weight.numel() == 0) is (plan.stage == 3)
    engine = engine_of(get_peft_model(model, LoraConfig(r=3)) if lora else model, plan)
    run = gm.join(model=engine, **joining)
    for _ in run.steps(8):
        tokens = batch_of(run)[None]
        engine.backward(loss := engine(input_ids=tokens, labels=tokens).loss)
        engine.step()
        run.step(loss, num_samples=1)
    with torch.no_grad():
        return engine(input_ids=torch.arange(TOKENS)[None]).logits


def write_weights(plan: Plan, out: Path, folder: Path) -> None:
    """Assert that an engine computes as a plain model does after each kind of write."""
    torch.manual_seed(0)
    engine, site = engine_of(Tied(), plan), site_of(dist.group.WORLD)
    torch.manual_seed(0)
    plain = Tied().to(DTYPES[plan.precision])
    values = ZeroParameters(engine, partitions_of(engine, site), site, ANYWHERE)
    values.read()
    slots, named = range(len(values.shapes)), dict(plain.named_parameters())
    first = [named[name].detach().float().clone() for name in values.layout.names]

    def check(factor: float) -> None:
        for name, weight in zip(values.layout.names, first, strict=True):
            named[name].data.copy_(factor * weight)
        assert abs(held_out_loss(engine) - held_out_loss(plain)) < 1e-5

    check(1)
    exchange = Exchange(values, site, slots, torch.device("cpu"))
    whole = values.parts_in([slice(0, values.layout.numel)])
    exchange.write(whole, values.flat / 4, replaces=True)
    check(0.25)
    exchange.write(whole, values.flat / 4, replaces=False)
    check(0.5)
    for fragment in equal_fragments(values.layout, 7):
        parts = values.parts_in(fragment.slices)
        half = exchange.read(parts)
        exchange.write(parts, 2 * half, replaces=True)
        exchange.write(parts, half, replaces=False)
    check(1.5)
    site.barrier()
    with values.replaced_by(values.share_of(values.whole)):
        check(1)
    check(1.5)
    assert torch.equal(exchange.read(whole), 1.5 * values.flat)
    site.close()
