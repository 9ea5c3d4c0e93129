"""Tiny models of the kinds that programs train, and a new process that loads them as advised.

    python -m harnesses.model_kinds FOLDER

runs each `FOLDER/KIND/advice*.py` where `model` is that kind's untrained base, and saves the
outputs of the model that results, or the error, beside it.
"""

import sys
import tempfile
import traceback
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

import peft
import torch
import transformers as hf
from huggingface_hub import PyTorchModelHubMixin
from safetensors.torch import load_file, save_file
from tokenizers import Tokenizer, models
from torch import Tensor, nn

IDS = torch.arange(16).view(2, 8)
IMAGES = torch.linspace(-1, 1, 2 * 3 * 64).view(2, 3, 8, 8).sin()
SIZES: dict[str, Any] = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 2}
SIZES |= {"num_attention_heads": 2, "vocab_size": 20, "initializer_range": 0.3}


class Kind(NamedTuple):
    """A model as its program builds it.

    Attributes:
        base: builds what the advice lets its reader build first.
        adapt: makes the model to train of that.
        add: does what a comment in the advice asks for, to a model that its class has loaded.
    """

    base: Callable[[], Any]
    outputs: Callable[[Any], Tensor]
    adapt: Callable[[Any], Any] = lambda model: model
    add: Callable[[Any], Any] = lambda model: model


def base_of(name: str) -> Any:
    """Return a kind's base, with the same weights in each process."""
    torch.manual_seed(0)
    return KINDS[name].base()


def llama(**options: Any) -> Any:
    return hf.LlamaForCausalLM(hf.LlamaConfig(**SIZES, **options))


def tied_llama() -> Any:
    return llama(tie_word_embeddings=True)


def experts() -> Any:
    config = hf.MixtralConfig(**SIZES, num_key_value_heads=2, num_local_experts=2)
    return hf.MixtralForCausalLM(config)


def logits(model: Any) -> Tensor:
    return model(input_ids=IDS).logits


def lora(*targets: str, **options: Any) -> Any:
    return peft.LoraConfig(r=2, lora_alpha=6, target_modules=list(targets), **options)


def with_lora(model: Any) -> Any:
    return peft.get_peft_model(model, lora("q_proj"))


def with_lora_and_layer(model: Any) -> Any:
    wrapped = with_lora(model)
    model.model.layers[0].mlp.requires_grad_(True)
    model.model.norm.requires_grad_(True)
    return wrapped


def with_named_adapters(model: Any) -> Any:
    wrapped = peft.get_peft_model(model, lora("q_proj"), "style")
    wrapped.add_adapter("task", lora("v_proj"))
    wrapped.base_model.set_adapter(["style", "task"])
    return wrapped


def with_tied_copies(model: Any) -> Any:
    config = lora("q_proj", modules_to_save=["embed_tokens"], ensure_weight_tying=True)
    return peft.get_peft_model(model, config)


def adding_adapter(*targets: str) -> Callable[[Any], Any]:
    def add(model: Any) -> Any:
        model.requires_grad_(False).add_adapter(lora(*targets))
        return model

    return add


def with_head(model: Any) -> Any:
    model.value_head = nn.Linear(20, 1)
    return model


def with_other_head() -> Any:
    model = llama()
    model.lm_head = nn.Sequential(nn.Linear(8, 4), nn.Tanh(), nn.Linear(4, 3))
    return model


def convolutions() -> Any:
    return nn.Sequential(nn.Conv2d(3, 4, 3), nn.BatchNorm2d(4), nn.Flatten(), nn.Linear(144, 2))


def of_images(model: Any) -> Tensor:
    return model(IMAGES)


def tied_layers() -> Any:
    model = nn.Sequential(nn.Embedding(20, 4), nn.Linear(4, 20))
    model[1].weight = model[0].weight
    return model


class HubModel(nn.Linear, PyTorchModelHubMixin):
    def __init__(self, width: int = 3) -> None:
        super().__init__(8, width)


class Reward(nn.Module):
    """Its state dict has only the head, as in libraries that save the adapter separately."""

    def __init__(self) -> None:
        super().__init__()
        self.base = nn.Linear(8, 6).requires_grad_(False)
        self.adapter = nn.Sequential(nn.Linear(8, 2), nn.Linear(2, 6))
        self.head = nn.Linear(6, 1)

    def forward(self, inputs: Tensor) -> Tensor:
        return self.head((self.base(inputs) + self.adapter(inputs)).tanh())

    def state_dict(self, *given: Any, **named: Any) -> Any:
        return self.head.state_dict(prefix="head.")


