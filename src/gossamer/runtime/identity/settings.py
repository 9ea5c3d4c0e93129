"""The settings that decide what a model computes, besides its tensors.

A configuration of `transformers` declares its settings, so all count but those known to be
harmless. Any other object may hold a site's own values, such as its rank or batch size, so there
only well-known names count. Dropout is left out: it changes the training, not the trained function.
"""

import inspect
import re
import zlib
from collections.abc import Iterator, Mapping
from dataclasses import fields, is_dataclass
from typing import Any

from torch import nn

from gossamer.core.introspection import signature_of
from gossamer.training.layout import plain_name

Found = Iterator[tuple[str, str]]

_HARMLESS = re.compile(
    r"^_|^output_(attentions|hidden|router|past)|^return_|^tie_|^architectures$"
    r"|(bos|eos|pad|sep)_token_id|^mask_(time|feature)|spec_augment|^use_(mamba|associative)"
    r"|drop|cache|dtype|version|path|checkpoint|chunk_size_feed|^(mamba_)?chunk_size|initializer"
    r"|(^|_)(init|loss|jitter|noise|impl|implementation|backend|kernels|flash|fused|triton|cuda"
    r"|xformers|sdpa|compile|device|tp|ep|upcast|fp32|dir|file|seed)(_|$)"
    r"|_kernel$(?<!conv_kernel)|logits_to_keep|slow_but_exact|sparse_pred|repad_logits|_parallel$"
)
_INHERITED = ("is_decoder", "problem_type")
_OFF_IF_NONE = re.compile(r"(sliding_window|softcapping|clip_qkv)$")  # elsewhere None is "default"
_HEADS = re.compile(r"(n_?|num_)?(attention_|kv_|key_value_)?heads?")
_NUMBERED = re.compile(
    r"id2label|label2id|classes|class_names|class_to_idx|vocab(ulary)?|stoi|itos"
)
_KNOWN = re.compile(
    r"(\w*(norm|ln|variance)_)?eps(ilon)?|((rope|rotary|rotary_emb)_)?(theta|base)|rope_scaling"
    r"|(hidden_)?act(ivation)?(_fn|_function)?|nonlinearity|(is_)?causal|norm_first|sliding_window"
    rf"|window_size|lora_alpha|scaling|scale|{_HEADS.pattern}|{_NUMBERED.pattern}"
)
_OF_TORCH = re.compile(  # in PyTorch's own layers
    r"stride|padding(_mode)?|dilation|kernel_size|num_groups|negative_slope|approximate|alpha|beta"
    r"|(min|max)_val|mode|scale_factor|align_corners"
)
_KINDS = tuple(f"torch.nn.modules.{name}" for name in ("activation", "pooling", "normalization"))
_HOLDERS = ("config", "cfg", "args", "model_args", "params", "shape", "hparams", "_hparams")
_SYNONYMS = {"swish": "silu", "gelu_python": "gelu"} | dict.fromkeys(
    ("gelu_new", "gelu_fast", "gelu_accurate", "gelu_python_tanh"), "gelu_pytorch_tanh"
)
_LISTED = 1024  # labels or tokens; of more, each such block has a checksum


def settings_of(model: nn.Module, tokenizer: object = None) -> dict[str, str]:
    """Return a model's settings as texts by name, configurations first."""
    configured = dict(_vocabulary("tokenizer", tokenizer))
    of_modules: dict[str, str] = {}
    seen = set[int]()
    for path, module in model.named_modules():
        for key in (*_HOLDERS, "tokenizer"):
            holder = vars(module).get(key)
            if holder is not None and id(holder) not in seen:
                seen.add(id(holder))
                read = _vocabulary if key == "tokenizer" else _of_holder
                configured.update(read(plain_name(f"{path}.{key}").lstrip("."), holder))
        of_modules.update(_of_module(plain_name(path), module))
    return configured | of_modules


def is_of_transformers(config: object) -> bool:
    """Return whether an object is a model's configuration in `transformers`."""
    return any(kind.__name__.lower() == "pretrainedconfig" for kind in type(config).__mro__)


def _of_module(path: str, module: nn.Module) -> Found:
    home = type(module).__module__
    if home in _KINDS or type(module) is nn.Identity:
        yield f"layer {path!r}", type(module).__name__
    for key, value in vars(module).items():
        if _HEADS.fullmatch(key) and any(hasattr(p, "to_local") for p in module.parameters()):
            continue  # tensor parallelism divides the heads
        if home.startswith("torch.nn.") and _OF_TORCH.fullmatch(key):
            is_square = isinstance(value, tuple | list) and len(set(value)) == 1
            if value not in ("same", "valid"):  # a padding that numbers can spell too
                yield from _flattened(f"{path}.{key}".lstrip("."), value[0] if is_square else value)
        elif _KNOWN.fullmatch(key):
            yield from _flattened(f"{path}.{key}".lstrip("."), value)


