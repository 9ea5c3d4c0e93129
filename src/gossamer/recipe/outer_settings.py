"""Which of "auto" and given values applies, where a user changes a preset or a recipe."""

from collections.abc import Mapping
from typing import Any

from gossamer.methods.auto_outer import replaced_by
from gossamer.notices import notify_once
from gossamer.outer.rule import OuterValues


def without_replaced_outer(table: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return a recipe's [method] without the outer settings that `given` ones replace."""
    names = OuterValues._fields
    replaced, parts = replaced_by(given, table), []
    if values := [name for name in names if name in replaced]:
        parts.append(f'outer = "auto" replaces the recipe\'s {" and ".join(values)}')
    if "outer" in replaced:
        written = " and ".join(name for name in names if name in given)
        parts.append(f'outer = "auto" is replaced by the given {written}')
        parts += [f"{name} has the method's default" for name in names if name not in given]
    if "merge_every" in replaced:
        parts.append('with the given settings, merges come once in a round (merge_every = "round")')
        is_decoupled = "codec_down" in table
        if is_decoupled and "outer_momentum" in given:
            parts.append("merge_momentum would change only the momentum")
    if parts:
        notify_once("auto_outer", "; ".join(parts), severity="info")
    return {name: value for name, value in table.items() if name not in replaced}
