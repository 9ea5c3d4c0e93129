"""The release with which a run began, as that decides rules which have no setting of their own.

A method's stored settings name it as `began_with`. Runs from before 0.8.0 lack that key, and show
their release by others. They keep this form, so that their fingerprints stay the same.
"""

from collections.abc import Mapping
from typing import Any, Literal, get_args

Release = Literal["0.5.0", "0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0", "0.11.0"]
"""The releases that differ in such rules, in order. "0.5.0" stands for earlier ones too."""

MethodRelease = Literal["0.6.0", "0.7.0", "0.8.0", "0.9.0", "0.10.0", "0.11.0"]
"""Those that differ in a method's rules. Here "0.6.0" stands for earlier ones too."""

NEWEST: Release = "0.11.0"
BEGAN_WITH = "began_with"
FORMER_RULES = "former_rules"  # 0.7.0 stored it as false, for Decoupled DiLoCo only
MARKS = (BEGAN_WITH, FORMER_RULES)


def is_before(release: Release, other: Release) -> bool:
    """Return whether `release` is older than `other`."""
    order = get_args(Release)
    return order.index(release) < order.index(other)


def is_decoupled(method: Mapping[str, Any]) -> bool:
    """Return whether settings are those of Decoupled DiLoCo, or of a user's subclass of it."""
    return {"fragmentation", "grace"} <= method.keys()


def _has_changed_rules(method: Mapping[str, Any]) -> bool:
    return is_decoupled(method) or method.get("step_factor", "off") != "off"


def release_in(stored: Mapping[str, Any]) -> Release | None:
    """Return the release of a method's stored settings; None if all releases treat them alike."""
    if BEGAN_WITH in stored:
        release: Release = stored[BEGAN_WITH]
        return release
    if not _has_changed_rules(stored):
        return None
    if is_decoupled(stored) and stored.get(FORMER_RULES, True):
        return "0.6.0"
    return "0.7.0"


def with_release(method: Mapping[str, Any], release: Release) -> dict[str, Any]:
    """Return a method's settings as `release` stored them; the inverse of `release_in`."""
    settings = {name: value for name, value in method.items() if name not in MARKS}
    if release == "0.7.0" and is_decoupled(method):
        settings[FORMER_RULES] = False
    if not is_before(release, "0.8.0") and _has_changed_rules(method):
        settings[BEGAN_WITH] = release
    return settings
