"""Which of `outer = "auto"` and outer values applies, where a command line changes a recipe."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from gossamer.notices import notify_once
from gossamer.outer.rule import OuterValues


def without_replaced_outer(table: Mapping[str, Any], given: Mapping[str, Any]) -> dict[str, Any]:
    """Return a recipe's [method] without the outer settings that `given` ones replace."""
    names = OuterValues._fields
    replaced = []
    if given.get("outer") == "auto":
        if replaced := [name for name in names if name in table]:
            notify_once(
                "auto_outer",
                f'outer = "auto" replaces the recipe\'s {" and ".join(replaced)}',
                severity="info",
            )
    elif table.get("outer") == "auto" and (written := [name for name in names if name in given]):
        replaced = ["outer"]
        rest = "".join(f"; {name} has the method's default" for name in names if name not in given)
        notify_once(
            "auto_outer",
            f'outer = "auto" is replaced by the given {" and ".join(written)}{rest}',
            severity="info",
        )
    return {name: value for name, value in table.items() if name not in replaced}
