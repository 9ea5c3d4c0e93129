"""Callbacks of Trainers that share an `output_dir` act once on each checkpoint that is saved."""

import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
import torch
from torch import nn
from transformers import Trainer, TrainerCallback, TrainingArguments

import gossamer as gm
from gossamer.integrations import GossamerCallback
from harnesses.joining import PATIENCE_S, coordinator_and_syncers

pytestmark = pytest.mark.extended


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1))

    def forward(self, labels):
        return {"loss": (self.weight - labels).square().mean()}


class Converting(TrainerCallback):
    """Moves each checkpoint's weights to another file, which works only once for each save."""

    def __init__(self, steps):
        self.steps = steps

    def on_save(self, args, state, control, **_):
        folder = Path(args.output_dir, f"checkpoint-{state.global_step}")
        (folder / "model.safetensors").replace(folder / "head.safetensors")
        self.steps.append(state.global_step)


def test_only_the_site_that_has_saved_a_checkpoint_converts_it(tmp_path):
    building = threading.Lock()  # Accelerate's state is global
    built = threading.Barrier(2, timeout=PATIENCE_S)
    converted = []

    def train(worker):
        run = gm.join(address, worker=worker, folder=tmp_path / f"run-{worker}")
        callbacks = [GossamerCallback(run, shard=True), Converting(converted)]
        with building:
            arguments = TrainingArguments(
                str(tmp_path / "out"), max_steps=8, save_steps=3, per_device_train_batch_size=1,
                report_to="none", disable_tqdm=True, use_cpu=True,
            )  # fmt: skip
            examples = [{"labels": 5.0 + n} for n in range(16)]
            trainer = Trainer(Model(), arguments, None, examples, callbacks=callbacks)
        built.wait()
        trainer.train()

    method = gm.DiLoCo(inner_steps=4)
    with (
        coordinator_and_syncers(tmp_path, method, workers=2, rounds=None) as address,
        ThreadPoolExecutor(2) as threads,
    ):
        list(threads.map(train, range(2), timeout=PATIENCE_S))
    assert converted == [3, 6, 8, 8]  # each site saves the run's last step
    weights = sorted(path.name for path in tmp_path.glob("out/checkpoint-*/*.safetensors"))
    assert weights == ["head.safetensors"] * 3
