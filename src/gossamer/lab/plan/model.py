"""The planned model: its size and its tensors, without a single value."""

import math
import re
from dataclasses import fields
from functools import cache
from pathlib import Path
from typing import Any, NoReturn

import torch
from torch import nn

from gossamer.core.files.text_files import find_file, read_json_table
from gossamer.core.units import parse_count
from gossamer.errors import ConfigError, nearest
from gossamer.lab.plan.counting import Counted, count_with_transformers
from gossamer.tasks.models.llama import SHAPES, LlamaShape
from gossamer.training.layout import ParameterLayout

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
        counted = count_with_transformers(values)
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
