"""Comparing configurations: a fingerprint, and the first difference."""

import hashlib
import json
from collections.abc import Mapping, Sequence
from typing import Any


def canonical(document: Any) -> str:
    """Return JSON text that is equal for equal documents. Raises `ValueError` for NaN."""
    return json.dumps(
        document, sort_keys=True, separators=(",", ":"), ensure_ascii=True, allow_nan=False
    )


def fingerprint(document: Any) -> str:
    """Return the blake2b digest of a JSON document's canonical text: 32 hexadecimal digits."""
    return hashlib.blake2b(canonical(document).encode(), digest_size=16).hexdigest()


def first_difference(saved: Any, now: Any, where: str = "") -> str | None:
    """Return the first setting in which two JSON documents differ, as text."""
    if isinstance(saved, dict) and isinstance(now, dict):
        # Another name of a method or a task explains its other differences.
        for key in sorted({*saved, *now}, key=lambda key: (key != "name", key)):
            found = first_difference(saved.get(key), now.get(key), f"{where}.{key}".strip("."))
            if found is not None:
                return found
        return None
    return None if saved == now else f"{where} was {saved!r} and is now {now!r}"


def changes_line(round_index: int, changes: Mapping[str, Sequence[Any]]) -> str:
    """Return the announcement of changed settings, given as old and new value by key."""
    each = ", ".join(f"{key} = {new} (was {old})" for key, (old, new) in changes.items())
    return f"after round {round_index} the run continues with {each}"
