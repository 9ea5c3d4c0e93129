"""URLs and command lines as they may be printed and stored: without passwords and tokens.

On a command line any value may be a password, whatever its option is called. So only what cannot
be one is shown.
"""

import os
import re
import shlex
from collections.abc import Iterator, Sequence
from contextlib import suppress
from pathlib import PurePath
from urllib.parse import unquote

HIDDEN = "***"
COPIED_TO = " -> "  # between a folder and the URL of its copy, where one text names both
# One slash is enough, as `Path` leaves one. A password may have any character, a port has not.
_PASSWORD = re.compile(r"\w:/+[^/:@]*:(?!\d+/)(.+)@")
_LONE_NAME = re.compile(r"(\w+):/+([^/:@]+)@")
_QUERY = re.compile(r"\w:/[^?]*\?(.+)")
# With these a name before "@" is a user or a container. With others it may be a token.
_WITH_NAMES = ("abfs", "abfss", "az", "file", "ftp", "hdfs", "oci", "sftp", "smb", "ssh", "webhdfs")
_OPTION_LENGTH_MAX = 7  # values in a query such as "r" or "https", which other words contain
_STARTER = re.compile(r"python[\d.]*|torchrun|srun|mpirun|accelerate|deepspeed|uv|env|(ba|da|z)?sh")
_SCRIPT = re.compile(r"[\w./-]+\.(py|sh)")
_OPTION = re.compile(r"--([a-z][\w.-]*)?|-[A-Za-z]{1,2}")  # a longer -pWORD may have its value
_VARIABLE = re.compile(r"\+*[A-Za-z_][\w.]*")  # also a setting of Hydra
_NUMBER = re.compile(r"[-+]?(\d[\d_]{0,14}(\.\d{0,12})?|\.\d{1,12})([eE][-+]?\d{1,2})?")


def without_secrets(url: str) -> str:
    """Return a URL with `HIDDEN` for its password, token and query; any other text as it is."""
    return _split(url)[0]


def scrubbed(text: str, url: str) -> str:
    """Return a text, such as a library's error, with `HIDDEN` for the secrets of `url`."""
    secrets = _split(url)[1]
    for secret in sorted({*secrets, *map(unquote, secrets)}, key=lambda s: (-len(s), s)):
        text = text.replace(secret, HIDDEN)
    return text


def split_query(url: str) -> tuple[str, str]:
    """Return a URL without its query, and the query with its "?", which may be empty."""
    password = _PASSWORD.search(url)
    start = url.find("?", password.end() if password else 0)
    return (url, "") if start < 0 else (url[:start], url[start:])


def below(url: str, name: str) -> str:
    """Return the URL of a subfolder; without a name, the URL itself."""
    location, query = split_query(url)
    return f"{location.rstrip('/')}/{name}{query}" if name else url


def _split(url: str) -> tuple[str, list[str]]:
    """Return a URL without its secrets, and these."""
    secrets: list[str] = []

    def hide(found: re.Match[str], group: int) -> str:
        secrets.append(found[group])
        return found.string[: found.start(group)] + HIDDEN + found.string[found.end(group) :]

    if password := _PASSWORD.search(url):
        url = hide(password, 1)
    elif (name := _LONE_NAME.search(url)) and name[1] not in _WITH_NAMES:
        url = hide(name, 2)
    if query := _QUERY.search(url):
        url = hide(query, 1)
        values = (pair.partition("=")[2] for pair in query[1].split("&"))
        secrets += [value for value in values if len(value) > _OPTION_LENGTH_MAX]
    return url, secrets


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
