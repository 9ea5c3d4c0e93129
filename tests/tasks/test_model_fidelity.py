"""A recipe's loss is the model's own, and its export means the same to other programs."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch

from gossamer.cluster.model.writing import save_model
from gossamer.tasks.causal_lm import CausalLMTask
from gossamer.tasks.data.tokenizer import library
from gossamer.tasks.models.adapters import LoRA
from gossamer.tasks.models.portable import make_portable
from gossamer.training.forward_passes import check_parts
from gossamer.training.task import prediction_loss

WORDS = ["<s>", "</s>", "<turn>", "?", *"abcdefgh"]
TURN = WORDS.index("<turn>")
SIZES = {
    "vocab_size": len(WORDS), "hidden_size": 16, "intermediate_size": 8, "num_hidden_layers": 1,
    "num_attention_heads": 2, "num_key_value_heads": 2, "bos_token_id": 0, "eos_token_id": 1,
    "initializer_range": 0.3,
}  # fmt: skip
EXPERTS = {"model_type": "mixtral", "output_router_logits": True, "router_aux_loss_coef": 0.5}
ADAPTERS = LoRA(rank=2, target_modules=("q_proj",))
LINEAR = {"rope_type": "linear", "factor": 2.0}


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")
    Path("out").mkdir()


def save_base(**values: Any) -> Any:
    tokenizers, transformers = library("tokenizers"), library("transformers")
    words = tokenizers.Tokenizer(
        tokenizers.models.WordLevel({w: n for n, w in enumerate(WORDS)}, "?")
    )
    words.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    template = "{% for m in messages %}{{ m.content }} <turn> {% endfor %}"
    transformers.PreTrainedTokenizerFast(
        tokenizer_object=words,
        eos_token="</s>",
        additional_special_tokens=["<turn>"],
        chat_template={"default": template, "tool_use": "? " + template},
    ).save_pretrained("base")
    config = transformers.AutoConfig.for_model(**{"model_type": "llama", **SIZES, **values})
    torch.manual_seed(0)
    model = transformers.AutoModelForCausalLM.from_config(config)
    model.save_pretrained("base")
    return model


def read(path: str) -> Any:
    return json.loads(Path(path).read_text())


@pytest.mark.parametrize(
    ("values", "lora"),
    [
        ({}, None),
        (EXPERTS, None),
        (EXPERTS, ADAPTERS),
        (EXPERTS | {"output_router_logits": False}, None),
        ({"model_type": "jetmoe", "output_router_logits": True, "num_attention_heads": 4}, None),
        (
            {
                "model_type": "bamba",
                "z_loss_coefficient": 0.1,
                "mamba_n_heads": 2,
                "attn_layer_indices": [0],
            },
            None,
        ),
    ],
)
def test_the_loss_is_the_models_own(values: dict[str, Any], lora: LoRA | None) -> None:
    save_base(**values)
    task = CausalLMTask(model="base", lora=lora, sequence_length=8)
    model, ids = task.build(), torch.randint(len(WORDS), (4, 9))
    own, loss = model(input_ids=ids, labels=ids, use_cache=False), task.loss(model, ids)
    assert loss.item() == pytest.approx(own.loss.item(), abs=1e-5)
    trained = [each for each in model.parameters() if each.requires_grad]
    torch.testing.assert_close(
        torch.autograd.grad(loss, trained), torch.autograd.grad(own.loss, trained)
    )
    with torch.no_grad():
        plain = torch.nn.functional.cross_entropy(own.logits[:, :-1].mT, ids[:, 1:])
        torch.testing.assert_close(prediction_loss(task, model, ids), plain)
        check_parts(task, model, ids, 4)  # train.accumulate is not refused


def test_padding_is_not_in_the_balance_of_experts() -> None:
    save_base(**EXPERTS)
    rows = ({"prompt": "a " * (1 + n % 3), "completion": "b " * (1 + n % 2)} for n in range(60))
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    task = CausalLMTask(
        model="base", data="rows.jsonl", answers_only=True, sequence_length=8, eval_sequences=2
    )
    task.prepare(num_workers=1, seed=0, num_steps=1)
    model, batch = task.build(), task.train_batch(0, 0)
    assert not batch["attention_mask"].all()
    own = model(**{name: batch[name] for name in ("input_ids", "attention_mask", "labels")})
    assert task.loss(model, batch).item() == pytest.approx(own.loss.item(), abs=1e-5)


@pytest.mark.parametrize(
    ("model", "lora"), [("base", None), ("base", ADAPTERS), ("llama-nano", None)]
)
def test_an_export_stops_where_an_answer_ends(
    model: str, lora: LoRA | None, capsys: pytest.CaptureFixture[str]
) -> None:
    save_base()
    task, transformers = (
        CausalLMTask(model=model, tokenizer="base", lora=lora, sequence_length=8),
        library("transformers"),
    )
    task.export(task.build().state_dict(), Path("out"))
    assert ("GenerationConfig" in capsys.readouterr().err) is (lora is not None)
    if lora is None:
        loaded = transformers.AutoModelForCausalLM.from_pretrained("out")
    else:
        loaded = library("peft").AutoPeftModelForCausalLM.from_pretrained("out").merge_and_unload()
        loaded.generation_config = transformers.GenerationConfig.from_pretrained("out")
    for end in (TURN, 1):
        forced = {"sequence_bias": [[[end], 1e3]], "max_new_tokens": 5}
        assert loaded.generate(torch.tensor([[5]]), **forced).tolist() == [[5, end]]
    before, after = map(transformers.AutoTokenizer.from_pretrained, ("base", "out"))
    assert after.chat_template == before.chat_template
    assert after.all_special_tokens == before.all_special_tokens
    written = read("out/tokenizer_config.json")
    assert written["tokenizer_class"] == "PreTrainedTokenizerFast"
    assert written["additional_special_tokens"] == ["<turn>"]


def test_recipes_and_programs_write_the_keys_of_transformers_4() -> None:
    model = save_base(rope_theta=5e5, rope_scaling=dict(LINEAR))
    for task in (CausalLMTask(model="base"), None):
        save_model(Path("out"), model, model.state_dict(), task)
        expected = {"rope_theta": 5e5, "rope_scaling": LINEAR, "torch_dtype": "float32"}
        assert read("out/config.json").items() >= expected.items()


@pytest.mark.parametrize(
    ("kind", "former"),
    [
        ("gpt_neox", {"rotary_emb_base": 777, "rotary_pct": 0.5}),
        ("phi", {"rope_theta": 777.0, "partial_rotary_factor": 0.25, "rope_scaling": LINEAR}),
        ("gemma3", {"rope_theta": 777.0, "rope_local_base_freq": 55.0, "rope_scaling": LINEAR}),
        ("qwen3_moe", {"num_experts": 16}),
    ],
)
def test_former_keys_come_back_and_version_5_reads_the_same(
    kind: str, former: dict[str, Any]
) -> None:
    configs, is_nested = library("transformers").AutoConfig, kind == "gemma3"
    given = json.loads(json.dumps({"text_config": former} if is_nested else former))
    configs.for_model(kind, **given).save_pretrained("plain")
    shutil.copy("plain/config.json", "out")
    make_portable(Path("out"))
    written = read("out/config.json")
    assert (written["text_config"] if is_nested else written).items() >= former.items()
    one, other = (configs.from_pretrained(name).get_text_config() for name in ("plain", "out"))
    assert one.rope_parameters == other.rope_parameters
