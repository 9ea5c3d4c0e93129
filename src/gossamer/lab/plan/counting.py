"""Counts the parameters of a Hugging Face configuration, on the meta device with `transformers`."""

import logging
import re
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from importlib import import_module
from textwrap import shorten
from typing import Any

import torch
from torch import nn

from gossamer.core.checks import check_model_size
from gossamer.core.private import set_private
from gossamer.core.shell import needs_extra
from gossamer.errors import ConfigError

# The first that knows a configuration builds the whole model: of BART, the causal one is a half.
_AUTO_CLASSES = (
    "AutoModelForImageTextToText",
    "AutoModelForSeq2SeqLM",
    "AutoModelForSpeechSeq2Seq",
    "AutoModelForCausalLM",
    "AutoModel",
)
# Keys that change no size, but would have kernels or quantizers loaded, some from the hub.
_UNUSED = re.compile(r"_?(attn|experts)_implementation.*|quantization_config|auto_map")
_NUM_EXPERTS = ("num_local_experts", "num_experts", "n_routed_experts", "moe_num_experts")
_NUM_CHOSEN = (
    "num_experts_per_tok",
    "num_experts_per_token",
    "top_k_experts",
    "moe_topk",
    "moe_top_k",
    "moe_k",
)
_FIXED_NUM_CHOSEN = {"switch_transformers": 1, "nllb-moe": 2}
# Models check few of their sizes, so a wrong one fails in any of these ways.
_BUILD_ERRORS = (
    ArithmeticError,
    AssertionError,
    AttributeError,
    ImportError,
    LookupError,
    OSError,
    RuntimeError,
    TypeError,
    ValueError,
)


@dataclass(frozen=True, slots=True)
class Counted:
    """The size of a model.

    Args:
        total: number of parameters; tied ones count once.
        active: those that a token passes: all but the experts that are not chosen for it.
        text_sizes: vocabulary, width and number of layers of its text model; None: it has none.
        is_tied: its head is its embedding, or it has none.
    """

    total: int
    active: int
    text_sizes: tuple[int, int, int] | None
    is_tied: bool


def count_with_transformers(values: Mapping[str, Any]) -> Counted:
    """Return the size of the model that the content of a `config.json` describes.

    No code that the file names is run, and nothing is fetched. Raises `ConfigError` with the
    reason, even if transformers is not installed.
    """
    if not values.get("model_type"):
        raise ConfigError("it has no model_type")
    check_model_size(dict(values))
    with needs_extra("hf", f"a {values['model_type']}"):
        transformers = import_module("transformers")
    given = _for_counting(dict(values))
    kind = given.pop("model_type")
    if not isinstance(kind, str) or kind not in transformers.CONFIG_MAPPING:
        # A program wrote the name, so a similar one is another model, and no misspelling.
        hint = "the model's own code is never run" if "auto_map" in values else "a newer one may"
        raise ConfigError(
            f"transformers {transformers.__version__} does not know the model_type {kind!r} "
            f"({hint})"
        )
    refused = getattr(import_module("huggingface_hub.errors"), "StrictDataclassError", ValueError)
    try:
        with _offline_and_quiet(), torch.device("meta"):
            config = transformers.AutoConfig.for_model(kind, **given)
            model = _build(transformers, config)
            text = config.get_text_config()
            sizes = [_number(text, [key]) for key in ("vocab_size", "hidden_size")]
            sizes.append(_number(text, ["num_hidden_layers"]))
            total = sum(parameter.numel() for parameter in model.parameters())
            idle = _idle_parameters(model, config)
    except ConfigError:
        raise
    except (*_BUILD_ERRORS, refused) as error:
        reason = shorten(f"{type(error).__name__}: {error}", 200)
        raise ConfigError(f"transformers cannot build this {kind} ({reason})") from None
    vocab_size, dim, num_layers = sizes
    num_tables = sum(parameter.shape == (vocab_size, dim) for parameter in model.parameters())
    text_sizes = (vocab_size, dim, num_layers) if all(sizes) else None
    return Counted(total, total - idle, text_sizes, is_tied=num_tables < 2)


def _for_counting(given: Any) -> Any:
    """Return a configuration without unused keys."""
    if isinstance(given, list):
        return [_for_counting(item) for item in given]
    if not isinstance(given, dict):
        return given
    return {key: _for_counting(value) for key, value in given.items() if not _UNUSED.fullmatch(key)}


@contextmanager
def _offline_and_quiet() -> Iterator[None]:
    """Keep models from looking for their parts and kernels on the hub, and from advising on use."""
    hub: Any = import_module("huggingface_hub.constants")
    was_offline = hub.HF_HUB_OFFLINE
    was_disabled = logging.root.manager.disable
    hub.HF_HUB_OFFLINE = True
    logging.disable()
    try:
        with warnings.catch_warnings(action="ignore"):
            yield
    finally:
        hub.HF_HUB_OFFLINE = was_offline
        logging.disable(was_disabled)


def _build(transformers: Any, config: Any) -> nn.Module:
    """Return the architecture that a configuration names, or else the usual one of its type."""
    named = [getattr(transformers, name, None) for name in config.architectures or ()]
    kinds: list[Any] = [
        kind for kind in named if getattr(kind, "config_class", None) is type(config)
    ]
    for name in _AUTO_CLASSES:
        if not kinds and type(config) in (known := getattr(transformers, name)._model_mapping):
            found = known[type(config)]
            kinds = list(found) if isinstance(found, tuple | list) else [found]
    if not kinds:
        raise ConfigError(f"it names no class of a {config.model_type} in `architectures`")
    set_private(config, "_attn_implementation", "eager")  # some models prefer kernels of the hub
    model: nn.Module = kinds[0](config)
    return model


def _idle_parameters(module: nn.Module, config: Any) -> int:
    """Return the number of parameters in the experts that a token does not pass."""
    idle = 0.0
    configs = {"": config}  # a part of a model may have its own
    seen = set()
    for path, part in module.named_modules():
        parent, _, _ = path.rpartition(".")
        own = getattr(part, "config", None)
        own = getattr(own, "ffn_config", own)
        configs[path] = own if _number(own, _NUM_EXPERTS) else configs[parent]
        num_experts = _number(configs[path], _NUM_EXPERTS)
        for parameter in part.parameters(recurse=False) if num_experts > 1 else ():
            is_stacked = parameter.ndim == 3 and len(parameter) == num_experts
            is_stacked = is_stacked and "Expert" in type(part).__name__ and "shared" not in path
            if (is_stacked or "experts" in path.split(".")) and id(parameter) not in seen:
                seen.add(id(parameter))
                idle += parameter.numel() * max(0, 1 - _num_chosen(configs[path]) / num_experts)
    return round(idle)


def _num_chosen(config: Any) -> int:
    """Return how many experts a token passes. Raises `ConfigError` where that is not stated."""
    chosen = _number(config, _NUM_CHOSEN) or _FIXED_NUM_CHOSEN.get(config.model_type)
    if not chosen:
        raise ConfigError("it does not say how many experts a token passes (num_experts_per_tok)")
    return chosen


def _number(config: Any, keys: Sequence[str]) -> int:
    """Return the first of these settings that is a number above 0; 0 if none is.

    Of a list with a number for each layer, the largest is taken.
    """
    for key in keys:
        value = getattr(config, key, None)
        value = max(value, default=0) if isinstance(value, list | tuple) else value
        if isinstance(value, int) and value > 0:
            return value
    return 0
