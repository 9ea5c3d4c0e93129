"""The planned model: its size and its tensors, without a single value.

The parameters of a Hugging Face configuration are counted with `transformers`, on the meta device.
"""

import logging
import math
import re
import warnings
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, fields
from functools import cache
from importlib import import_module
from pathlib import Path
from textwrap import shorten
from typing import Any, NoReturn

import torch
from torch import nn

from gossamer.core.checks import check_model_size
from gossamer.core.files.text_files import find_file, read_json_table
from gossamer.core.private import set_private
from gossamer.core.shell import needs_extra
from gossamer.core.units import parse_count
from gossamer.errors import ConfigError, nearest
from gossamer.tasks.models.llama import SHAPES, LlamaShape
from gossamer.training.layout import ParameterLayout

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
_VOCABULARY = 32_000
_WIDTH_PER_LAYER = 128  # of Llama 7B: 32 layers of width 4096
_HEAD = 128
_BLOCKS_MAX = 32
PARAMETERS_MIN = 1e6
_PARAMETERS_MAX = 1e14
_SAME_SIZE = 0.01  # "1.5B" is the shape of 1,498,482,688 parameters
_CONFIG_KEYS = {
    "vocab_size": "vocab_size",
    "dim": "hidden_size",
    "num_layers": "num_hidden_layers",
    "num_heads": "num_attention_heads",
    "num_kv_heads": "num_key_value_heads",
    "ffn_dim": "intermediate_size",
}
_ACTIVE = re.compile(r"[- ]A(?=\d)", re.IGNORECASE)  # as in the name Qwen3-30B-A3B
# Counted also without transformers: the `model_type` of decoders with as many matrices as Llama's,
# and whether they use the embedding as head where a `config.json` does not say so.
_LLAMA_KINDS = dict.fromkeys(
    (
        "llama",
        "mistral",
        "ministral",
        "qwen2",
        "qwen3",
        "phi3",
        "olmo",
        "olmo2",
        "olmo3",
        "granite",
        "glm",
        "glm4",
        "exaone4",
        "seed_oss",
    ),
    False,
) | dict.fromkeys(
    ("gemma", "gemma2", "gemma3_text", "cohere", "cohere2", "smollm3", "ernie4_5"), True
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


def _count_with_transformers(values: Mapping[str, Any]) -> Counted:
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


class PlannedModel:
    """A Llama of a given size, as a task that is never trained.

    A block's matrices are two tensors, attention and feed-forward, and beyond 32 blocks some stand
    for two or more: enough for methods that mix by layer or send fragments, and a fraction of the
    work of all tensors.

    Args:
        shape: the shape of the decoder.
        num_parameters: P; about that of the shape, where P was given as a number.
        step_tokens: tokens that a site trains on in an inner step.
        num_active: parameters that a token passes in a mixture of experts; None: all.
    """

    unit = "tokens"

    def __init__(
        self,
        shape: LlamaShape,
        num_parameters: float,
        step_tokens: int = 1,
        *,
        num_active: float | None = None,
    ) -> None:
        self.shape = shape
        self.num_parameters = num_parameters
        self.num_active = num_active or num_parameters
        self.units_per_batch = step_tokens

    @property
    def layout(self) -> ParameterLayout:
        """Return the offset of each tensor in the flat vector."""
        return _layout(self.shape)

    def build(self) -> nn.Module:
        """Return the tensors, without storage: the same ones each time, as none is written to."""
        return _tensors(self.shape)

    def train_batch(self, worker: int, step: int) -> NoReturn:
        """Nothing is trained."""
        raise ConfigError("a planned model has no batches")

    def eval_batches(self) -> list[Any]:
        """Nothing is evaluated."""
        return []

    def loss(self, model: nn.Module, batch: Any) -> NoReturn:
        """Nothing is trained."""
        raise ConfigError("a planned model has no loss")


@cache
def _layout(shape: LlamaShape) -> ParameterLayout:
    return ParameterLayout.of(_tensors(shape))


@cache
def _tensors(shape: LlamaShape) -> nn.Module:
    kv_dim = shape.head_dim * shape.num_kv_heads
    sizes = {"embedding": (shape.vocab_size, shape.dim)}
    count = min(shape.num_layers, _BLOCKS_MAX)
    for block in range(count):
        layers = (block + 1) * shape.num_layers // count - block * shape.num_layers // count
        sizes[f"layers.{block}.attention"] = (layers * 2 * (shape.dim + kv_dim), shape.dim)
        sizes[f"layers.{block}.feed_forward"] = (layers * 3 * shape.ffn_dim, shape.dim)
    if not shape.tie_embeddings:
        sizes["head"] = (shape.vocab_size, shape.dim)
    model = nn.Module()
    for name, size in sizes.items():
        module = model
        for part in name.split("."):
            if part not in dict(module.named_children()):
                module.add_module(part, nn.Module())
            module = module.get_submodule(part)
        module.register_parameter("weight", nn.Parameter(torch.empty(size, device="meta")))
    return model


def planned_model(given: object, base: Path = Path()) -> PlannedModel:
    """Return the model that `given` stands for.

    Args:
        given: a number of parameters ("7B"), perhaps with the active ones ("30B-A3B"), the name of
            a shape ("llama-1.5b"), a Hugging Face `config.json` or its folder, or a table with the
            fields of `LlamaShape`.
        base: the folder in which files are looked for.

    Raises `ConfigError` for anything else.
    """
    if isinstance(given, dict):
        return _of_shape(_shape_of_table(given))
    text = str(given)
    if text in SHAPES:
        return _of_shape(SHAPES[text])
    path = find_file(Path(text, "config.json"), base) or find_file(text, base)
    if path is not None and not path.is_dir():
        return _of_config(path)
    if text.lower().endswith(".json"):
        raise ConfigError(f"parameters: no file {text!r}")
    try:
        numbers = [parse_count(part) for part in _ACTIVE.split(text, maxsplit=1)]
    except ValueError as error:
        got = f"got {given!r} ({nearest(text, SHAPES)})"
        if text[:1].isdecimal():
            got = str(error).partition("; ")[2]
        raise ConfigError(
            f"parameters: a number such as 7B, a config.json or the name of a shape expected; {got}"
        ) from None
    number, active = numbers[0], numbers[-1]
    if not PARAMETERS_MIN <= active <= number <= _PARAMETERS_MAX:
        raise ConfigError(
            f"parameters: from 1M to 100T can be planned, and at most all are active; got {given!r}"
        )
    known = [shape for shape in SHAPES.values() if abs(count(shape) / number - 1) < _SAME_SIZE]
    return PlannedModel(known[0] if known else shape_for(number), number, num_active=active)


def count(shape: LlamaShape) -> int:
    """Return the number of parameters of a `Llama` of this shape."""
    kv_dim = shape.head_dim * shape.num_kv_heads
    matrices = 2 * shape.dim * (shape.dim + kv_dim) + 3 * shape.dim * shape.ffn_dim
    outside = (1 if shape.tie_embeddings else 2) * shape.vocab_size * shape.dim
    return outside + shape.num_layers * (matrices + 2 * shape.dim) + shape.dim


def lora_count(shape: LlamaShape, rank: int) -> int:
    """Return the number of parameters of LoRA adapters on all seven matrices of each block."""
    kv_dim = shape.head_dim * shape.num_kv_heads
    return rank * shape.num_layers * (9 * shape.dim + 2 * kv_dim + 3 * shape.ffn_dim)


def shape_for(num_parameters: float) -> LlamaShape:
    """Return a decoder of usual proportions with about so many parameters.

    The ratio of width to depth is near that of Llama 7B.
    """

    def shape(num_layers: int) -> LlamaShape:
        # From P = L (4 D^2 + 3 D F) + 2 V D with F = 8/3 D, solved for the width D.
        half = _VOCABULARY / (12 * num_layers)
        width = math.sqrt(half**2 + num_parameters / (12 * num_layers)) - half
        heads = max(1, round(width / _HEAD))
        dim = _HEAD * heads
        return LlamaShape(
            vocab_size=_VOCABULARY,
            dim=dim,
            num_layers=num_layers,
            num_heads=heads,
            num_kv_heads=heads,
            ffn_dim=round(8 / 3 * dim),
        )

    def distance(found: LlamaShape) -> tuple[float, float]:
        proportion = abs(math.log(found.dim / (_WIDTH_PER_LAYER * found.num_layers)))
        return proportion + 10 * abs(math.log(count(found) / num_parameters)), found.num_layers

    return min((shape(num_layers) for num_layers in range(1, 257)), key=distance)


def _of_shape(shape: LlamaShape) -> PlannedModel:
    return PlannedModel(shape, count(shape))


def _shape_of_table(table: dict[str, Any]) -> LlamaShape:
    known = [field.name for field in fields(LlamaShape)]
    for key, value in table.items():
        if key not in known:
            raise ConfigError(f"parameters.{key}: unknown size; {nearest(key, known)}")
        if key not in ("rope_theta", "norm_eps") and not isinstance(value, int):
            raise ConfigError(f"parameters.{key}: a whole number expected; got {value!r}")
    try:
        return LlamaShape(**table)
    except TypeError:
        needed = "dim, num_layers, num_heads, num_kv_heads and ffn_dim"
        raise ConfigError(f"parameters: a shape has {needed}; got {', '.join(table)}") from None


def _of_config(path: Path) -> PlannedModel:
    """Return the model that a `config.json` of Hugging Face describes."""
    values = read_json_table(path)
    try:
        counted = _count_with_transformers(values)
    except ConfigError as error:
        if (llama := _of_llama_config(values)) is not None:
            return llama
        raise ConfigError(
            f"parameters: cannot count those of {str(path)!r}: {error}; or give --parameters their "
            f"number, such as 7B, or 30B-A3B with the active ones of a mixture of experts"
        ) from None
    if not 0 < counted.total <= _PARAMETERS_MAX:
        raise ConfigError(
            f"parameters: {str(path)!r} has {counted.total}; 1 to 100T can be planned"
        )
    return PlannedModel(_shape_like(counted), counted.total, num_active=counted.active)


def _shape_like(counted: Counted) -> LlamaShape:
    """Return a decoder with a model's embedding and depth, whose layers hold all the rest."""
    if counted.text_sizes is not None:
        vocab_size, dim, num_layers = counted.text_sizes
        outside = (1 if counted.is_tied else 2) * vocab_size * dim
        # One key/value head of width 2 leaves the most room for the feed-forward network.
        ffn_dim = round(((counted.total - outside) / (num_layers * dim) - 2 * (dim + 3)) / 3)
        if ffn_dim > 0 and dim % 2 == 0:
            return LlamaShape(
                vocab_size=vocab_size,
                dim=dim,
                num_layers=num_layers,
                num_heads=dim // 2,
                num_kv_heads=1,
                ffn_dim=ffn_dim,
                tie_embeddings=counted.is_tied,
            )
    return shape_for(counted.total)


def _of_llama_config(given: dict[str, Any]) -> PlannedModel | None:
    """Return a dense decoder of Llama's kind, without biases; None for any other configuration."""
    values = {key: value for key, value in given.items() if value is not None}
    values.setdefault("num_key_value_heads", values.get("num_attention_heads"))
    kind = str(values.get("model_type", "llama"))
    sizes = [*_CONFIG_KEYS.values(), *({"head_dim"} & values.keys())]
    if kind not in _LLAMA_KINDS or not all(isinstance(values.get(key), int) for key in sizes):
        return None
    tied = values.get("tie_word_embeddings", _LLAMA_KINDS[kind]) is True
    found = {name: values[key] for name, key in _CONFIG_KEYS.items()}
    shape = _shape_of_table({**found, "tie_embeddings": tied})
    wider = values.get("head_dim", shape.head_dim) - shape.head_dim
    in_heads = 2 * shape.dim * (shape.num_heads + shape.num_kv_heads) * wider
    return PlannedModel(shape, count(shape) + shape.num_layers * in_heads)
