"""Text that is safe to print on a terminal."""

from __future__ import annotations

import re

# Control characters, separators of lines, overrides of the direction of writing, and what no
# encoding or no XML can hold.
_UNPRINTABLE = re.compile(
    r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff\ufffe\uffff]"
)


def printable(text: str, keep: str = "") -> str:
    """Return a text with escapes such as \\x1b for its control characters, but those in `keep`."""
    return _UNPRINTABLE.sub(lambda c: c[0] if c[0] in keep else ascii(c[0])[1:-1], text)
