"""Defaults of methods that have changed, which a stored run keeps."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, TypeVar, cast

from gossamer.notices import notify_once

M = TypeVar("M")

_OVERLAPS = "overlaps_slow_links"
_FORMER = {"due_steps": 2, _OVERLAPS: False}  # of Decoupled DiLoCo and GASLoC to 0.3.0; None since
DIFFERENCES = "codec_differences"  # false up to 0.4.0; see `Method.identity`
FRAGMENTS = "former_fragments"  # see `with_fragments_marked`
_FRAGMENTS_MAX = 24  # up to 0.5.0 there were so many, or one for each inner step
_GRACE = 0.9  # any other chooses the paper's rule
_GOSSIP = (
    "a2cid2", "ad_psgd", "dadam", "dsgd", "factored_gossip", "gasloc", "gasloc_accelerated",
    "gasloc_first", "local_dadam", "noloco", "sgp", "slowmo",
)  # fmt: skip

FORMER_PRESET = {"merge_every": "round", "step_factor": "off"}
"""The values of `recommended` up to 0.5.0. A recipe or a command that names it now has "auto"."""
_OUTER = ("outer_learning_rate", "outer_momentum")

WITHOUT_GUARD = {"update_history": {"is_off": True}}
"""What a checkpoint of 0.3.0 or earlier lacks: its run continues without the update guard."""


def former_defaults_in(stored: Mapping[str, Any] | None) -> dict[str, int | str]:
    """Return those of a stored method's settings that its user may never have written."""
    stored = stored or {}
    if (stored.get("name"), stored.get("local_steps")) == ("gasloc", "by_time"):
        stored = {_OVERLAPS: False, **stored}  # see `GASLoC.identity`
    if compresses_weights(stored):
        stored = {DIFFERENCES: False, **stored}
    if stored.get("name") == "decoupled_diloco" and stored.get(FRAGMENTS) != 0:  # 0 since 0.6.0
        stored = {**FORMER_PRESET, **stored}
    former: dict[str, int | str] = {**_FORMER, **FORMER_PRESET, DIFFERENCES: False}
    if count := former_fragments_in(stored):
        stored, former = {**stored, FRAGMENTS: count}, former | {FRAGMENTS: count}
    return {name: value for name, value in former.items() if stored.get(name) == value}


def has_fragments_by_size(method: Mapping[str, Any]) -> bool:
    """Return whether settings are of Decoupled DiLoCo's default rule, without `fragments`."""
    waits = method.get("waits")
    may_wait = method.get("quorum") != 1 if waits is None else waits
    is_unset = method.get("fragments") is None and method.get("due_steps") is None
    return is_unset and "fragmentation" in method and method.get("grace") == _GRACE and not may_wait


def former_fragments_in(stored: Mapping[str, Any]) -> int | None:
    """Return the fragments that a stored run keeps; 0: by size; None: by other settings."""
    if FRAGMENTS in stored or not has_fragments_by_size(stored):
        return stored.get(FRAGMENTS)
    return min(_FRAGMENTS_MAX, int(stored["inner_steps"]))


def with_fragments_marked(method: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings to store: without `FRAGMENTS` where 0.5.0 gave them the same meaning."""
    bare = {name: value for name, value in method.items() if name != FRAGMENTS}
    count = method.get(FRAGMENTS) or 0
    return bare if former_fragments_in(bare) in (None, count) else bare | {FRAGMENTS: count}


def since_0_4_0(method: Mapping[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield the settings that the same command may have in a run of 0.4.0 or later."""
    for count in range(1, _FRAGMENTS_MAX + 1) if method.get(FRAGMENTS) == 0 else [None]:
        former = with_fragments_marked({**method, FRAGMENTS: count}) if count else dict(method)
        yield from (former, without_differences(former))


def with_former_preset(
    method: Mapping[str, Any], outer: Mapping[str, float]
) -> Iterator[dict[str, Any]]:
    """Yield settings with and without those of `FORMER_PRESET`; `outer`: what "auto" chose then."""
    for left_out in ((), ("step_factor",), ("merge_every",), FORMER_PRESET):
        if all(name in method for name in left_out):
            former = {name: value for name, value in method.items() if name not in left_out}
            yield from [former, {**former, **outer}] if "merge_every" in left_out else [former]


def compresses_weights(method: Mapping[str, Any]) -> bool:
    """Return whether a method's settings had a codec round the weights, up to 0.4.0."""
    name, codec = method.get("name"), "none"
    if name == "decoupled_diloco":
        codec = method.get("codec_down", codec)
    elif name in _GOSSIP and method.get("mix1") != "none" and method.get("base") != "local":
        codec = method.get("codec", codec)
    return codec not in ("none", "fp32")


def without_differences(method: Mapping[str, Any]) -> dict[str, Any]:
    """Return a method's settings as the same command gave them in 0.4.0."""
    return {name: value for name, value in method.items() if name != DIFFERENCES}


def as_released(method: Mapping[str, Any]) -> dict[str, Any]:
    """Return a method's settings as the same command gave them up to 0.3.0."""
    method = without_differences(method)
    unset = {name: value for name, value in _FORMER.items() if method.get(name, value) is None}
    later = (_OVERLAPS, FRAGMENTS, *FORMER_PRESET)
    return {k: v for k, v in method.items() if k not in later} | unset


def with_former_defaults(method: M, stored: Mapping[str, Any] | None) -> M:
    """Return `method` with the former defaults of the run that it continues, where it sets none."""
    former = former_defaults_in(stored).items()
    kept = {name: value for name, value in former if getattr(method, name, value) in (None, "auto")}
    if listed := ", ".join(f"{name} = {value}" for name, value in kept.items()):
        notify_once("setting_kept", f"the run keeps {listed}, with which it began", severity="info")
    if stored and "merge_every" in kept and not getattr(method, "outer_momentum", None):
        # A coordinator without its store has chosen these for frequent merges.
        kept |= {name: stored[name] for name in _OUTER if name in stored}
    return cast(M, cast(Any, method).model_copy(update=kept)) if kept else method
