"""Models that save themselves: adapters that PEFT loads, and failures that are found early."""

import copy
from pathlib import Path
from typing import Any

import pytest
import torch
from peft import LoraConfig, PeftModel, PromptTuningConfig, get_peft_model
from torch import nn
from transformers import LlamaConfig, LlamaForCausalLM

import gossamer as gm
from gossamer.cluster.model.writing import saving_failure
from gossamer.training import trial_export
from harnesses.joining import coordinator
from harnesses.notices import noticed

pytestmark = pytest.mark.filterwarnings("ignore::UserWarning:peft")

METHOD = gm.DiLoCo(inner_steps=2)
TEXT = torch.arange(16).view(2, 8)
LORA: dict[str, Any] = {"r": 2, "target_modules": ["q_proj"]}
ADAPTERS = {
    "lora": lambda: LoraConfig(**LORA),
    "tied": lambda: LoraConfig(**LORA, modules_to_save=["embed_tokens"], ensure_weight_tying=True),
    "tokens": lambda: LoraConfig(**LORA, trainable_token_indices=[1, 2]),
    "dora": lambda: LoraConfig(r=2, target_modules=["embed_tokens"], use_dora=True),
    "prompt": lambda: PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2),
}


def llama() -> Any:
    sizes = {"vocab_size": 20, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
    return LlamaForCausalLM(LlamaConfig(**sizes, num_attention_heads=2, tie_word_embeddings=True))


def train(model: Any, folder: Path) -> None:
    optimizer = torch.optim.SGD([own for own in model.parameters() if own.requires_grad], 1.0)
    with (
        coordinator(folder, METHOD, workers=1, rounds=1, linger_s=0.0) as address,
        gm.join(address, method=METHOD, model=model, optimizer=optimizer, folder=folder) as run,
    ):
        while not run.over:
            optimizer.zero_grad()
            model(input_ids=TEXT, labels=TEXT).loss.backward()
            optimizer.step()
            run.step()


@pytest.mark.extended
@pytest.mark.parametrize("kind", ADAPTERS)
def test_a_peft_model_ends_as_an_adapter_that_peft_loads(tmp_path: Path, kind: str) -> None:
    base = llama()
    model = get_peft_model(copy.deepcopy(base), ADAPTERS[kind]())
    before = model(input_ids=TEXT).logits
    train(model, tmp_path)
    loaded = PeftModel.from_pretrained(base, tmp_path / "worker-000/model")
    trained = model.eval()(input_ids=TEXT).logits
    assert not torch.equal(trained, before)
    torch.testing.assert_close(loaded(input_ids=TEXT).logits, trained)


def test_a_model_that_cannot_save_itself_is_named_before_its_first_step(tmp_path: Path) -> None:
    model = llama()
    model.generation_config.temperature = 0.6  # without `do_sample`, as in many public models
    with coordinator(tmp_path, METHOD, workers=1, rounds=1, linger_s=0.0) as address:
        run = gm.join(address, method=METHOD, model=model, folder=tmp_path)
        with noticed("model_not_savable", match="trial of LlamaForCausalLM.save_pre.*temperature"):
            run.start()
        while run.step():
            pass
        run.finish()


@pytest.mark.parametrize("kind", [None, *ADAPTERS])
def test_the_trial_of_a_large_model_writes_no_weights(
    kind: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trial_export, "WHOLE_BYTES_MAX", 0)
    model = llama() if kind is None else get_peft_model(llama(), ADAPTERS[kind]())
    save, sizes = model.save_pretrained, set()

    def save_pretrained(folder: str, state_dict: dict[str, torch.Tensor]) -> None:
        save(folder, state_dict=state_dict)
        sizes.update([0, *(tensor.numel() for tensor in state_dict.values())])

    monkeypatch.setattr(model, "save_pretrained", save_pretrained)
    assert saving_failure(model) is None and max(sizes) <= 1
    if kind is None:
        model.config.scale = torch.nn.Identity()
        assert "not JSON serializable" in str(saving_failure(model))


def test_a_large_model_of_another_kind_is_not_tried(monkeypatch: pytest.MonkeyPatch) -> None:
    class Broken(nn.Linear):
        def save_pretrained(self, folder: str) -> None:
            raise KeyError("config")

    assert saving_failure(Broken(2, 2)) == "KeyError: 'config'"
    monkeypatch.setattr(trial_export, "WHOLE_BYTES_MAX", 0)
    assert saving_failure(Broken(2, 2)) is None
