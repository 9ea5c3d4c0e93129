"""The keys of the results of `gossamer reproduce`, which are digests of a run's settings."""

from collections.abc import Mapping
from typing import Any

from gossamer.stored.settings import has_default_rule

_GOSSIP = (
    "a2cid2", "ad_psgd", "dadam", "dsgd", "factored_gossip", "gasloc", "gasloc_accelerated",
    "local_dadam", "noloco", "sgp", "slowmo",
)  # fmt: skip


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
