"""URLs as they may be printed and stored: without their passwords and tokens."""

import re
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
