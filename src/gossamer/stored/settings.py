"""Stored settings, without those that only chose the rules of an earlier release.

The keys of the results of `gossamer reproduce` are digests of settings, and keep some of these.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any

_OF_METHODS = {
    "began_with", "codec_differences", "former_fragments", "former_rules", "overlaps_slow_links",
}  # fmt: skip
_OF_CAUSAL_LM = {"revision", "all_files"}

_GRACE = 0.9  # any other chooses the paper's rule

# The `gasloc` of 0.1.0 is today's `gasloc_accelerated`, with other defaults and further variants.
_GASLOC_THEN = {"eta", "alpha", "gamma", "form", "weights"}
_GASLOC_NOW = {"outer_learning_rate", "outer_momentum", "round_budget"}
_GASLOC_DEFAULTS = {"topology": "random_pairs", "alpha": 1.0, "gamma": 0.5}
_GASLOC_VARIANTS = {"form", "local_steps"}

_PLAIN_RATE = re.compile(r"network\.(bandwidth|upload|download)\s*=\s*[\d.e+_]+")
_NEXT_PAIR = re.compile(r",(?=\s*\w+\s*=[^}]*(?:\{|$))")  # a comma outside a table's braces
_GOSSIP = (
    "a2cid2", "ad_psgd", "dadam", "dsgd", "factored_gossip", "gasloc", "gasloc_accelerated",
    "local_dadam", "noloco", "sgp", "slowmo",
)  # fmt: skip


def open_configuration(configuration: Any) -> Any:
    """Return a run's settings with today's `method` and `task`; any other JSON as it is."""
    if not isinstance(configuration, Mapping):
        return configuration
    opened = dict(configuration)
    for name, convert in ("method", open_method), ("task", _open_task):
        if isinstance(opened.get(name), Mapping):
            opened[name] = convert(opened[name])
    return opened


def open_method(method: Mapping[str, Any]) -> dict[str, Any]:
    """Return a method's name and settings."""
    opened = {key: value for key, value in method.items() if key not in _OF_METHODS}
    has_first_keys = opened.keys() & _GASLOC_THEN and opened.keys().isdisjoint(_GASLOC_NOW)
    if opened.get("name") == "gasloc_first" or (opened.get("name") == "gasloc" and has_first_keys):
        kept = {key: value for key, value in opened.items() if key not in _GASLOC_VARIANTS}
        return _GASLOC_DEFAULTS | kept | {"name": "gasloc_accelerated"}
    return opened


def open_method_text(text: str) -> str:
    """Return a method that is written as NAME:key=value,key=value."""
    head, equals, rest = text.partition("=")
    name, colon, first_key = head.rpartition(":")
    if not (colon and equals):
        return text
    pairs = (pair.partition("=") for pair in _NEXT_PAIR.split(f"{first_key}={rest}"))
    given = {"name": name} | {key.strip(): value for key, _, value in pairs}
    opened = open_method(given)
    if opened == given:
        return text
    name = opened.pop("name")
    return f"{name}:{','.join(f'{key}={value}' for key, value in opened.items())}".rstrip(":")


def open_changes(changes: Iterable[str]) -> list[str]:
    """Return settings that are written as KEY=VALUE."""
    removed = {f"method.{key}" for key in _OF_METHODS} | {f"task.{key}" for key in _OF_CAUSAL_LM}
    kept = (change for change in changes if change.partition("=")[0].strip() not in removed)
    moved = (re.sub(r"^cluster(?=\.rejoin_moments)", "faults", change) for change in kept)
    return [f"{change}B/s" if _PLAIN_RATE.fullmatch(change) else change for change in moved]


def open_options(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the stored options of a command, such as `--method` and `--set`."""
    opened = dict(options)
    if isinstance(opened.get("method"), str):
        opened["method"] = open_method_text(opened["method"])
    changes = opened.get("changes")
    if isinstance(changes, list) and all(isinstance(change, str) for change in changes):
        opened["changes"] = open_changes(changes)
    if isinstance(opened.get("settings"), Mapping):  # of the coordinator's site file
        opened["settings"] = open_options(opened["settings"])
    return opened


def has_default_rule(method: Mapping[str, Any]) -> bool:
    """Return whether these are settings of Decoupled DiLoCo, and not of the paper's rule."""
    if not {"fragmentation", "grace"} <= method.keys():  # a user's subclass has another name
        return False
    waits = method.get("waits")
    may_wait = method.get("quorum") != 1 if waits is None else waits
    return not may_wait and method["grace"] == _GRACE and method.get("due_steps") is None


def is_causal_lm(task: Mapping[str, Any]) -> bool:
    """Return whether these are its settings; a user's subclass is stored under another name."""
    return {"column", "hub_split", "probe_sequences"} <= task.keys()


def _open_task(task: Mapping[str, Any]) -> dict[str, Any]:
    removed = _OF_CAUSAL_LM if is_causal_lm(task) or task.get("name") == "causal_lm" else ()
    return {key: value for key, value in task.items() if key not in removed}


def method_in_key(method: Mapping[str, Any]) -> dict[str, Any]:
    """Return a method's settings with the constants that the keys of stored results include."""
    name, marks = method["name"], dict[str, Any]()
    mixes_weights = method.get("mix1") != "none" and method.get("base") != "local"
    codec = method.get("codec") if name in _GOSSIP and mixes_weights else "none"
    if (method["codec_down"] if name == "decoupled_diloco" else codec) not in ("none", "fp32"):
        marks["codec_differences"] = True
    if has_default_rule(method) and method["fragments"] is None:
        marks["former_fragments"] = 0
    if (name, method.get("local_steps")) == ("gasloc", "by_time"):
        marks["overlaps_slow_links"] = True
    return {**method, **marks}
