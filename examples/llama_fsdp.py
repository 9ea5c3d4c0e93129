r"""A Hugging Face Llama, sharded by FSDP2 at each site, with any of the four systems.

This starts two sites of two processes each:

    gossamer launch --method decoupled_diloco:inner_steps=10,outer=auto --workers 2 \
        --out runs/fsdp -- torchrun --standalone --nproc-per-node 2 examples/llama_fsdp.py

A site trains on GPUs if it sees one for each of its processes, and otherwise on the CPU. To use a
single GPU, write `--nproc-per-node 1`; with four, `--gpus 2` gives each site its own.

You can also name `factored_gossip` or `gasloc`, or `local_mixvr-stable` without `outer=auto`.
It takes about two minutes, and each site saves the model in runs/fsdp/worker-NNN/model.
"""

import os
from itertools import chain, repeat

import small_llama
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader

import gossamer as gm

BATCH = 2  # sequences per rank
STEPS = 40


def own_device() -> torch.device:
    """Return this process's GPU; the CPU if there are too few, as NCCL's ranks cannot share one."""
    num_gpus, num_ranks = torch.cuda.device_count(), int(os.environ["LOCAL_WORLD_SIZE"])
    if num_gpus >= num_ranks:
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
        torch.cuda.set_device(device)
        return device
    if num_gpus:
        print(f"too few GPUs, so training on the CPU; --nproc-per-node {num_gpus} would use them")
    return torch.device("cpu")


def main() -> None:
    device = own_device()
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    text = small_llama.shipped_text()
    tokenizer = small_llama.make_tokenizer(text)
    data, _ = small_llama.make_data(text, tokenizer)
    blocks = torch.stack([example["input_ids"] for example in data])

    model = small_llama.make_model(tokenizer).to(device)
    mesh = init_device_mesh(device.type, (dist.get_world_size(),))
    for layer in model.model.layers:
        fully_shard(layer, mesh=mesh)
    fully_shard(model, mesh=mesh)

    run = gm.join(model=model)
    if run.method.makes_own_steps:  # local_mixvr takes only the learning rate
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    else:
        optimizer = torch.optim.AdamW(model.parameters(), lr=2e-3)

    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, STEPS)
    run.use(model, optimizer=optimizer)
    loader = DataLoader(blocks, BATCH, shuffle=True, drop_last=True)
    loader, scheduler = run.prepare(loader, scheduler)
    batches = chain.from_iterable(repeat(loader))  # epoch after epoch
    for _ in run.steps(STEPS):
        tokens = next(batches).to(device)

        def closure(tokens: torch.Tensor = tokens) -> torch.Tensor:
            optimizer.zero_grad()
            loss = model(input_ids=tokens, labels=tokens).loss
            loss.backward()
            return loss

        if run.method.makes_own_steps:
            run.step(closure)
            scheduler.step()
        else:
            loss = optimizer.step(closure)
            scheduler.step()
            run.step(loss)
    if dist.get_rank() == 0:
        print(f"training loss in the last round: {run.summary['train_loss']:.3f}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
