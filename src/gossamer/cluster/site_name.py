"""The name by which people know a site: a given one, or its host name."""

import os
import socket

from gossamer.errors import ConfigError
from gossamer.printing import printable

NAME_VARIABLE = "GOSSAMER_SITE_NAME"
_LENGTH_MAX = 64


def site_name() -> str:
    """Return this site's name, which never reads as an index. Raises `ConfigError`."""
    if given := os.environ.get(NAME_VARIABLE):
        return _checked(given, NAME_VARIABLE)
    host = printable(socket.gethostname())[:_LENGTH_MAX]
    return host if index_in(host) is None else f"host-{host}"


def give_name(name: str | None) -> None:
    """Name this process and those that it starts, as `--name` asks. Raises `ConfigError`."""
    if name is not None:
        os.environ[NAME_VARIABLE] = _checked(name, "--name")
    site_name()  # a bad variable is refused before anything starts


def index_in(text: str) -> int | None:
    """Return the worker index that a text stands for; None for a name."""
    try:
        return int(text)
    except ValueError:
        return None


def _checked(name: str, source: str) -> str:
    if not (0 < len(name) <= _LENGTH_MAX and name.isprintable() and name == name.strip()):
        raise ConfigError(
            f"{source} {name!r:.80}: give 1 to {_LENGTH_MAX} printable characters, without a space "
            f"at either end"
        )
    if index_in(name) is not None:
        raise ConfigError(
            f"{source} {name!r}: a number is a worker's index; give a name such as 'site-{name}'"
        )
    return name
