"""What could not be saved after the last round is refused before the first."""

import errno
import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor

import gossamer as gm
from gossamer.cluster.job import Job
from gossamer.cluster.net.channels import ProcessLink
from gossamer.cluster.process.worker import WorkerProcess
from gossamer.comm.context import MethodState
from gossamer.comm.state import check_state
from gossamer.tasks.causal_lm import CausalLMTask, find_decoder
from gossamer.tasks.data.tokenizer import shipped_tokenizer
from gossamer.tasks.models.adapters import LoRA
from gossamer.training import trial_export
from gossamer.training.settings import Training
from harnesses.joining import coordinator
from harnesses.toy_tasks import TinyMLP

METHOD = gm.LocalSGD(inner_steps=1)
REFUSAL = "a trial of Misnamed.export has failed with KeyError: 'weights'"


class Misnamed(TinyMLP):
    """A task whose export asks for a tensor that the model lacks."""

    def export(self, state: Mapping[str, Tensor], folder: Path) -> None:
        torch.save(state["weights"], folder / "weights.pt")


def test_a_simulation_with_a_folder_tries_the_export(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    given: dict[str, Any] = {"method": METHOD, "task": Misnamed(), "workers": 1, "rounds": 1}
    gm.simulate(**given)
    with pytest.raises(gm.ConfigError, match=REFUSAL):
        gm.simulate(**given, checkpoint_dir=tmp_path, checkpoint_every=1)
    monkeypatch.setattr(trial_export, "WHOLE_BYTES_MAX", 0)  # too large to be written for a trial
    gm.simulate(**given, checkpoint_dir=tmp_path, checkpoint_every=1)


def test_a_worker_tries_the_export_before_it_joins(tmp_path: Path) -> None:
    job = Job(METHOD, Misnamed(), Training(workers=1, rounds=1))
    with pytest.raises(gm.ConfigError, match=REFUSAL):
        WorkerProcess(job, ProcessLink("127.0.0.1:1"), folder=tmp_path)


def test_a_full_temporary_folder_is_no_fault_of_the_model() -> None:
    def write(folder: Path) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    assert trial_export.failure_of(write) is None
    assert "FileNotFoundError" in str(trial_export.failure_of(lambda to: (to / "a").read_text()))


@pytest.mark.parametrize("kind", ["own", "config", "lora"])
def test_a_language_model_is_tried_without_its_weights(tmp_path: Path, kind: str) -> None:
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
    config = {"model_type": "llama", "vocab_size": 2048, "num_attention_heads": 2, **sizes}
    (file := tmp_path / "config.json").write_text(json.dumps(config))
    given: dict[str, Any] = {} if kind == "own" else {"model": file}
    if kind == "lora":
        decoder = find_decoder(file, shipped_tokenizer())
        (base := tmp_path / "base").mkdir()
        decoder.write(decoder.build().state_dict(), base)
        given = {"model": base, "lora": LoRA(rank=1)}
    (out := tmp_path / "out").mkdir()
    CausalLMTask(**given).try_export(out)
    assert list(out.glob("*config.json")) and (out / "tokenizer.json").is_file()
    assert not any(load_file(path) for path in out.glob("*.safetensors"))


def test_a_folder_that_cannot_be_made_is_refused_before_the_first_step(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with coordinator(tmp_path, METHOD, workers=1, rounds=1, linger_s=0.0) as address:
        run = gm.join(address, method=METHOD, model=torch.nn.Linear(1, 1), folder=tmp_path / "file")
        with pytest.raises(gm.ConfigError, match=r"cannot write to .* give another folder"), run:
            pass


@dataclass(kw_only=True)
class Odd(MethodState):
    """A state with one tensor."""

    value: Tensor


@pytest.mark.parametrize(
    "value", [torch.ones(2, dtype=torch.complex128), torch.ones(2).to_sparse()]
)
def test_a_state_that_no_checkpoint_can_hold_is_refused(value: Tensor) -> None:
    _, (replica,) = Job(METHOD, TinyMLP(), Training()).build_engine().new_replicas(1)
    with pytest.raises(gm.ConfigError, match=r"Odd.value: .* neither saved nor sent"):
        check_state(Odd(value=value), replica)
