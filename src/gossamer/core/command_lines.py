"""A program's command line: its words, and the form in which others may see it.

Any value may be a password, whatever its option is called. So only what cannot be one is shown.
"""

import os
import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import PurePath

from gossamer.core.urls import HIDDEN

_STARTER = re.compile(r"python[\d.]*|torchrun|srun|mpirun|accelerate|deepspeed|uv|env|(ba|da|z)?sh")
_SCRIPT = re.compile(r"[\w./-]+\.(py|sh)")
_OPTION = re.compile(r"--([a-z][\w.-]*)?|-[A-Za-z]{1,2}")  # a longer -pWORD may have its value
_VARIABLE = re.compile(r"\+*[A-Za-z_][\w.]*")  # also a setting of Hydra
_NUMBER = re.compile(r"[-+]?(\d[\d_]{0,14}(\.\d{0,12})?|\.\d{1,12})([eE][-+]?\d{1,2})?")


def words_of(command: Sequence[str]) -> Iterator[str]:
    """Yield the words of a command line, and in place of the text after `sh -c` its words."""
    for index, word in enumerate(command):
        inner = [word]
        before = " ".join(command[max(0, index - 4) : index])
        if re.search(r"\b(ba|da|z)?sh( -\w+)* -\w*c$", before):
            with suppress(ValueError):  # quotes that only a shell understands
                inner = [part.rstrip(";") for part in shlex.split(os.path.expandvars(word))]
        yield from inner


def without_values(words: Sequence[str]) -> str:
    """Return a command with its programs, its script, its options' names, and its numbers."""
    shown: list[str] = []
    has_script = False
    for word in words:
        is_value = bool(shown and _OPTION.fullmatch(shown[-1]))
        is_module = shown[-1:] == ["-m"] and _VARIABLE.fullmatch(word)
        is_script = _SCRIPT.fullmatch(word) or is_module
        is_program = _STARTER.fullmatch(PurePath(word).name) or not (shown or "=" in word)
        if not has_script and (is_script or is_program):
            shown.append(word if is_script else PurePath(word).name)
            has_script = bool(is_script) or not _STARTER.fullmatch(shown[-1])
        else:
            shown.append(_without_value(word, is_value=is_value))
    return " ".join(shown)


def _without_value(word: str, *, is_value: bool) -> str:
    if _OPTION.fullmatch(word) or _NUMBER.fullmatch(word):
        return word
    name, _, value = word.partition("=")
    is_named = _OPTION.fullmatch(name) or (_VARIABLE.fullmatch(name) and not is_value)
    if not is_named or not value.strip("="):  # as where base64 is padded
        return HIDDEN
    return word if _NUMBER.fullmatch(value) else f"{name}={HIDDEN}"
