"""Text that is safe to print on a terminal."""

import re
import shutil
import sys
import textwrap
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import TextIO

# Control characters, separators of lines, overrides of the direction of writing, and what no
# encoding or no XML can hold.
_UNPRINTABLE = re.compile(
    r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff\ufffe\uffff]"
)
_COMMAND = re.compile(r"`[^`]+`|(?<=: )\S*gossamer .*")  # which a user may copy
_NARROWEST = 40


def printable(text: str, keep: str = "") -> str:
    """Return a text with escapes such as \\x1b for its control characters, but those in `keep`."""
    return _UNPRINTABLE.sub(lambda c: c[0] if c[0] in keep else ascii(c[0])[1:-1], text)


def folded(text: str, stream: TextIO, prefix: str = "") -> str:
    """Return a text whose lines follow `prefix`, and on a terminal are broken between words."""
    lines = text.split("\n")
    if stream.isatty():
        width = max(_NARROWEST, shutil.get_terminal_size().columns - len(prefix))
        lines = [part for line in lines for part in _broken(line, width)]
    return "\n".join(prefix + line for line in lines)


def _broken(line: str, width: int) -> list[str]:
    if len(line) <= width or not line.isprintable():  # as with a program's bars and colours
        return [line]
    glued = _COMMAND.sub(lambda command: command[0].replace(" ", "\0"), line)
    parts = textwrap.wrap(
        glued, width, subsequent_indent="  ", break_long_words=False, break_on_hyphens=False
    )
    return [part.replace("\0", " ") for part in parts]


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


@contextmanager
def without_transformers_bars() -> Iterator[None]:
    """Hide the progress bars of Transformers while Gossamer loads or saves a model with it."""
    logging = sys.modules.get("transformers.utils.logging")
    with ExitStack() as stack:
        if logging is not None and logging.is_progress_bar_enabled():
            logging.disable_progress_bar()
            stack.callback(logging.enable_progress_bar)
        yield


def tensors_named(names: Sequence[str], shown: int = 3) -> str:
    """Return the names of tensors for a message, such as "'a', 'b', 'c' and 4 more"."""
    first = ", ".join(map(repr, names[:shown]))
    return f"{first} and {len(names) - shown} more" if len(names) > shown else first
