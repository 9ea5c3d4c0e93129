"""Defaults of methods that have changed, which a stored run keeps."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar, cast

from gossamer.notices import notify_once

M = TypeVar("M")

_OVERLAPS = "overlaps_slow_links"
_FORMER = {"due_steps": 2, _OVERLAPS: False}  # of Decoupled DiLoCo and GASLoC to 0.3.0; None since
DIFFERENCES = "codec_differences"  # false up to 0.4.0; see `Method.identity`
_GOSSIP = (
    "a2cid2", "ad_psgd", "dadam", "dsgd", "factored_gossip", "gasloc", "gasloc_accelerated",
    "gasloc_first", "local_dadam", "noloco", "sgp", "slowmo",
)  # fmt: skip

WITHOUT_GUARD = {"update_history": {"is_off": True}}
"""What a checkpoint of 0.3.0 or earlier lacks: its run continues without the update guard."""


def former_defaults_in(stored: Mapping[str, Any] | None) -> dict[str, int]:
    """Return those of a stored method's settings that its user may never have written."""
    stored = stored or {}
    if (stored.get("name"), stored.get("local_steps")) == ("gasloc", "by_time"):
        stored = {_OVERLAPS: False, **stored}  # see `GASLoC.identity`
    if compresses_weights(stored):
        stored = {DIFFERENCES: False, **stored}
    former = _FORMER | {DIFFERENCES: False}
    return {name: value for name, value in former.items() if stored.get(name) == value}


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
    return {name: value for name, value in method.items() if name != _OVERLAPS} | unset


def with_former_defaults(method: M, stored: Mapping[str, Any] | None) -> M:
    """Return `method` with the former defaults of the run that it continues, where it sets none."""
    former = former_defaults_in(stored).items()
    kept = {name: value for name, value in former if getattr(method, name, value) is None}
    for name, value in kept.items():
        notify_once(
            "setting_kept", f"the run keeps {name} = {value}, with which it began", severity="info"
        )
    return cast(M, cast(Any, method).model_copy(update=kept)) if kept else method
