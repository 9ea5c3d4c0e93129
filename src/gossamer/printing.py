"""Text that is safe to print on a terminal."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress

# Control characters, separators of lines, overrides of the direction of writing, and what no
# encoding or no XML can hold.
_UNPRINTABLE = re.compile(
    r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff\ufffe\uffff]"
)


def printable(text: str, keep: str = "") -> str:
    """Return a text with escapes such as \\x1b for its control characters, but those in `keep`."""
    return _UNPRINTABLE.sub(lambda c: c[0] if c[0] in keep else ascii(c[0])[1:-1], text)


def with_machine(process: str, machine: str | None) -> str:
    """Return a process's name with that of its site, if that is known: "worker 3 (gpu-a)"."""
    return f"{process} ({printable(machine)})" if machine else process


@contextmanager
def bars_cleared() -> Iterator[None]:
    """Take the program's tqdm bars off their line while a block writes, and draw them again."""
    # A closed stream, or a bar that another thread adds just now, must not end a run.
    harmless = suppress(AttributeError, OSError, RuntimeError, ValueError)
    cleared = ExitStack()
    if (module := sys.modules.get("tqdm")) is not None:
        with harmless:  # without tqdm's lock, which a hanging loop may hold
            cleared.enter_context(module.tqdm.external_write_mode(sys.stderr, nolock=True))
            sys.stdout.flush()  # Lightning's bar is there
    try:
        yield
    finally:
        with harmless:
            cleared.close()


def tensors_named(names: Sequence[str], shown: int = 3) -> str:
    """Return the names of tensors for a message, such as "'a', 'b', 'c' and 4 more"."""
    first = ", ".join(map(repr, names[:shown]))
    return f"{first} and {len(names) - shown} more" if len(names) > shown else first
