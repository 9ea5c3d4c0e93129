"""When a certificate is no longer valid: it was revoked, or it has expired.

A file lists the revoked ones.

Each certificate of a name belongs to an *edition*: 0, until the name is revoked for the first time.
Revoking begins a higher edition, and all certificates of lower ones are refused. So the lost
certificate need not be at hand, renewed copies of it are refused too, and two lists merge by their
maximum.

A certificate carries its edition as an alternative name. The coordinator stores the valid editions
and sends them with each view. Servers check a caller's edition; clients let TLS check the server's.

TLS checks dates only when it connects. A run therefore continues after an expiry, and fails when a
connection has to be opened, perhaps days later and with a message that names no cause. So the user
is warned of certificates that expire during a run.
"""

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta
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
ENDS_SOON = timedelta(days=30)
AUTHORITY = "the authority (ca.pem)"
_WARNINGS_AHEAD = (ENDS_SOON, timedelta(days=7), timedelta(days=1), timedelta(hours=1), timedelta())
_NAMES_SHOWN = 8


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


def utc_now() -> datetime:
    """Return the time by which expiry is judged."""
    return datetime.now(UTC)


def expired(ends: Mapping[str, datetime]) -> str | None:
    """Return which certificates have expired and what to do; None if none has.

    Args:
        ends: the expiry time of each certificate, by holder.
    """
    now = utc_now()
    over = {name: end for name, end in ends.items() if end <= now}
    return _warning(over, now) if over else None


class ExpiryNotes:
    """Warns when a certificate has a month, a week, a day or an hour left, and when it expires."""

    def __init__(self) -> None:
        self._stages: dict[str, int] = {}  # by name: how many of these stages were reached

    def due(self, ends: Mapping[str, datetime]) -> list[str]:
        """Return the warnings that are due now; `ends` as in `expired`."""
        now = utc_now()
        by_stage: dict[int, dict[str, datetime]] = {}
        for name, end in ends.items():
            stage = sum(end - now <= ahead for ahead in _WARNINGS_AHEAD)
            if stage > self._stages.get(name, 0):
                by_stage.setdefault(stage, {})[name] = end
            self._stages[name] = stage
        return [_warning(group, now) for group in by_stage.values()]


def _warning(ends: Mapping[str, datetime], now: datetime) -> str:
    names = list(ends)
    end = min(ends.values())
    holders = ", ".join(names[:_NAMES_SHOWN])
    if len(names) > _NAMES_SHOWN:
        holders += f" and {len(names) - _NAMES_SHOWN} more"
    what = f"the certificate{'s' if len(names) > 1 else ''} of {holders}"
    verb = "expired" if end <= now else "will expire"
    return (
        f"{what} {verb} on {end:%Y-%m-%d %H:%M} UTC, and from then on new connections fail; renew "
        f"with `gossamer certs --extend` where ca-key.pem is, copy the new certificates and ca.pem "
        f"to the machines, and restart their processes one after the other (with site files: "
        f"`gossamer prepare` again, and copy those)"
    )
