"""The number of syncers that a prepared run gets if its user has chosen none."""

from gossamer.core.checks import SYNCERS_MAX
from gossamer.methods.base import Method

SITES_MIN = 3  # with two, each link carries the same bytes wherever the syncers are
_SEATS_PER_SITE = 2  # a run keeps its number of syncers, so added sites need spare ones
_SETTINGS = {"syncers", "syncers_at"}


def may_spread(method: Method) -> bool:
    """Return whether a method leaves its syncers open, and they could take over from each other."""
    if not method.is_built_in or not hasattr(method, "syncers_at"):
        return False
    if _SETTINGS & method.model_fields_set or not method.takes_newcomers:
        return False
    return with_spread_syncers(method, 2).moves_fragments


def with_spread_syncers(method: Method, count: int) -> Method:
    """Return a method that `may_spread` with so many syncers at the sites."""
    return method.model_copy(update={"syncers": count, "syncers_at": "sites"})


def with_spares(num_sites: int) -> int:
    """Return the number of syncers for so many planned sites, and for some that are added."""
    return min(_SEATS_PER_SITE * num_sites, SYNCERS_MAX)


def default_syncers(method: Method, num_sites: int) -> int:
    """Return the spread syncers of a new run on several machines; 0: the method's own stay."""
    if num_sites < SITES_MIN or not may_spread(method):
        return 0
    return with_spares(num_sites)
