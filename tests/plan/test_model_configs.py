"""The size of a Hugging Face `config.json` is the published size of its model."""

import json
import socket
import sys
from pathlib import Path
from typing import Any

import pytest

from gossamer.errors import ConfigError
from gossamer.lab.plan.estimate import alone
from gossamer.lab.plan.model import PlannedModel, count, planned_model
from gossamer.lab.plan.question import build_question

_KEYS = ("vocab_size", "hidden_size", "num_hidden_layers", "num_attention_heads")
_KEYS_OF_LLAMA = (*_KEYS, "num_key_value_heads", "intermediate_size", "head_dim")


def decoder(model_type: str | None, *sizes: int, **others: Any) -> dict[str, Any]:
    return {"model_type": model_type, **dict(zip(_KEYS_OF_LLAMA, sizes, strict=False)), **others}


LLAMA_2_7B = decoder("llama", 32_000, 4096, 32, 32, 32, 11_008)
NEMO = decoder("mistral", 131_072, 5120, 40, 32, 8, 14_336, 128)
GEMMA_2B = decoder("gemma", 256_000, 2048, 18, 8, 1, 16_384, 256)


def planned(values: dict[str, Any], folder: Path) -> PlannedModel:
    (folder / "config.json").write_text(json.dumps(values), encoding="utf-8-sig")
    return planned_model(str(folder))


@pytest.mark.parametrize(
    ("values", "total"),
    [
        (LLAMA_2_7B, 6_738_415_616),
        (GEMMA_2B, 2_506_172_416),
        (decoder("qwen2", 151_936, 896, 24, 14, 2, 4864, tie_word_embeddings=True), 494_032_768),
        ({"model_type": "gpt2"}, 124_439_808),
        ({"model_type": "t5"}, 60_506_624),  # small
        ({"model_type": "bart"}, 406_291_456),  # large
        ({"model_type": "bert", "architectures": ["BertModel"]}, 109_482_240),
        (
            {"model_type": "llava", "text_config": {**LLAMA_2_7B, "vocab_size": 32_064}},
            7_063_427_072,
        ),
    ],
)
def test_a_dense_model_has_its_published_size(
    values: dict[str, Any], total: int, tmp_path: Path
) -> None:
    model = planned(values, tmp_path)
    assert model.num_parameters == model.num_active == total
    assert count(model.shape) == pytest.approx(total, rel=0.01)


@pytest.mark.parametrize(
    ("model_type", "total", "active"),
    [  # the defaults of these configurations are Mixtral 8x7B, Qwen1.5-MoE, DeepSeek-V3 and Jamba
        ("mixtral", 46.7e9, 12.9e9),
        ("qwen2_moe", 14.3e9, 2.7e9),
        ("deepseek_v3", 671e9, 37e9),
        ("jamba", 52e9, 12e9),
    ],
)
def test_a_mixture_of_experts_has_its_published_sizes(
    model_type: str, total: float, active: float, tmp_path: Path
) -> None:
    model = planned({"model_type": model_type}, tmp_path)
    assert (model.num_parameters, model.num_active) == pytest.approx((total, active), rel=0.02)


def test_active_parameters_take_the_time_and_all_take_memory() -> None:
    asked = {"tokens": "1T", "sites": [{"gpus": "8xH100"}] * 2, "network": "1Gb/s"}
    sparse, dense = (build_question({**asked, "parameters": size}) for size in ("30B-A3B", "30B"))
    assert 10 * sparse.step_times()[0] == pytest.approx(dense.step_times()[0])
    one, other = (alone(question, question.sites[0]) for question in (sparse, dense))
    assert (10 * one.time_s, one.memory) == pytest.approx((other.time_s, other.memory))
    with pytest.raises(ConfigError, match="at most all are active"):
        planned_model("3B-A30B")


def test_quantization_kernels_and_own_code_are_ignored(tmp_path: Path) -> None:
    (tmp_path / "own.py").write_text("raise SystemExit('the code was run')")
    others = {
        "auto_map": {"AutoConfig": "own.Config", "AutoModelForCausalLM": "own.Model"},
        "architectures": ["Model"],
        "quantization_config": {"quant_method": "gptq", "bits": 4},
        "attn_implementation": "kernels-community/flash-attn",
    }
    assert planned({"model_type": "gpt2", **others}, tmp_path).num_parameters == 124_439_808
    with pytest.raises(ConfigError, match=r"model_type 'own' \(the model's own code is never run"):
        planned({"model_type": "own", **others}, tmp_path)


def test_a_part_that_is_named_is_not_fetched(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    for name in ("getaddrinfo", "create_connection"):
        monkeypatch.setattr(socket, name, lambda *_, **__: pytest.fail("the network was used"))
    with pytest.raises(ConfigError, match="cannot build this upernet"):
        planned({"model_type": "upernet", "backbone": "some/backbone"}, tmp_path)


def test_infinity_is_read_as_transformers_writes_it(tmp_path: Path) -> None:
    values = {"model_type": "mamba2", "time_step_limit": [0.0, {"__float__": "Infinity"}]}
    assert planned(values, tmp_path).num_parameters == pytest.approx(7.3e9, rel=0.01)  # Codestral


@pytest.mark.parametrize(
    ("values", "why"),
    [
        ({"hidden_size": 768}, "it has no model_type"),
        ({"model_type": "kimi"}, "does not know the model_type 'kimi'(?!.*mimi)"),
        ({"model_type": ["x"]}, "does not know the model_type"),
        ({"model_type": "gpt2", "n_embd": "wide"}, "cannot build this gpt2"),
        ({"model_type": "gpt2", "n_head": 0}, "cannot build this gpt2"),
        ({"model_type": "gpt2", "n_layer": 10**9}, "n_layer is 1000000000, and at most 1000"),
    ],
)
def test_what_cannot_be_counted_is_one_line(
    values: dict[str, Any], why: str, tmp_path: Path
) -> None:
    with pytest.raises(ConfigError, match=f"{why}.*--parameters.*such as 7B") as raised:
        planned(values, tmp_path)
    assert "\n" not in str(raised.value) and len(str(raised.value)) < 600


def test_llamas_are_counted_without_transformers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "transformers", None)
    configs = (LLAMA_2_7B, {**LLAMA_2_7B, "model_type": None}, NEMO, GEMMA_2B)
    totals = [planned(values, tmp_path).num_parameters for values in configs]
    assert totals == [6_738_415_616, 6_738_415_616, 12_247_782_400, 2_506_172_416]
    with pytest.raises(ConfigError, match="a gpt_neox needs transformers; install it with"):
        planned({**NEMO, "model_type": "gpt_neox"}, tmp_path)
