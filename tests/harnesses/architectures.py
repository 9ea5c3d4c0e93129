"""Tiny architectures of Transformers, with data on which their held-out loss soon rises.

    python -m harnesses.architectures NAME=FOLDER ...

loads each folder with its architecture's class, and prints the held-out losses as JSON.
"""

import json
import sys
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
import transformers as hf

Rows = list[dict[str, Any]]

BLOCKS = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1}
BLOCKS |= {"num_attention_heads": 2}
TEXT: dict[str, Any] = BLOCKS | {"vocab_size": 20, "num_key_value_heads": 2}
VISION: dict[str, Any] = BLOCKS | {"image_size": 8, "patch_size": 4}


def tokens(label: int) -> Rows:
    labels = torch.tensor([-100] + 3 * [10 + label])  # no token predicts the first
    return [{"input_ids": torch.arange(3, 7).roll(shift), "labels": labels} for shift in range(4)]


def sentences(label: int) -> Rows:
    return [row | {"labels": label} for row in tokens(0)]


def images(label: int) -> Rows:
    pixels = torch.linspace(-9, 9, 4 * 3 * 64).view(4, 3, 8, 8).sin()
    return [{"pixel_values": image, "labels": label} for image in pixels]


class Architecture(NamedTuple):
    """A model's class and configuration, and rows that contradict each other for 0 and 1."""

    kind: str
    config: Callable[[], Any]
    rows: Callable[[int], Rows] = tokens


def llava() -> Any:
    parts = {"vision_config": hf.CLIPVisionConfig(**VISION), "text_config": hf.LlamaConfig(**TEXT)}
    return hf.LlavaConfig(**parts, image_token_id=30)


EXPERTS: dict[str, Any] = TEXT | {"num_local_experts": 2, "num_experts_per_tok": 2}
ARCHITECTURES = {
    # Saved under the names that the tensors have in memory.
    "llama": Architecture(
        "LlamaForCausalLM", lambda: hf.LlamaConfig(**TEXT, tie_word_embeddings=True)
    ),
    "gpt2": Architecture(
        "GPT2LMHeadModel", lambda: hf.GPT2Config(vocab_size=20, n_embd=8, n_layer=1, n_head=2)
    ),
    "bert": Architecture("BertForSequenceClassification", lambda: hf.BertConfig(**TEXT), sentences),
    "resnet": Architecture(
        "ResNetForImageClassification",
        lambda: hf.ResNetConfig(embedding_size=4, hidden_sizes=[4], depths=[1], layer_type="basic"),
        images,
    ),
    # Renamed.
    "gpt-neox": Architecture("GPTNeoXForCausalLM", lambda: hf.GPTNeoXConfig(**TEXT, rotary_pct=1)),
    "llava": Architecture("LlavaForConditionalGeneration", llava),
    "vit": Architecture("ViTForImageClassification", lambda: hf.ViTConfig(**VISION), images),
    "dinov2": Architecture(
        "Dinov2ForImageClassification", lambda: hf.Dinov2Config(**VISION), images
    ),
    "swin": Architecture(
        "SwinForImageClassification",
        lambda: hf.SwinConfig(
            image_size=8, patch_size=4, embed_dim=8, depths=[1], num_heads=[2], window_size=2
        ),
        images,
    ),
    # With experts that are fused in memory.
    "mixtral": Architecture("MixtralForCausalLM", lambda: hf.MixtralConfig(**EXPERTS)),
    "qwen2-moe": Architecture(
        "Qwen2MoeForCausalLM",
        lambda: hf.Qwen2MoeConfig(
            **TEXT,
            num_experts=2,
            num_experts_per_tok=2,
            moe_intermediate_size=8,
            shared_expert_intermediate_size=8,
        ),
    ),
    "phimoe": Architecture("PhimoeForCausalLM", lambda: hf.PhimoeConfig(**EXPERTS)),
}


def build(name: str) -> Any:
    """Return an untrained model, with the same weights each time."""
    torch.manual_seed(0)
    return getattr(hf, ARCHITECTURES[name].kind)(ARCHITECTURES[name].config())


@torch.no_grad()
def held_out_loss(name: str, model: Any) -> float:
    return model.eval()(**hf.default_data_collator(ARCHITECTURES[name].rows(1))).loss.item()


def main(words: list[str]) -> None:
    losses = {}
    for name, _, folder in (word.partition("=") for word in words):
        model = getattr(hf, ARCHITECTURES[name].kind).from_pretrained(folder)
        losses[folder] = held_out_loss(name, model)
    print(json.dumps(losses))


if __name__ == "__main__":
    main(sys.argv[1:])
