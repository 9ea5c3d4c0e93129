"""An earlier round of a program's run loads with `from_pretrained`."""

import copy
import shutil
from pathlib import Path

import pytest
import torch
from peft import LoraConfig, PeftModel, get_peft_model
from tokenizers import Tokenizer, models
from transformers import AutoTokenizer, LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

import gossamer as gm
from harnesses.command_line import folder, gossamer
from harnesses.joining import coordinator
from harnesses.tiers import scheduled

__all__ = ["folder", "gossamer"]
METHOD, IDS = gm.DiLoCo(inner_steps=1), torch.arange(8)[None]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("kind", "finishes"), [("lora", False), ("frozen", True), *scheduled(("whole", False))]
)
def test_the_best_round_has_its_configuration_and_tokenizer(folder, gossamer, kind, finishes):
    sizes = {"hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 2, "vocab_size": 8}
    config = LlamaConfig(num_hidden_layers=1, tie_word_embeddings=kind == "whole", **sizes)
    model, logits = copy.deepcopy(base := LlamaForCausalLM(config)), {}
    model.lm_head.requires_grad_(kind != "frozen")
    if kind == "lora":
        model = get_peft_model(model, LoraConfig(use_dora=True, modules_to_save=["lm_head"]))
    optimizer = torch.optim.SGD(model.parameters(), 0.5)

    def evaluate(model):
        logits[run.rounds_completed] = model(IDS).logits
        return 1.0 + abs(run.rounds_completed - 2)

    url = (folder / "bucket").as_uri()
    with coordinator(Path("store"), METHOD, workers=1, rounds=6, measure_every=1) as address:
        run = gm.join(address, model=model, evaluate=evaluate, folder=url, checkpoint_every=1)
        words = Tokenizer(models.WordLevel({"a": 0, "b": 1}))
        run.inputs.tokenizer = PreTrainedTokenizerFast(tokenizer_object=words)  # as a Trainer does
        for _ in run.steps(6):
            model(IDS, labels=IDS).loss.backward()
            optimizer.step()
            run.step()
    for result in () if finishes else list(folder.rglob("worker-000/model")):
        shutil.rmtree(result)
    outcome = gossamer("export", url, "--best", "--out=best")
    assert outcome.code == 0 and "strict=False" not in outcome.out + outcome.err
    if kind == "lora":
        loaded = PeftModel.from_pretrained(base, "best")
    else:
        loaded = LlamaForCausalLM.from_pretrained("best")
    torch.testing.assert_close(loaded(IDS).logits, logits[2])
    assert AutoTokenizer.from_pretrained("best").convert_tokens_to_ids("b") == 1
