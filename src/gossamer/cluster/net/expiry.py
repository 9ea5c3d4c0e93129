"""Warnings of certificates that expire during a run.

TLS checks dates only when it connects. A run therefore continues after an expiry, and fails when a
connection has to be opened, perhaps days later and with a message that names no cause.
"""

from collections.abc import Mapping
from datetime import UTC, datetime, timedelta

ENDS_SOON = timedelta(days=30)
AUTHORITY = "the authority (ca.pem)"
_WARNINGS_AHEAD = (ENDS_SOON, timedelta(days=7), timedelta(days=1), timedelta(hours=1), timedelta())
_NAMES_SHOWN = 8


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
