"""Causal language models by name or file: Gossamer's own Llama, and those of Hugging Face.

Both are written in the format of `transformers`. Gossamer's own does not need that library. An
exported model also names the tokens at which it stops generating.
"""

import json
import shutil
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import suppress
from copy import deepcopy
from pathlib import Path
from textwrap import shorten
from typing import Any

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file, save_file
from torch import Tensor, nn

from gossamer.core.checks import check_model_size
from gossamer.core.files.text_files import read_json_table
from gossamer.errors import ConfigError
from gossamer.printing import without_transformers_bars
from gossamer.tasks.data.chat import ChatTemplate
from gossamer.tasks.data.tokenizer import Tokenizer, library
from gossamer.tasks.models.llama import Llama, LlamaShape
from gossamer.tasks.models.portable import edited, make_portable

GENERATION = "generation_config.json"
CONFIG = "config.json"
WEIGHTS = "model.safetensors"
_BALANCE_WEIGHTS = ("router_aux_loss_coef", "aux_loss_coef")


def add_stop_tokens(folder: Path, tokenizer: Tokenizer) -> list[int]:
    """Let the model in a folder also stop where texts and answers end; return the added tokens.

    This does not depend on the data: an export has none, and texts may be rendered conversations.
    """
    ends = [tokenizer.end]
    with suppress(ConfigError):  # without a usable template no conversation was trained on
        ends.append(ChatTemplate(tokenizer).end)
    with edited(folder / GENERATION) as settings:
        given = settings.get("eos_token_id")
        stops = [given] if isinstance(given, int) else list(given or ())
        added = [token for token in dict.fromkeys(ends) if token not in stops]
        if added:
            stops += added
            settings["eos_token_id"] = stops if len(stops) > 1 else stops[0]
            settings.pop("_from_model_config", None)  # with it, config.json may take precedence
    return added


class Decoder(ABC):
    """A kind of model with its tokenizer."""

    tokenizer: Tokenizer
    max_length: int  # positions in its longest input
    is_pretrained = False  # else its weights are new
    has_auxiliary_loss = False

    @abstractmethod
    def build(self) -> nn.Module:
        """A model to train, on the current default device."""

    @abstractmethod
    def logits(self, model: nn.Module, ids: Tensor) -> Tensor:
        """Logits [B, T, V] of the token after each of `ids` int64 [B, T]."""

    def logits_and_auxiliary_loss(
        self, model: nn.Module, ids: Tensor, mask: Tensor | None = None
    ) -> tuple[Tensor, Tensor | float]:
        """Return `logits`, and what the model's own loss adds to the cross-entropy.

        Args:
            mask: [B, T], 0 on padding.
        """
        return self.logits(model, ids), 0.0

    @abstractmethod
    def write(self, state: Mapping[str, Tensor], folder: Path) -> None:
        """Write a model's state dict, configuration and tokenizer for `transformers`.

        An empty `state` is for a trial, which takes no memory for weights.
        """

    @abstractmethod
    def read(self, folder: Path) -> nn.Module:
        """Return the model that `write` has written."""

    def _complete(self, folder: Path) -> list[int]:
        """Add the tokenizer to a written model; return the stop tokens that the model lacked."""
        self.tokenizer.copy_to(folder)
        make_portable(folder)
        return add_stop_tokens(folder, self.tokenizer)


# --------------------------------------------------------------------------- Gossamer's own Llama

_OUTSIDE = {"embedding": "model.embed_tokens", "norm": "model.norm", "head": "lm_head"}
_IN_BLOCK = {
    "attention_norm": "input_layernorm",
    "attention.query": "self_attn.q_proj",
    "attention.key": "self_attn.k_proj",
    "attention.value": "self_attn.v_proj",
    "attention.output": "self_attn.o_proj",
    "feed_forward_norm": "post_attention_layernorm",
    "feed_forward.gate": "mlp.gate_proj",
    "feed_forward.up": "mlp.up_proj",
    "feed_forward.down": "mlp.down_proj",
}


def llama_name(name: str) -> str:
    """Return the name in `LlamaForCausalLM` of a parameter of `Llama`."""
    module, _, last = name.rpartition(".")
    if module in _OUTSIDE:
        return f"{_OUTSIDE[module]}.{last}"
    _, block, inner = module.split(".", 2)
    return f"model.layers.{block}.{_IN_BLOCK[inner]}.{last}"


