"""Trainers at two sites upload each save once, to a mock of the hub."""

import threading
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from huggingface_hub import HfApi
from safetensors.torch import load_file
from torch import nn
from transformers import PretrainedConfig, Trainer, TrainerCallback, TrainingArguments

import gossamer as gm
from gossamer.integrations import GossamerCallback
from harnesses.joining import PATIENCE_S, coordinator_and_syncers
from harnesses.polling import wait_until

pytestmark = pytest.mark.extended


class Model(nn.Module):
    config = PretrainedConfig()  # for the model card

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.zeros(1))

    def forward(self, labels):
        return {"loss": (self.weight - labels).square().mean()}


class SavesSecond(TrainerCallback):
    """Holds a site until the other has saved the step in their common folder."""

    def on_step_end(self, args, state, control, **_):
        if control.should_save:
            saved = Path(args.output_dir, f"checkpoint-{state.global_step}/trainer_state.json")
            wait_until(saved.exists)


@pytest.fixture
def uploads(monkeypatch):
    """The folder, the commit message and the weight of each upload."""
    seen = []

    def upload_folder(_, *, folder_path, commit_message, **others):
        weight = load_file(Path(folder_path, "model.safetensors"))["weight"].item()
        seen.append((Path(folder_path).name, commit_message, weight))
        done = Future()
        done.set_result(None)
        return done

    monkeypatch.setattr(HfApi, "upload_folder", upload_folder)
    monkeypatch.setattr(HfApi, "create_repo", lambda *_, **__: SimpleNamespace(repo_id="a/model"))
    return seen


@pytest.mark.parametrize("folders", [("first", "second"), ("first", "first")])
def test_the_first_site_uploads_each_save_and_the_final_model(tmp_path, uploads, folders):
    building = threading.Lock()  # Accelerate's state is global
    built = threading.Barrier(2, timeout=PATIENCE_S)

    def train(worker):
        run = gm.join(address, worker=worker, folder=tmp_path / f"run-{worker}")
        callbacks = [GossamerCallback(run, shard=True)]
        if worker == 0 and folders[0] == folders[1]:
            callbacks.append(SavesSecond())
        with building:
            arguments = TrainingArguments(
                str(tmp_path / folders[worker]), max_steps=8, save_steps=3, push_to_hub=True,
                per_device_train_batch_size=1, learning_rate=0.1, report_to="none",
                disable_tqdm=True, use_cpu=True,
            )  # fmt: skip
            examples = [{"labels": 5.0 + n} for n in range(16)]
            trainer = Trainer(Model(), arguments, None, examples, callbacks=callbacks)
        built.wait()
        trainer.train()
        return trainer.push_to_hub("the end"), trainer.model.weight.item()

    method = gm.DiLoCo(inner_steps=4)
    with (
        coordinator_and_syncers(tmp_path, method, workers=2, rounds=None) as address,
        ThreadPoolExecutor(2) as threads,
    ):
        _, (commit, weight) = threads.map(train, range(2), timeout=PATIENCE_S)
    saves = [f"Training in progress, step {step}" for step in (3, 6, 8)]
    assert [upload[:2] for upload in uploads] == [("first", text) for text in [*saves, "the end"]]
    assert uploads[-1][2] == weight
    assert commit.commit_url.endswith("/a/model/commit/main")
    assert load_file(tmp_path / folders[1] / "model.safetensors")["weight"].item() == weight
