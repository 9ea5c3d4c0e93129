"""A Hugging Face Trainer with FSDP2 trains between sites as one process does alone."""

import os
import subprocess
import sys
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file
from transformers import LlamaForCausalLM

import gossamer as gm
from harnesses import fsdp_trainer
from harnesses.fsdp_trainer import LEARNING_RATE, RANKS, STEPS, TEXT, build
from harnesses.joining import PATIENCE_S, coordinator


@pytest.mark.extended
@pytest.mark.processes
def test_sites_of_sharded_trainers_end_with_the_model_of_plain_sgd(tmp_path: Path) -> None:
    """All examples are equal, so no division of them changes a step."""
    method = gm.DiLoCo(inner_steps=2, outer_learning_rate=1.0, outer_momentum=0.0)
    environment = {**os.environ, "PYTHONPATH": str(Path(fsdp_trainer.__file__).parents[1])}
    with coordinator(tmp_path, method, workers=2, rounds=None, linger_s=0.0) as address:
        command = [sys.executable, "-m", fsdp_trainer.__name__, address, tmp_path, "2"]
        subprocess.run(command, check=True, env=environment, timeout=PATIENCE_S)

    alone = build()
    optimizer = torch.optim.SGD(alone.parameters(), LEARNING_RATE)
    for _ in range(STEPS):
        optimizer.zero_grad()
        alone(TEXT[None], labels=TEXT[None]).loss.backward()
        optimizer.step()
    expected = dict(alone.named_parameters())
    of_ranks = [load_file(path) for path in tmp_path.glob("weights-*.safetensors")]
    assert len(of_ranks) == 2 * RANKS
    saved = LlamaForCausalLM.from_pretrained(tmp_path / "worker-000/model")
    for weights in (*of_ranks, dict(saved.named_parameters())):
        torch.testing.assert_close(weights, expected)