class OwnLlama(Decoder):
    """A `Llama` of a given shape, with as many ids as the tokenizer has."""

    def __init__(self, shape: LlamaShape, tokenizer: Tokenizer) -> None:
        if shape.vocab_size < tokenizer.size:
            raise ConfigError(
                f"the model has {shape.vocab_size} ids, and the tokenizer {tokenizer.size}"
            )
        self.shape = shape
        self.tokenizer = tokenizer
        self.max_length = shape.max_length

    def build(self) -> nn.Module:
        """A new model on the current default device."""
        return Llama(self.shape)

    def logits(self, model: nn.Module, ids: Tensor) -> Tensor:
        """Logits [B, T, V] of the token after each of `ids` int64 [B, T]."""
        return model(ids)  # type: ignore[no-any-return]  # a Module's call is Any

    def write(self, state: Mapping[str, Tensor], folder: Path) -> None:
        """Write the model as a `LlamaForCausalLM`, which rotates the same pairs of values."""
        tied = self.shape.tie_embeddings
        named = {
            llama_name(name): value.detach().cpu().contiguous()
            for name, value in state.items()
            if not (tied and name == "head.weight")
        }
        save_file(named, folder / WEIGHTS, metadata={"format": "pt"})
        (folder / CONFIG).write_text(json.dumps(self._config(), indent=2) + "\n", encoding="utf-8")
        with edited(folder / GENERATION) as settings:
            settings["bos_token_id"] = self._config()["bos_token_id"]
        self._complete(folder)

    def read(self, folder: Path) -> nn.Module:
        """The model that `write` has written."""
        weights = load_file(folder / WEIGHTS)
        model = Llama(self.shape)
        own = {n: weights[llama_name(n)] for n, _ in model.named_parameters()}
        model.load_state_dict(own, strict=False)  # a tied weight is stored once
        return model

    def _config(self) -> dict[str, Any]:
        shape, end = self.shape, self.tokenizer.end
        return {
            "architectures": ["LlamaForCausalLM"],
            "model_type": "llama",
            "vocab_size": shape.vocab_size,
            "hidden_size": shape.dim,
            "intermediate_size": shape.ffn_dim,
            "num_hidden_layers": shape.num_layers,
            "num_attention_heads": shape.num_heads,
            "num_key_value_heads": shape.num_kv_heads,
            "head_dim": shape.head_dim,
            "max_position_embeddings": shape.max_length,
            "rms_norm_eps": shape.norm_eps,
            "rope_parameters": {"rope_type": "default", "rope_theta": shape.rope_theta},
            "hidden_act": "silu",
            "attention_bias": False,
            "mlp_bias": False,
            "tie_word_embeddings": shape.tie_embeddings,
            "bos_token_id": end,
            "eos_token_id": end,
            "torch_dtype": "float32",
        }


# ----------------------------------------------------------------------------------- Hugging Face


