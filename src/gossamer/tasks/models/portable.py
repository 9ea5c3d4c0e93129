"""Makes a folder that transformers 5 has written mean the same to version 4.

Version 4 ignores the keys that version 5 has renamed, and takes defaults without a word.
So the files get both spellings.
"""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from copy import deepcopy
from pathlib import Path
from typing import Any

from gossamer.core.files.text_files import read_json_table

_NEOX = {"rope_theta": "rotary_emb_base", "partial_rotary_factor": "rotary_pct"}
_MODERNBERT = {"rope_theta": "global_rope_theta", "rope_local_base_freq": "local_rope_theta"}
_OWN_NAMES = {  # by model_type: version 4's names where they are not the usual ones
    "gpt_neox": _NEOX,
    "gpt_neox_japanese": _NEOX,
    "modernbert": _MODERNBERT,
    "modernbert-decoder": _MODERNBERT,
    "qwen3_moe": {"num_local_experts": "num_experts"},
}
_GENERIC_TOKENIZER = "PreTrainedTokenizerFast"


@contextmanager
def edited(path: Path) -> Iterator[dict[str, Any]]:
    """Yield the table of a JSON file, empty if there is none, and write it if it was changed."""
    before = read_json_table(path) if path.is_file() else {}
    table = deepcopy(before)
    yield table
    if table != before:
        path.write_text(json.dumps(table, indent=2) + "\n", encoding="utf-8")


def make_portable(folder: Path) -> None:
    """Add version 4's keys to the configuration of the model and of the tokenizer in a folder."""
    with edited(folder / "config.json") as config:
        _add_former_keys(config)
    with edited(folder / "tokenizer_config.json") as tokenizer:
        if tokenizer.get("tokenizer_class") in ("TokenizersBackend", _GENERIC_TOKENIZER):
            tokenizer["tokenizer_class"] = _GENERIC_TOKENIZER
            # Version 4 would add token_type_ids, which `generate` refuses.
            tokenizer.setdefault("model_input_names", ["input_ids", "attention_mask"])
        if isinstance(tokenizer.get("extra_special_tokens"), list):  # a table in version 4
            tokenizer.setdefault("additional_special_tokens", tokenizer.pop("extra_special_tokens"))


def _add_former_keys(config: dict[str, Any]) -> None:
    for inner in config.values():
        if isinstance(inner, dict) and "model_type" in inner:
            _add_former_keys(inner)
    kind = config.get("model_type", "")
    names = _OWN_NAMES.get(kind, {})
    for name, value in _rope_keys(config.get("rope_parameters") or {}, kind).items():
        config[names.get(name, name)] = value
    for name, former in {"dtype": "torch_dtype", **names}.items():
        if name in config:
            config.setdefault(former, config[name])


def _rope_keys(parameters: dict[str, Any], kind: str) -> dict[str, Any]:
    """Return `rope_parameters` as the keys of version 4."""
    keys = {}
    if "rope_theta" not in parameters:  # one table for each type of layer
        if not kind.startswith(("gemma3", "modernbert", "olmo3")):  # which version 4 has
            return {}
        if kind != "olmo3" and (local := parameters.get("sliding_attention")):
            keys["rope_local_base_freq"] = local["rope_theta"]
        parameters = parameters.get("full_attention") or {}
    scaling = dict(parameters)
    keys |= {n: scaling.pop(n) for n in ("rope_theta", "partial_rotary_factor") if n in scaling}
    if not any(value != "default" for value in scaling.values()):
        return keys
    if kind in ("phi3", "phi4_multimodal"):  # they refuse any other key
        factors = {n: scaling[n] for n in ("short_factor", "long_factor") if n in scaling}
        return keys | ({"rope_scaling": {"type": "longrope", **factors}} if factors else {})
    return keys | {"rope_scaling": scaling}
