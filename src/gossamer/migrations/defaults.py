"""A release may change a method's defaults, but a stored run must resume as it began.

One rule serves all changes. `former_defaults_in` reads the former defaults from a run's stored
settings, where a missing key tells of a release that lacked the key. `with_former_defaults` gives
those values to the settings that the user has left unset or at "auto". `Method.identity` then
returns the stored settings again, so the run keeps its fingerprint.
"""

from collections.abc import Mapping
from typing import Any, cast

from gossamer.migrations.releases import BEGAN_WITH, MARKS, NEWEST, is_decoupled, release_in
from gossamer.notices import notify_once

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

_UNTIL_0_5_0 = {"merge_every": "round", "step_factor": "off"}  # the preset now has "auto"
_UNTIL_0_6_0 = {"codec": "int8", "codec_down": "int8"}
_OUTER = ("outer_learning_rate", "outer_momentum")

CHANGED_SINCE_0_4_0 = (DIFFERENCES, FRAGMENTS, *MARKS, *_UNTIL_0_5_0, *_UNTIL_0_6_0)
"""The settings in which the same command may differ between release 0.4.0 and later ones."""

WITHOUT_GUARD = {"update_history": {"is_off": True}}
"""What a checkpoint of 0.3.0 or earlier lacks: its run continues without the update guard."""


def former_defaults_in(stored: Mapping[str, Any] | None) -> dict[str, int | str]:
    """Return those of a stored method's settings that its user may never have written."""
    stored = stored or {}
    if (stored.get("name"), stored.get("local_steps")) == ("gasloc", "by_time"):
        stored = {_OVERLAPS: False, **stored}  # see `GASLoC.identity`
    if stored.get("name") in ("factored_gossip", "gasloc"):  # their presets had none up to 0.8.0
        stored = {"merge_every": "round", **stored}
    if compresses_weights(stored):
        stored = {DIFFERENCES: False, **stored}
    former: dict[str, int | str] = {**_FORMER, **_UNTIL_0_5_0, DIFFERENCES: False}
    release = release_in(stored)
    if release == "0.6.0":
        former |= _UNTIL_0_6_0
        if stored.get("name") == "decoupled_diloco" and stored.get(FRAGMENTS) != 0:  # 0 in 0.6.0
            stored = {**_UNTIL_0_5_0, **stored}
    found = {name: value for name, value in former.items() if stored.get(name) == value}
    if release is not None and release != NEWEST:
        found[BEGAN_WITH] = release
    if count := former_fragments_in(stored):
        found[FRAGMENTS] = count
    return found


def has_fragments_by_size(method: Mapping[str, Any]) -> bool:
    """Return whether settings are of Decoupled DiLoCo's default rule, without `fragments`."""
    waits = method.get("waits")
    may_wait = method.get("quorum") != 1 if waits is None else waits
    is_unset = method.get("fragments") is None and method.get("due_steps") is None
    if not is_unset or not is_decoupled(method):
        return False
    return method["grace"] == _GRACE and not may_wait


def former_fragments_in(stored: Mapping[str, Any]) -> int | None:
    """Return the fragments that a stored run keeps; 0: by size; None: by other settings."""
    if FRAGMENTS in stored or not has_fragments_by_size(stored):
        return stored.get(FRAGMENTS)
    return min(_FRAGMENTS_MAX, int(stored["inner_steps"]))


def with_fragments_marked(method: Mapping[str, Any]) -> dict[str, Any]:
    """Return settings to store, without `former_fragments` if its absence has the same meaning."""
    bare = {name: value for name, value in method.items() if name != FRAGMENTS}
    count = method.get(FRAGMENTS) or 0
    if former_fragments_in(bare) in (None, count):
        return bare
    return bare | {FRAGMENTS: count}


def compresses_weights(method: Mapping[str, Any]) -> bool:
    """Return whether a method's settings had a codec round the weights, up to 0.4.0."""
    name = method.get("name")
    mixes_weights = method.get("mix1") != "none" and method.get("base") != "local"
    codec = "none"
    if name == "decoupled_diloco":
        codec = method.get("codec_down", codec)
    elif name in _GOSSIP and mixes_weights:
        codec = method.get("codec", codec)
    return codec not in ("none", "fp32")


def without_differences(method: Mapping[str, Any]) -> dict[str, Any]:
    """Return a method's settings as the same command gave them in 0.4.0."""
    return {name: value for name, value in method.items() if name != DIFFERENCES}


def as_released(method: Mapping[str, Any]) -> dict[str, Any]:
    """Return a method's settings as the same command gave them up to 0.3.0."""
    method = without_differences(method)
    unset = {name: value for name, value in _FORMER.items() if method.get(name, value) is None}
    later = (_OVERLAPS, FRAGMENTS, *MARKS, *_UNTIL_0_5_0)
    return {k: v for k, v in method.items() if k not in later} | unset


def kept_defaults(method: object, stored: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return a stored run's former defaults for the settings that `method` leaves open."""
    former = former_defaults_in(stored).items()
    kept = {name: value for name, value in former if getattr(method, name, value) in (None, "auto")}
    if listed := ", ".join(f"{name} = {value}" for name, value in kept.items()):
        notify_once("setting_kept", f"the run keeps {listed}, with which it began", severity="info")
    return kept


def with_former_defaults[M](method: M, stored: Mapping[str, Any] | None) -> M:
    """Return `method` with the former defaults of the run that it continues, where it sets none."""
    kept = kept_defaults(method, stored)
    # Until 0.9.0 a long run had momentum with merge_every = "auto" too.
    is_former_preset = "began_with" in kept and getattr(method, "merge_every", None) == "auto"
    may_have_momentum = "merge_every" in kept or is_former_preset
    if stored and may_have_momentum and not getattr(method, "outer_momentum", None):
        # A coordinator without its store has chosen these for frequent merges.
        kept |= {name: float(stored[name]) for name in _OUTER if name in stored}
    if not kept:
        return method
    return cast(M, cast(Any, method).model_copy(update=kept))