class Pretrained(Decoder):
    """A model of the library transformers.

    Args:
        source: a folder with pretrained weights, or a `config.json` for new ones.
        tokenizer: the tokenizer of the model, or one for its new weights.

    Raises `ConfigError` if it is not a causal language model, or has no ids for some tokens.
    """

    def __init__(self, source: Path, tokenizer: Tokenizer) -> None:
        self.source = source
        self.is_pretrained = source.is_dir()
        self.tokenizer = tokenizer
        path = source / CONFIG if source.is_dir() else source
        values = read_json_table(path)
        check_model_size(values)
        self._library = library("transformers")
        self._config = self._build_config(path, values)
        size = self._config.get_text_config().vocab_size
        if size < tokenizer.size:
            raise ConfigError(
                f"the model {str(source)!r} has a vocab_size of {size}, and the tokenizer "
                f"{tokenizer.size} tokens; enlarge the one, or set task.tokenizer to another"
            )
        positions = getattr(self._config.get_text_config(), "max_position_embeddings", None)
        self.max_length = positions or 1 << 31
        text = self._config.get_text_config()
        balances = bool(getattr(text, "output_router_logits", False))
        self._z_weight = getattr(text, "z_loss_coefficient", 0.0)
        self.has_auxiliary_loss = balances or bool(self._z_weight)

    def _build_config(self, path: Path, values: dict[str, Any]) -> Any:
        errors = library("huggingface_hub.errors")  # newer ones check sizes, and raise their own
        wrong = getattr(errors, "StrictDataclassError", ValueError)
        try:
            if path.parent != self.tokenizer.path.parent:  # with special tokens of another one
                end = self.tokenizer.end
                values |= {"bos_token_id": end, "eos_token_id": end, "pad_token_id": None}
            config = self._library.AutoConfig.for_model(values.pop("model_type", None), **values)
            known = type(config) in self._library.AutoModelForCausalLM._model_mapping
        except (OSError, ValueError, TypeError, wrong) as error:
            reason = shorten(str(error), 300)
            raise ConfigError(f"no configuration of a model in {str(path)!r}: {reason}") from None
        if not known:
            raise ConfigError(
                f"{str(path)!r} describes a {config.model_type}, which transformers cannot use as "
                f"a causal language model"
            )
        return config

    def build(self, dtype: torch.dtype = torch.float32, *, frozen: bool = False) -> nn.Module:
        """Return a model with the folder's weights, or with new ones, all of one type.

        On the meta device no weights are read.
        """
        is_real = torch.get_default_device().type != "meta"
        if self.source.is_dir() and is_real:
            model = self.read(self.source, dtype, frozen=frozen)
        else:
            with without_transformers_bars():
                model = _cast(self._library.AutoModelForCausalLM.from_config(self._config), dtype)
        if is_real:
            self._check_is_causal(model)
        return model

    def _check_is_causal(self, model: nn.Module) -> None:
        """Raise `ConfigError` if the first logits depend on the token that they predict.

        Models like BERT can be loaded as causal ones, but read ahead unless configured not to.
        """
        last = self.tokenizer.size - 1
        trains = model.training
        with torch.no_grad():
            device = next(model.parameters()).device
            ids = torch.tensor([[last, last], [last, max(0, last - 1)]], device=device)
            one, other = (self.logits(model.eval(), row[None])[0, 0] for row in ids)
        model.train(trains)
        if not torch.allclose(one, other, rtol=1e-4, atol=1e-6, equal_nan=True):
            raise ConfigError(
                f"the {self._config.model_type} in {str(self.source)!r} sees the tokens that it is "
                f'to predict; set "is_decoder": true in its {CONFIG}, or take another model'
            )

    def logits(self, model: nn.Module, ids: Tensor) -> Tensor:
        """Logits [B, T, V] of the token after each of `ids` int64 [B, T]."""
        return model(input_ids=ids, use_cache=False).logits  # type: ignore[no-any-return]  # as above

    def logits_and_auxiliary_loss(
        self, model: nn.Module, ids: Tensor, mask: Tensor | None = None
    ) -> tuple[Tensor, Tensor | float]:
        """Return `logits`, and the weighted sum of the router's balancing loss and the z-loss.

        With `labels` the model would add them itself, but hold a second cross-entropy in memory.
        """
        output = model(input_ids=ids, attention_mask=mask, use_cache=False)
        loss: Tensor | float = 0.0
        if (balance := getattr(output, "aux_loss", None)) is not None:
            owners = (model, self._config.get_text_config())
            weights = (getattr(o, n) for o in owners for n in _BALANCE_WEIGHTS if hasattr(o, n))
            loss = next(weights, 0.0) * balance
        if self._z_weight:
            loss = loss + self._z_weight * output.logits.logsumexp(-1).float().square().mean()
        return output.logits, loss

    def write(self, state: Mapping[str, Tensor], folder: Path) -> None:
        """Write the model with `transformers`."""
        config = deepcopy(self._config)
        vars(config).pop("quantization_config", None)  # the trained weights are fp32
        with torch.random.fork_rng(devices=[]), without_transformers_bars():
            with torch.device("cpu" if state else "meta"):
                model = self._library.AutoModelForCausalLM.from_config(config).float()
            model.load_state_dict(state, strict=False)  # a tied weight may be stored once
            model.save_pretrained(folder, state_dict=None if state else {})
        with edited(folder / CONFIG) as written:
            for part in written.values():  # nested ones keep the type of the source's weights
                if isinstance(part, dict) and "model_type" in part:
                    part.update({n: "float32" for n in ("dtype", "torch_dtype") if n in part})
        self.copy_generation_settings(folder)
        self._complete(folder)

    def copy_generation_settings(self, folder: Path) -> None:
        """Write the source's own settings for generating text, or else its special tokens."""
        if (given := self.source / GENERATION).is_file():
            shutil.copyfile(given, folder / GENERATION)
        elif not (folder / GENERATION).is_file() and self.is_pretrained:
            values = read_json_table(self.source / CONFIG)
            names = ("bos_token_id", "eos_token_id", "pad_token_id")
            with edited(folder / GENERATION) as settings:
                for table in (values.get("text_config") or {}, values):
                    settings.update({n: table[n] for n in names if table.get(n) is not None})

    def read(
        self, folder: Path, dtype: torch.dtype = torch.float32, *, frozen: bool = False
    ) -> nn.Module:
        """Return the model of a folder. Raises `ConfigError` if its weights cannot be read.

        Missing weights are drawn at random, which is refused if they are to be `frozen`.
        """
        options = {"use_safetensors": True, "local_files_only": True}
        if hasattr(self._library.PreTrainedModel, "set_use_kernels"):
            # By default newer versions replace layers with code from the hub when training begins
            # on a device, so workers with and without access to it would compute differently.
            options["use_kernels"] = False
        with without_transformers_bars():
            try:
                model, loaded = self._library.AutoModelForCausalLM.from_pretrained(
                    folder, config=self._config, output_loading_info=True, **options
                )
            except ImportError as error:
                raise ConfigError(
                    f"transformers cannot load the model in {str(folder)!r} "
                    f"({shorten(str(error), 200)}); a recipe needs weights that are not quantised"
                ) from None
            except (OSError, ValueError, RuntimeError, SafetensorError) as error:
                raise ConfigError(
                    f"no weights in {str(folder)!r}: {error}; for new ones, name its {CONFIG}"
                ) from None
        if frozen and (missing := sorted(loaded["missing_keys"])):
            raise ConfigError(
                f"the model in {str(folder)!r} lacks {len(missing)} weights, such as "
                f"{missing[0]!r}, which would stay random and not be saved; take a model whose "
                f"files fit its {CONFIG}, or leave lora out"
            )
        return _cast(model, dtype)


def _cast(model: nn.Module, dtype: torch.dtype) -> nn.Module:
    """Return the model with weights of this type. Buffers such as rotary tables are not rounded."""
    if dtype is torch.float32:
        return model.float()
    for parameter in model.parameters():
        parameter.data = parameter.data.to(dtype)
    return model