class SavedReward(Reward):
    """Its own files lack the adapter too."""

    def save_pretrained(self, folder: str) -> None:
        save_file(self.state_dict(), f"{folder}/head.safetensors")

    @classmethod
    def from_pretrained(cls, folder: str) -> Any:
        model = base_of("short-state-dict-saved")
        model.load_state_dict(load_file(f"{folder}/head.safetensors"), strict=False)
        return model


def unet() -> Any:
    from diffusers import UNet2DModel

    blocks = {"down_block_types": ("DownBlock2D",), "up_block_types": ("UpBlock2D",)}
    return UNet2DModel(block_out_channels=(8,), layers_per_block=1, norm_num_groups=2, **blocks)


def conditional_unet() -> Any:
    from diffusers import UNet2DConditionModel

    return UNet2DConditionModel(
        in_channels=3, block_out_channels=(8,), layers_per_block=1, norm_num_groups=2,
        down_block_types=("CrossAttnDownBlock2D",), up_block_types=("CrossAttnUpBlock2D",),
        cross_attention_dim=8, attention_head_dim=2,
    )  # fmt: skip


def sentence_model() -> Any:
    from sentence_transformers import SentenceTransformer
    from sentence_transformers.sentence_transformer import modules

    words = Tokenizer(models.WordLevel({"[PAD]": 0, "a": 1}, "[PAD]"))
    tokenizer = hf.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="[PAD]")
    with tempfile.TemporaryDirectory() as folder:
        hf.BertModel(hf.BertConfig(**SIZES)).save_pretrained(folder)
        tokenizer.save_pretrained(folder)
        parts = [modules.Transformer(folder), modules.Pooling(8), modules.Dense(8, 4)]
    return SentenceTransformer(modules=parts, device="cpu")


def embeddings(model: Any) -> Tensor:
    return model({"input_ids": IDS, "attention_mask": torch.ones_like(IDS)})["sentence_embedding"]


def timm_model() -> Any:
    import timm

    return timm.create_model("test_resnet", num_classes=2)


KINDS = {
    "plain": Kind(convolutions, of_images),
    "plain-tied": Kind(tied_layers, lambda model: model(IDS)),
    "plain-injected": Kind(
        lambda: peft.inject_adapter_in_model(lora("0"), tied_layers()), lambda model: model(IDS)
    ),
    "short-state-dict": Kind(Reward, of_images),
    "short-state-dict-saved": Kind(SavedReward, of_images),
    "hub-mixin": Kind(HubModel, of_images),
    "transformers-tied": Kind(tied_llama, logits),
    "transformers-experts": Kind(experts, logits),
    "transformers-added-head": Kind(
        llama, lambda model: model.value_head(logits(model)), with_head, with_head
    ),
    "transformers-other-head": Kind(with_other_head, logits),
    "transformers-add-adapter": Kind(llama, logits, adding_adapter("q_proj")),
    "transformers-injected": Kind(
        llama, logits, lambda model: peft.inject_adapter_in_model(lora("q_proj"), model)
    ),
    "peft": Kind(llama, logits, with_lora),
    "peft-and-layer": Kind(llama, logits, with_lora_and_layer),
    "peft-named": Kind(llama, logits, with_named_adapters),
    "peft-tied": Kind(tied_llama, logits, with_tied_copies),
    "peft-batch-norm": Kind(
        convolutions, of_images, lambda model: peft.get_peft_model(model, lora("0"))
    ),
    "diffusers": Kind(unet, lambda model: model(IMAGES, 10).sample),
    "diffusers-add-adapter": Kind(
        conditional_unet,
        lambda model: model(IMAGES, 10, IMAGES[:, 0]).sample,
        adding_adapter("to_q", "to_v"),
    ),
    "sentence-transformers": Kind(sentence_model, embeddings),
    "timm": Kind(timm_model, of_images),
}


def follow_advice(name: str, advice: str) -> Tensor:
    """Run the advice, and return the outputs of the `model` that it gives."""
    kind = KINDS[name]
    variables = {"model": base_of(name)}
    for line in advice.splitlines():
        if line.startswith("# if `model` lacks"):
            kind.add(variables["model"])
        exec(line, variables)
    return kind.outputs(variables["model"].eval()).detach().contiguous()


def main(root: Path) -> None:
    for path in sorted(root.glob("*/advice*.py")):
        try:
            outputs = follow_advice(path.parent.name, path.read_text())
        except Exception:  # noqa: BLE001  # for that kind's test to show
            path.with_suffix(".error").write_text(traceback.format_exc())
        else:
            save_file({"outputs": outputs}, path.with_suffix(".safetensors"))


if __name__ == "__main__":
    main(Path(sys.argv[1]))