def _of_holder(name: str, holder: Any) -> Found:
    if is_of_transformers(holder):
        yield from _of_transformers(name, holder)
        return
    values = holder if isinstance(holder, Mapping) else getattr(holder, "__dict__", {})
    if is_dataclass(holder):
        values = {each.name: getattr(holder, each.name, None) for each in fields(holder)}
    for key in values:
        if _KNOWN.fullmatch(str(key)) and key not in ("eps", "epsilon"):  # perhaps an optimizer's
            yield from _flattened(f"{name}.{key}", values[key])


def _of_transformers(name: str, config: Any) -> Found:
    values = dict(vars(config))
    declared = {*_INHERITED}
    for kind in type(config).__mro__:
        if kind.__name__.lower() == "pretrainedconfig":
            break
        if "__init__" in vars(kind):
            declared.update(signature_of(vars(kind)["__init__"]).parameters)
    rope = _take_rope(values)
    if rope.get("rope_type") == "default":  # then it only limits the length
        values.pop("max_position_embeddings", None)
    if values.get("use_sliding_window") is False:
        values["sliding_window"] = None
    yield from _flattened(name, rope)
    for key, value in values.items():
        if (key in declared or _KNOWN.fullmatch(key)) and not _HARMLESS.search(key):
            yield from _flattened(f"{name}.{key}", value)


def _take_rope(values: dict[str, Any]) -> dict[str, Any]:
    """Remove the settings of RoPE, and return them in one spelling for transformers 4 and 5."""
    rope = {"rope_theta": values.pop("rope_theta")} if "rope_theta" in values else {}
    for key in ("rope_scaling", "rope_parameters"):
        if isinstance(values.get(key), Mapping):
            rope |= values.pop(key)
    if "rope_theta" in rope:
        kind = rope.pop("type", "default")
        rope.setdefault("rope_type", kind)
    return rope


def _flattened(name: str, value: Any) -> Found:
    if _NUMBERED.fullmatch(name.rpartition(".")[2]):
        yield from _numbered(name, value)
    elif is_of_transformers(value):
        yield from _of_transformers(name, value)
    elif isinstance(value, Mapping):
        for key, item in value.items():
            if not _HARMLESS.search(str(key)):
                yield from _flattened(f"{name}.{key}", item)
    elif value is None and _OFF_IF_NONE.search(name):
        yield name, "None"
    elif isinstance(value, str) and name.endswith("base"):
        return  # the folder of a base model
    elif text := _text(value):
        yield name, text


def _text(value: object) -> str:
    """Return a value in one spelling; empty for paths, and for objects that cannot be compared."""
    if isinstance(value, int):
        return str(value)
    if isinstance(value, float):
        return str(int(value)) if value.is_integer() else f"{value:.6g}"
    if isinstance(value, str):
        return "" if "/" in value or "\\" in value else repr(_SYNONYMS.get(value, value))
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(_text, value))}]"
    if inspect.isroutine(value) and str(getattr(value, "__module__", "")).split(".")[0] == "torch":
        return repr(value.__name__.rstrip("_"))
    return ""


def _vocabulary(name: str, tokenizer: Any) -> Found:
    tokenizer = tokenizer if hasattr(tokenizer, "get_vocab") else getattr(tokenizer, "tokenizer", 0)
    try:
        vocabulary = tokenizer.get_vocab()
    except AttributeError, NotImplementedError:  # an image processor has none
        return
    yield from _numbered(name, vocabulary)


def _numbered(name: str, given: object) -> Found:
    """Yield the label or token of each id, from a list or from a mapping in either direction."""
    if isinstance(given, list | tuple):
        given = dict(enumerate(given))
    if not isinstance(given, Mapping):
        return
    pairs = ((v, k) if isinstance(v, int) else (k, v) for k, v in given.items())
    items = sorted(
        (int(index), str(label))
        for index, label in pairs
        if str(index).isdecimal() and isinstance(label, str | int) and label != f"LABEL_{index}"
    )
    for start in range(0, len(items), _LISTED):
        block = items[start : start + _LISTED]
        if len(block) == _LISTED:
            checksum = zlib.crc32(ascii(block).encode())
            yield f"{name}[{block[0][0]} to {block[-1][0]}]", f"of checksum {checksum:08x}"
        else:
            yield from ((f"{name}[{index}]", repr(label)) for index, label in block)
