"""Revoked certificates, and the file that lists them.

Each certificate of a name belongs to an *edition*: 0, until the name is revoked for the first time.
Revoking begins a higher edition, and all certificates of lower ones are refused. So the lost
certificate need not be at hand, renewed copies of it are refused too, and two lists merge by their
maximum.

A certificate carries its edition as an alternative name. The coordinator stores the valid editions
and sends them with each view. Servers check a caller's edition; clients let TLS check the server's.
"""

from collections.abc import Mapping
from pathlib import Path

from pydantic import BaseModel, ConfigDict

from gossamer.core.files.atomic import write_atomically
from gossamer.core.files.text_files import read_text
from gossamer.errors import ConfigError
from gossamer.runtime.message_base import Counter, Short

REVOKED_FILE = "revoked.json"
REVOKED = "revoked"  # the code of the refusal, and the cause of the loss
_VERSION = 1
_EDITION = ".edition-"


class _List(BaseModel):
    model_config = ConfigDict(strict=True)

    version: int
    authority: str
    editions: dict[Short, Counter]


def host_name(name: str, edition: int) -> str:
    """Return the alternative name that only certificates of this edition have, for TLS to check."""
    return f"{name}{_EDITION}{edition}" if edition else name


def edition_in(host: str, name: str) -> int:
    """Return the edition that an alternative name in a certificate of `name` shows, or 0."""
    number = host.removeprefix(f"{name}{_EDITION}")
    return int(number) if number != host and number.isdigit() else 0


def read_editions(folder: Path, authority: str) -> dict[str, int]:
    """Return the valid edition of each name that was revoked. Raises `ConfigError`.

    Args:
        authority: the identity of the authority in that folder.
    """
    path = folder / REVOKED_FILE
    advice = "copy it again from the folder that has ca-key.pem, or remove it and revoke again"
    try:
        listed = _List.model_validate_json(read_text(path))
    except FileNotFoundError:
        return {}
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from None
    except ValueError:
        raise ConfigError(f"{path} is not a list of revoked certificates; {advice}") from None
    if listed.version != _VERSION:
        raise ConfigError(f"{path} has version {listed.version}; this gossamer reads {_VERSION}")
    if listed.authority != authority:
        raise ConfigError(f"{path} belongs to another authority than ca.pem; {advice}")
    return listed.editions


def write_editions(folder: Path, authority: str, editions: Mapping[str, int]) -> Path:
    """Replace the list in a folder, and return its file."""
    listed = _List(version=_VERSION, authority=authority, editions=dict(editions))
    write_atomically(folder / REVOKED_FILE, listed.model_dump_json(indent=2) + "\n")
    return folder / REVOKED_FILE


def newer_editions(editions: Mapping[str, int], known: Mapping[str, int]) -> dict[str, int]:
    """Return the entries of `editions` that are higher than the known ones."""
    return {name: edition for name, edition in editions.items() if edition > known.get(name, 0)}


def why_revoked(name: str) -> str:
    """Return the message for the holder of a revoked certificate."""
    return (
        f"this certificate of {name} was revoked; only the {name}.pem and {name}-key.pem that the "
        f"last `gossamer certs --revoke {name}` has written are accepted"
    )
