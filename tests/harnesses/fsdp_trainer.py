"""Sites of two ranks, each a Hugging Face Trainer with FSDP2 on CPUs.

python -m harnesses.fsdp_trainer ADDRESS FOLDER NUM_SITES
"""

import multiprocessing.connection
import os
import sys
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from accelerate import PartialState
from accelerate.utils import DistributedType
from safetensors.torch import save_file
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

import gossamer as gm
from gossamer.integrations import GossamerCallback

RANKS, STEPS, LEARNING_RATE = 2, 6, 0.1
TEXT = torch.arange(8)


def build() -> Any:
    torch.manual_seed(0)
    sizes = {"vocab_size": 21, "hidden_size": 8, "intermediate_size": 7, "num_hidden_layers": 1}
    return LlamaForCausalLM(LlamaConfig(**sizes, num_attention_heads=2, tie_word_embeddings=True))


def be_rank(address: str, folder: Path, worker: int, rank: int) -> None:
    sizes = dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(RANKS))
    os.environ.update(sizes, RANK=str(rank), LOCAL_RANK=str(rank), MASTER_ADDR="127.0.0.1")
    torch.set_num_threads(1)
    dist.init_process_group("gloo", f"file://{folder}/store-{worker}", rank=rank, world_size=RANKS)
    arguments = TrainingArguments(
        str(folder / f"out-{worker}"), max_steps=STEPS, per_device_train_batch_size=1, optim="sgd",
        learning_rate=LEARNING_RATE, lr_scheduler_type="constant", max_grad_norm=0, fsdp=True,
        fsdp_config={"version": 2}, eval_strategy="steps", eval_steps=2, save_steps=2,
        load_best_model_at_end=True, report_to="none", disable_tqdm=True, use_cpu=True,
    )  # fmt: skip
    # Accelerate chooses FSDP only among GPUs, though it works on the CPU.
    PartialState().distributed_type = DistributedType.MULTI_GPU
    rows = [{"input_ids": TEXT, "labels": TEXT}] * 32
    run = gm.join(address, worker=worker, folder=folder, site=dist.group.WORLD)
    trainer = Trainer(build(), arguments, None, rows, rows[:2], callbacks=[GossamerCallback(run)])
    trainer.train()
    # This fails unless FSDP2 has sharded them.
    weights = {name: own.full_tensor().detach() for name, own in trainer.model.named_parameters()}
    save_file(weights, folder / f"weights-{worker}-{rank}.safetensors")
    dist.destroy_process_group()


def main(address: str, folder: Path, num_sites: int) -> None:
    forks = multiprocessing.get_context("fork")
    places = [(worker, rank) for worker in range(num_sites) for rank in range(RANKS)]
    ranks = [forks.Process(target=be_rank, args=(address, folder, *place)) for place in places]
    for process in ranks:
        process.start()
    running = {process.sentinel: process for process in ranks}
    try:
        while running:
            ended = running.pop(multiprocessing.connection.wait(list(running))[0])
            ended.join()
            assert ended.exitcode == 0
    finally:
        for process in running.values():
            process.kill()


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]))
