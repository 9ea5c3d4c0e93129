"""The network options of one process, on their way from a command line or `gm.join` to it."""

import math
from dataclasses import dataclass, field, fields
from typing import Any

from gossamer.core.units import parse_rate
from gossamer.errors import ConfigError


@dataclass(frozen=True, kw_only=True)
class LinkOptions:
    """The base of all records that carry a process's network options; None: not given.

    A field's name is also that of its flag, its GOSSAMER_ variable and its argument of `gm.join`.

    Args:
        listen: where the process listens, HOST:PORT; port 0 takes a free one.
        advertise: the address that peers connect to; by default the one listened on.
        data_port: the port for large payloads; None: a free one. That of `listen`: no second port.
        proxy: the URL of an HTTP proxy, for all that the process cannot dial itself.
        rate: the bandwidth of its link, in bytes per second or as a text such as "100Mbit/s".
    """

    listen: str | None = None
    advertise: str | None = None
    data_port: int | None = None
    proxy: str | None = field(default=None, repr=False)  # it may hold a password
    rate: float | str | None = None

    def link_options(self) -> dict[str, Any]:
        """Return these options by name, without the fields of a subclass."""
        return {each.name: getattr(self, each.name) for each in fields(LinkOptions)}


def known_rate(rate: float | str | None) -> float | None:
    """Return the rate of a link in bytes/s, or None if it was not given.

    Raises `ConfigError` for an invalid rate.
    """
    try:
        known = None if rate is None else parse_rate(rate)
    except ValueError as error:
        raise ConfigError(f"rate: {error}") from None
    if known is not None and not 0 < known < math.inf:
        raise ConfigError(f"rate: more than 0 is needed, such as 100Mbit/s; got {rate}")
    return known
