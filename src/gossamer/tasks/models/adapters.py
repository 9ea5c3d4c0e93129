"""LoRA adapters on a frozen model of Hugging Face, built, written and read by `peft`."""

import warnings
from collections.abc import Mapping
from pathlib import Path
from textwrap import shorten
from typing import Any, Literal

import torch
from pydantic import Field, field_validator
from torch import Tensor, nn

from gossamer.core.files.text_files import read_json_table
from gossamer.core.settings import Settings
from gossamer.errors import ConfigError, nearest
from gossamer.notices import notify
from gossamer.tasks.data.tokenizer import library
from gossamer.tasks.models.decoders import CONFIG, Decoder, Pretrained

ADAPTER_CONFIG = "adapter_config.json"
ALL_LINEAR = "all-linear"
_DTYPES = {"fp32": torch.float32, "bf16": torch.bfloat16}


class LoRA(Settings):
    """`[task.lora]`: low-rank adapters, which are trained in place of the model's weights."""

    rank: int = Field(16, ge=1, description="rank of each adapter (r in peft)")
    alpha: float | None = Field(
        None, gt=0, description="an adapter is scaled by alpha / rank; if unset: twice the rank"
    )
    dropout: float = Field(0.0, ge=0, lt=1, description="dropout on the input of each adapter")
    target_modules: tuple[str, ...] = Field(
        (ALL_LINEAR,),
        min_length=1,
        description="the layers that get an adapter, by the suffixes of their names, such as "
        '["q_proj", "v_proj"]; "all-linear": all linear layers but the head',
    )
    base_dtype: Literal["fp32", "bf16"] = Field(
        "fp32", description="dtype of the frozen weights; bf16 halves their memory"
    )

    @field_validator("target_modules", mode="before")
    @classmethod
    def _one_name_is_a_list(cls, value: object) -> object:
        return (value,) if isinstance(value, str) else value


class Adapted(Decoder):
    """A pretrained model whose weights are frozen, with adapters.

    The model's state dict has only the adapters. So no checkpoint, message or result has a copy of
    the frozen weights: every process reads those from the base model's folder.

    Args:
        base: the model to adapt.
        name: the folder of `base`, or its name on the hub, where `peft` will look for it.
        lora: the adapters' settings.

    Raises `ConfigError` if `base` has no pretrained weights, or quantised ones.
    """

    def __init__(self, base: Decoder, name: str, lora: LoRA) -> None:
        if not isinstance(base, Pretrained) or not base.is_pretrained:
            raise ConfigError(
                "lora adapts pretrained weights, and this model has new random ones; set model to "
                "the folder or the name of a Hugging Face model, or leave lora out"
            )
        if "quantization_config" in read_json_table(base.source / CONFIG):
            raise ConfigError(
                f"lora: the model {name!r} is quantised, which a recipe does not support; take the "
                f'model that it was made from, perhaps with lora.base_dtype = "bf16"'
            )
        self._peft = library("peft")
        self._base = base
        self._name = str(Path(name).resolve()) if Path(name).exists() else name
        self._lora = lora
        self.tokenizer = base.tokenizer
        self.max_length = base.max_length
        self.is_pretrained = True
        self.has_auxiliary_loss = base.has_auxiliary_loss

    def build(self) -> nn.Module:
        """Return the base model with new adapters, which do not change its predictions yet."""
        lora = self._lora
        base = self._base.build(_DTYPES[lora.base_dtype], frozen=True)
        config = self._peft.LoraConfig(
            task_type="CAUSAL_LM",
            r=lora.rank,
            lora_alpha=_whole(lora.alpha or 2 * lora.rank),
            lora_dropout=lora.dropout,
            target_modules=self._targets(base),
        )
        try:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "fan_in_fan_out")  # peft sets it, for GPT-2
                model: nn.Module = self._peft.get_peft_model(base, config)
        except ValueError as error:
            raise ConfigError(
                f"task.lora: peft cannot adapt {list(lora.target_modules)} with these settings "
                f"({shorten(str(error), 150)}); change them, or name linear layers in "
                f"target_modules"
            ) from None
        config.base_model_name_or_path = self._name  # not the folder in this machine's cache
        model.register_state_dict_post_hook(_keep_trained)  # type: ignore[no-untyped-call]  # torch's own stub is untyped
        return model

    def _targets(self, base: nn.Module) -> str | list[str]:
        """Return `target_modules` for peft, which ignores a wrong name if another one is right."""
        targets = self._lora.target_modules
        if targets == (ALL_LINEAR,):
            return ALL_LINEAR
        names = [name for name, _ in base.named_modules()]
        for target in targets:
            if not any(f".{name}".endswith(f".{target}") for name in names):
                matrices = (n for n, p in base.named_parameters() if p.ndim == 2 and "." in n)
                known = sorted({name.split(".")[-2] for name in matrices})
                raise ConfigError(
                    f"task.lora.target_modules: the model has no layer {target!r}; "
                    f"{nearest(target, known)}"
                )
        return list(targets)

    def logits(self, model: nn.Module, ids: Tensor) -> Tensor:
        """Logits fp32 [B, T, V] of the token after each of `ids` int64 [B, T]."""
        return self._base.logits(model, ids).float()

    def logits_and_auxiliary_loss(
        self, model: nn.Module, ids: Tensor, mask: Tensor | None = None
    ) -> tuple[Tensor, Tensor | float]:
        """Return `logits`, and the base model's auxiliary loss."""
        logits, loss = self._base.logits_and_auxiliary_loss(model, ids, mask)
        return logits.float(), loss

    def write(self, state: Mapping[str, Tensor], folder: Path) -> None:
        """Write the adapters and the tokenizer, for `AutoPeftModelForCausalLM`."""
        with torch.device("meta"):
            model: Any = self.build()
        model.save_pretrained(str(folder), state_dict=dict(state), save_embedding_layers=False)
        self._base.copy_generation_settings(folder)
        if (added := self._complete(folder)) and state:
            notify(
                "end_token_missing",
                f"the base model's eos_token_id lacks {added}, where answers or texts end, and "
                f"peft reads only that. So that it stops, pass generation_config="
                f"GenerationConfig.from_pretrained(ADAPTER_FOLDER) to generate(), or assign that "
                f"to the merged model",
                severity="info",
            )

    def read(self, folder: Path) -> nn.Module:
        """Return the base model with the adapters of a folder."""
        base = self._base.build(_DTYPES[self._lora.base_dtype])
        return self._peft.PeftModel.from_pretrained(base, str(folder), torch_device="cpu")  # type: ignore[no-any-return]  # peft has no types here


def base_of(folder: Path) -> str | None:
    """Return the folder or the name of an adapter's base model; None if `folder` is no adapter."""
    if not (folder / ADAPTER_CONFIG).is_file() or (folder / CONFIG).is_file():
        return None
    return str(read_json_table(folder / ADAPTER_CONFIG).get("base_model_name_or_path"))


def _whole(number: float) -> float:
    """Return a whole number as an int, which some readers of `adapter_config.json` require."""
    return int(number) if number == int(number) else number


def _keep_trained(model: nn.Module, state: dict[str, Any], prefix: str, _: object) -> None:
    """Remove all but the trained parameters from a model's state dict."""
    trained = {prefix + name for name, own in model.named_parameters() if own.requires_grad}
    for name in [name for name in state if name.startswith(prefix) and name not in trained]:
        del state[name]
